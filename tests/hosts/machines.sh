#!/bin/bash
# machines.sh generic|qemu BERTH IMAGE: provisions a host from a cloud.sh image with `berth machine`, then uses, upgrades and
# reboots it. The first host and the machine run in a separate network namespace.
# shellcheck disable=SC2317  # check, check_output and trap call the functions
set -u
if [[ $# -ne 3 || ! $1 =~ ^(generic|qemu)$ ]]; then
    echo "usage: machines.sh generic|qemu BERTH IMAGE" >&2
    exit 2
fi
if [[ -z ${INSIDE:-} ]]; then
    INSIDE=1 exec unshare --net --uts "$0" "$@"
fi
driver=$1 program=$(realpath "$2") image=$(realpath "$3")
# shellcheck source=cases/check.sh
. "$(dirname "$0")/cases/check.sh"

work=$(mktemp -d)
cd "$work" || exit
export HOME=$work BERTH_HOST=unix://$work/berth.sock
own=berth-hosts-$$ machine=
berth() { "$program" "$@"; }
cluster_docker() { docker -H "unix://$work/cluster.sock" "$@"; }
machine_docker() { (eval "$(berth machine env --shell bash box)" && docker "$@"); }
started() { machine_docker inspect -f '{{.State.Running}} {{.State.StartedAt}}' web; }
has_restarted() { [[ $(started 2> /dev/null) =~ ^true && $(started) != "$before" ]]; }
is_running() { [[ $(berth machine status box) == Running ]]; }

clean_up() {
    if [[ -n $machine ]]; then
        kill "$machine"
    elif [[ -s machines/box/pid ]]; then
        kill "$(cat machines/box/pid)"
    fi
    kill "$first"
    wait
    rm -rf --one-file-system "$work"
}

ip link set lo up
ip tuntap add wire mode tap
ip address add 192.0.2.1/24 dev wire
ip link set wire up
hostname first
"$program" serve --stop-containers --cgroup-parent "$own" --data-dir data --run-dir "$work/run" --socket "$work/berth.sock" > log 2>&1 &
first=$!
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
check "the first host starts" eventually grep -q 'engine ready' log
check "berth cluster init" berth cluster init --advertise-addr 192.0.2.1
make_image
berth import app.tar app > /dev/null

# Boots a machine as a cloud provider would deliver it: one user with an SSH key and sudo.
boot_by_hand() {
    ssh-keygen -q -t ed25519 -N '' -f key
    printf 'UserKnownHostsFile %s/known\nIdentitiesOnly yes\n' "$work" > config
    mkdir seed
    echo 'instance-id: box' > seed/meta-data
    printf '#cloud-config\nssh_genkeytypes: [ed25519]\nssh_authorized_keys: ["%s"]\n' "$(cat key.pub)" > seed/user-data
    echo '{version: 2, ethernets: {wire: {match: {name: "e*"}, addresses: [192.0.2.2/24]}}}' > seed/network-config
    TMPDIR=$work qemu-system-x86_64 -accel tcg -cpu Westmere,+rdrand -m 1024 -nodefaults -display none -serial file:console \
        -device virtio-rng-pci -drive "file=$image,format=raw,if=virtio,snapshot=on" \
        -drive driver=vvfat,dir=seed,label=CIDATA,readonly=on,if=virtio \
        -netdev tap,id=net,ifname=wire,script=no,downscript=no -device virtio-net-pci,netdev=net < /dev/null &
    machine=$!
    check "the machine boots" wait_for_boot ssh -q -F config -i key -o StrictHostKeyChecking=accept-new -o BatchMode=yes \
        -o ConnectTimeout=10 debian@192.0.2.2 test -e /var/lib/cloud/instance/boot-finished
}

if [[ $driver == generic ]]; then
    boot_by_hand
    flags=(--generic-ip-address 192.0.2.2 --generic-ssh-user debian --generic-ssh-key key --generic-ssh-config config)
else
    flags=(--qemu-image "$image" --qemu-no-kvm --qemu-disk-size 6000 --local-dir machines)
fi
check "create" berth machine create -d "$driver" "${flags[@]}" --engine-label storage=ssd box
if ((failed > 0)); then
    tail -n 30 log
    [[ $driver == qemu ]] || ssh -F config -i key debian@192.0.2.2 sudo journalctl -o cat -n 30 -u berth
    exit 1
fi
check "it is running" eventually is_running
check_output "it has its name, and a service" "box active enabled" \
    berth machine ssh box 'uname -n; systemctl is-active berth; systemctl is-enabled berth'
check_output "its neighbour limit is raised" 65536 berth machine ssh box cat /proc/sys/net/ipv4/neigh/default/gc_thresh3
check "the cluster places a container there" cluster_docker run -d --name web --restart always --stop-signal KILL \
    -e constraint:storage==ssd -p 8000:80 app httpd -f -h /bin
check "its port is reached" eventually curl -fs --noproxy '*' -o /dev/null "$(berth machine ip box):8000/busybox"
before=$(started)
check "docker reaches it by TLS" test "${before%% *}" = true
check "upgrade" berth machine upgrade box
check_output "the container has run on" "$before" started

if [[ $driver == generic ]]; then
    check "restart" berth machine restart box
else
    check_output "its disk has the size" 12288000 berth machine ssh box cat /sys/block/vda/size
    check "stop" berth machine stop box
    check_output "it is stopped" Stopped berth machine status box
    check "start" berth machine start box
fi
check "the container is back after the reboot" wait_for_boot has_restarted
check "it is running again" eventually is_running
check "rm" berth machine rm -y box
check_output "no machine is left" "" berth machine ls -q
if [[ $driver == qemu ]]; then
    check_output "nor its folder, nor its link" "" sh -c 'ls machines; ip -o link | grep berth-m'
fi
((failed == 0)) || tail -n 30 log
exit "$failed"
