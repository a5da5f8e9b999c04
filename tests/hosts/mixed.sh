#!/bin/bash
# mixed.sh BERTH DISK PACKAGE: forms a cluster of this x86-64 machine, which runs BERTH, and a VM from the arm64 DISK, which
# installs PACKAGE. Both are in a separate network namespace.
# shellcheck disable=SC2317  # check, check_output and trap call the functions
set -u
if [[ $# -ne 3 ]]; then
    echo "usage: mixed.sh BERTH DISK PACKAGE" >&2
    exit 2
fi
if [[ -z ${INSIDE:-} ]]; then
    INSIDE=1 exec unshare --net --uts "$0" "$@"
fi
here=$(realpath "$(dirname "$0")") program=$(realpath "$1") disk=$(realpath "$2") package=$(realpath "$3")
# shellcheck source=cases/check.sh
. "$here/cases/check.sh"

work=$(mktemp -d)
cd "$work" || exit
export HOME=$work BERTH_HOST=unix://$work/berth.sock DOCKER_HOST=unix://$work/cluster.sock
machine=
berth() { "$program" "$@"; }
prints() { [[ $("${@:2}" 2>&1 | sort | xargs) == "$1" ]]; }
says() { "${@:2}" 2>&1 | tee /dev/stderr | grep -F "$1"; }
nodes() { docker node ls -q | xargs docker node inspect -f '{{.Description.Platform.Architecture}}:{{.Status.State}}'; }
hosts_of() { docker service ps -f desired-state=running --format '{{.Node}} {{.CurrentState}}' "$1" | sed -n 's/ Running.*//p'; }
task_of() { docker ps -qf "label=com.docker.swarm.service.name=$1"; }
create() { docker service create --detach --no-resolve-image --stop-signal KILL --name "$@"; }

clean_up() {
    [[ -z $machine ]] || kill "$machine"
    kill "$first"
    wait
    rm -rf --one-file-system "$work"
}

ip link set lo up
ip tuntap add wire mode tap
ip address add 192.0.2.1/24 dev wire
ip link set wire up
hostname intel
"$program" serve --stop-containers --cgroup-parent "berth-hosts-$$" --data-dir data --run-dir "$work/run" \
    --socket "$work/berth.sock" > log 2>&1 &
first=$!
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
check "the first host starts" eventually grep -q 'engine ready' log
berth cluster init --advertise-addr 192.0.2.1 --network encrypted 2> /dev/null | sed -n 's/^berth join //p' > token
"$here/run.sh" -t 3600 -n wire "$disk" "$here/cases/arm-peer.sh" "$here/cases/check.sh" "$package" token > peer.log 2>&1 &
machine=$!

# The image `both` exists for each architecture. The other one differs by a file, and is only here.
make_image
check "an image is imported" berth import app.tar both
tar -rf app.tar token
check "and another" berth import app.tar native

check "the ARM joins" wait_for_boot grep -q 'a host has joined' log
check "both hosts are ready" soon prints "aarch64:ready x86_64:ready" nodes
if ((failed > 0)); then
    tail -n 30 log peer.log
    exit 1
fi
check "the tunnel works" soon berth network check

check "a service has an image for one host" create narrow --replicas 2 native sleep 10000
check "its replicas all run there" soon prints "intel intel" hosts_of narrow
check "a container with that image is refused on the other" \
    says "architecture amd64" docker run -e constraint:node==arm native true

check "an overlay is created" docker network create -d overlay shop
check "a service has an image for each host" create wide --mode global --network shop both \
    sh -c 'uname -m > /tmp/machine; exec httpd -f -h /tmp'
check "it runs on each" soon prints "arm intel" hosts_of wide
check "a task reaches both through the overlay" soon prints "aarch64 x86_64" docker exec wide.intel sh -c \
    'for round in 1 2 3 4 5 6 7 8; do wget -qO- http://wide/machine; done | sort -u'

mkdir project
printf 'FROM native\nRUN touch /built\n' > project/Dockerfile
echo 'services: {web: {build: ., command: sleep 10000, stop_signal: SIGKILL, deploy: {replicas: 2}}}' > project/compose.yaml
check "a built image says why it cannot spread" \
    says "not on arm64 hosts: a build is for one architecture" berth -H "$DOCKER_HOST" compose -f project/compose.yaml up -d
check "its replicas run where it was built" soon prints "intel intel" hosts_of project_web
docker service rm narrow wide project_web > /dev/null

check "a service writes to a volume" create keeper --constraint node.hostname==arm --mount src=data,dst=/data both \
    sh -c 'uname -m >> /data/machines; exec sleep 10000'
check "on the ARM" soon prints arm hosts_of keeper
check "it is freed" docker service update --detach --constraint-rm node.hostname==arm keeper
check "a drain moves the volume" berth drain --volumes arm
check "to the other architecture" soon prints intel hosts_of keeper
check_output "with its data" "aarch64 x86_64" docker exec "$(task_of keeper)" uniq /data/machines

check "the store takes a key" berth set /finished yes
wait "$machine" || failed=$((failed + 1))
machine=
cat peer.log
((failed == 0)) || tail -n 30 log
exit "$failed"
