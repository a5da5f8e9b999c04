# Configures docker, etcdctl and berth for the grant of {name}. Load it with `. DIRECTORY/env`.
# It takes the first host that responds. To choose one, first set BERTH_ACCESS_HOST to its address.

berth_host=${BERTH_ACCESS_HOST:-{host}}
case $berth_host in \[*) ;; *:*) berth_host="[$berth_host]" ;; esac
berth_dir=
# bash and zsh name this file; dash and ash only hold it open.
for berth_file in "${BASH_SOURCE:-$0}" /proc/$$/fd/10 /proc/$$/fd/11 /proc/$$/fd/12 ./{name}/env ./env; do
    if [ -f "$berth_file" ] && grep -qs {fingerprint} "$berth_file"; then
        berth_dir=$(dirname "$(readlink -f "$berth_file")")
        break
    fi
done

if [ -z "$berth_dir" ]; then
    echo "cannot find the directory of the grant: change to it, and run . ./env" >&2
    unset berth_host berth_dir berth_file
    return 1
fi

if [ -z "${BERTH_ACCESS_HOST:-}" ] && [ -n "$(echo {other_hosts})" ] && command -v curl >/dev/null; then
    for berth_next in {host} {other_hosts}; do
        if curl -gsf --noproxy '*' --max-time 2 -o /dev/null --cacert "$berth_dir/ca.pem" --cert "$berth_dir/cert.pem" \
            --key "$berth_dir/key.pem" "https://$berth_next:{docker_port}/_ping"; then
            berth_host=$berth_next
            break
        fi
    done
fi
export DOCKER_HOST="tcp://$berth_host:{docker_port}" DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH="$berth_dir"
export BERTH_HOST="$DOCKER_HOST" BERTH_TLS_VERIFY=1 BERTH_CERT_PATH="$berth_dir"
export BERTH_ENDPOINTS="https://$berth_host:{keys_port}" BERTH_PREFIX={prefix}
export ETCDCTL_ENDPOINTS="$BERTH_ENDPOINTS"
export ETCDCTL_CACERT="$berth_dir/ca.pem" ETCDCTL_CERT="$berth_dir/cert.pem" ETCDCTL_KEY="$berth_dir/key.pem"
# For berth, and for etcdctl with ETCDCTL_API=2.
export ETCDCTL_CA_FILE="$ETCDCTL_CACERT" ETCDCTL_CERT_FILE="$ETCDCTL_CERT" ETCDCTL_KEY_FILE="$ETCDCTL_KEY"
# The v3 mode of etcdctl warns about those three, so a function hides them from it. An alias or function of yours stays.
if [ -x "$(command -v etcdctl)" ] && (unset ETCDCTL_API; etcdctl version) >/dev/null 2>&1; then
    eval 'etcdctl() (
        [ -z "${ETCDCTL_API:-}" ] || export ETCDCTL_API
        [ "${ETCDCTL_API:-}" = 2 ] || unset ETCDCTL_CA_FILE ETCDCTL_CERT_FILE ETCDCTL_KEY_FILE
        exec env etcdctl "$@"
    )'
fi
# These would override the settings above.
unset DOCKER_CONTEXT BERTH_TLS_CACERT BERTH_TLS_CERT BERTH_TLS_KEY
unset berth_host berth_dir berth_file berth_next
