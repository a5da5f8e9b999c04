# The way back to the previous release, and the steps around an upgrade.
. "${BASH_SOURCE%/*}/systems.sh"
down='berth -H cluster compose down'

# switch HOST BINARY ARGUMENT...: restarts the host's own unit with that.
switch() {
    printf '[Service]\nType=notify\nKillMode=process\nExecStart=/usr/local/bin/berth %s\n' "${*:3}" |
        on "$1" 'cat > /etc/systemd/system/berth.service'
    on "$1" "install /srv/$2 /usr/local/bin/berth; systemctl daemon-reload; systemctl restart berth"
    expect_binary "$1" "/srv/$2"
}

# roll BINARY COMMAND HOST...
roll() {
    local host
    for host in "${@:3}"; do
        undisturbed switch "$host" "$1" "$2"
        expect_ready
        check
    done
}

expect_ready() { eventually on b 'berth ls --quorum /; [ $(berth hosts | grep -cw ready) = 2 ]'; }

run_the_released_version() {
    for host in a b; do switch $host released serve; done
    on a 'berth load -i /srv/postgres.tar; berth compose up -d'
}

return_to_a_copy_of_the_data_directory() {
    local saved_rows=$rows
    on a 'berth save -o saved.tar postgres; berth compose stop; systemctl stop berth; cp -a /var/lib/berth{,.saved}'
    switch a berth serve
    on a berth compose start
    check
    on a 'berth compose stop; systemctl stop berth; rm -r /var/lib/berth; mv /var/lib/berth{.saved,}'
    switch a released serve
    on a 'berth load -i saved.tar; berth compose start'
    rows=$saved_rows
}

downgrade_a_cluster_without_services() {
    token=$(on a berth cluster init)
    on b "$token"
    roll berth serve a b
    roll released serve a b
}

downgrade_before_the_last_host_is_upgraded() {
    on a "berth compose down; sed -i 's/constraints: ../constraints: [node.hostname==a]/' compose.yaml; $up"
    serving='a b'
    roll berth serve a
    roll released serve a
    cleanly_restarted on a "sed -i 's/RELEASE: first/RELEASE: second/' compose.yaml; $up"
}

upgrade_both_hosts() { roll berth serve a b; }

rotate_the_token() {
    token=$(on a berth cluster token)
    undisturbed on a berth cluster token --rotate
    on b berth leave
    fails token on b "$token"
    on b "$(on a berth cluster token)"
}

stop_all_containers_and_use_the_single_label() {
    switch a berth serve --stop-containers
    cleanly_restarted switch a berth serve
    expect_ready
    check
    on a "$down; sed -i 's/^    ports:/    labels: [berth.single=true]\n&/' compose.yaml"
    eventually on a "$up --no-stack"
    on a 'berth ps -q --filter label=berth.single=true | grep .'
    serving=a
}

# The engine keeps its data, and gets a new store with users.
grant_a_separate_engine_its_permissions() {
    local as_root='berth -u root:secret' etcdctl='/srv/etcdctl --user root:secret'
    cp "$(command -v etcdctl)" shared
    on a "$down; sed -i /berth.single/d compose.yaml"
    on b berth leave
    on a 'berth leave; berth compose up -d; systemctl stop berth'
    on a 'systemd-run -p Type=notify berth store --data-dir /var/lib/store --listen-dns ""'
    on a 'berth user add root:secret; berth user add engine:word; berth role add engine'
    for path in /services /skydns /traefik; do on a "berth role grant engine --readwrite --path '$path*'"; done
    on a "berth user grant engine --roles engine; berth auth enable; $as_root role remove guest"
    on a "$as_root role grant engine --readwrite --path '/_berth/leases*'"
    for prefix in /skydns/ traefik/; do on a "$etcdctl role grant-permission engine --prefix readwrite $prefix"; done
    undisturbed switch a berth engine --data-dir /var/lib/berth/engine --store http://127.0.0.1:2379 \
        --store-username engine:word --registry-layout plain,skydns,traefik
    for prefix in /skydns/ traefik/; do eventually says 5432 on a "$etcdctl get --prefix $prefix"; done
    eventually says /leases/ on a "$as_root ls /_berth/leases"
}

for host in a b; do create_host $host; done
perform run_the_released_version return_to_a_copy_of_the_data_directory downgrade_a_cluster_without_services \
    downgrade_before_the_last_host_is_upgraded upgrade_both_hosts rotate_the_token \
    stop_all_containers_and_use_the_single_label grant_a_separate_engine_its_permissions
