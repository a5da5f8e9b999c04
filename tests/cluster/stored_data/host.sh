# One host with Berth's default paths, for `make.sh` and `check.sh`. Each runs in an empty directory, as PID 1 of new
# network, mount and PID namespaces. $PROGRAM is the binary, and $RESTIC is restic.
. "${BASH_SOURCE%/*}/../procedures/scripts/steps.sh"
work=$PWD cgroup=${PWD##*/}

mkdir bin
ln -s "$PROGRAM" bin/berth
ln -s "$RESTIC" bin/restic
export PATH=$work/bin:$PATH HOME=$work DOCKER_HOST=unix:///run/berth/cluster.sock

# boot STEP...: runs the steps on a machine that has `data` as /var/lib/berth and `backups` as /srv, and no route out.
# It then loses its power. Each function that a step calls must be defined by then.
boot() {
    local status=0
    unshare --net --mount-proc --uts --pid --kill-child bash -Eeuo pipefail -O inherit_errexit \
        -c "$(declare -f; declare -p work cgroup release; trap -p ERR); set_up_machine; $(printf '%s; ' "$@")" ||
        status=$?

    eventually remove_cgroups
    ((status == 0)) || { tail -n 40 log; return 1; }
}

remove_cgroups() {
    local path
    for path in /sys/fs/cgroup/{,*/}"$cgroup"; do
        [ ! -d "$path" ] || find "$path" -depth -type d -delete || return
    done
}

set_up_machine() {
    # The working directory may be below /run.
    mount -t tmpfs tmpfs /run
    mkdir -p "$work"
    mount --no-canonicalize --bind . "$work"
    cd "$work"

    mount -t tmpfs tmpfs /var/lib
    mkdir /var/lib/berth
    mount --bind data /var/lib/berth
    mount --bind backups /srv

    cat /proc/sys/kernel/random/uuid > /run/boot_id
    mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
    echo nameserver 192.0.2.254 > /run/resolv.conf
    [ ! -e /etc/resolv.conf ] || mount --bind /run/resolv.conf /etc/resolv.conf

    hostname host0
    ip link set lo up
    ip link add eth0 up type veth peer name lan
    ip link set lan up
    ip address add 192.0.2.1/24 dev eth0
    ip route add default via 192.0.2.254
}

# start [COMMAND FLAG...]
start() {
    berth "${@:-serve}" --cgroup-parent "$cgroup" >> "$work/log" 2>&1 &
    daemon=$!
    eventually berth ps > /dev/null
}

stop() {
    kill "$daemon"
    wait "$daemon"
}

# start_member NUMBER FLAG...: a member of a standalone store, with its data in /srv/members.
start_member() {
    berth store --name "m$1" --data-dir "/srv/members/$1" --listen-client "127.0.0.$1:3379" \
        --listen-peer "127.0.0.$1:3380" --listen-dns '' --snapshot-count 10 "${@:2}" >> "$work/log" 2>&1 &
}

# at NUMBER ARGUMENT...: the client of such a member.
at() { berth --endpoints "http://127.0.0.$1:3379" "${@:2}"; }

# since VERSION: whether the data's release is that one or a later one.
since() { printf '%s\n' "$1" "$release" | sort -CV; }

v3() { ETCDCTL_API=3 etcdctl "$@"; }

# prints TEXT COMMAND...
prints() { same "$("${@:2}")" "$1"; }

# sorted COMMAND...: its lines, sorted and joined by spaces.
sorted() { "$@" | LC_ALL=C sort | paste -sd ' '; }

# process_of NAME: the /proc directory of a running container whose name starts with that.
process_of() { echo "/proc/$(berth inspect -f '{{.State.Pid}}' "$(berth ps -q -f "name=^/?$1" | head -n 1)")"; }

root_of() { echo "$(process_of "$1")/root"; }
