# The hosts a, b and c, each a Debian system with systemd and sshd on a private overlay of this machine's files, and
# the project `shop`. $RELEASED is the released binary, and $IMAGE the saved image of PostgreSQL.
. "${BASH_SOURCE%/*}/steps.sh"
declare -A address=([a]=192.0.2.1 [b]=192.0.2.2 [c]=192.0.2.3) system=()
cgroup=${PWD##*/} hierarchies=$(grep -E '^\S+ /sys/fs/cgroup\S* cgroup2? ' /proc/mounts | sort -u)
psql=$(printf '%s\n' /usr/lib/postgresql/*/bin/psql | tail -n 1)
up='berth -H cluster compose up -d'
# The hosts through whose ports `check` reads.
serving=a

mkdir -p /run/netns shared
mount -t tmpfs netns /run/netns
ip link add lan up address 02:00:00:00:00:fe type bridge
ip address add 192.0.2.254/24 dev lan
ssh-keygen -q -t ed25519 -N '' -f shared/key
cp "$IMAGE" shared/postgres.tar
cp "$PROGRAM" shared/berth
cp "$RELEASED" shared/released

finish() {
    local status=$? host
    for host in "${!system[@]}"; do
        ((status == 0)) || on "$host" journalctl -n 15 -t berth || true
        kill -KILL "$(cat "$host/pid")" || true
        wait_until_off "$host"
    done
}
trap finish EXIT

# on HOST LINE...: runs it as root there, in the project's directory.
on() {
    echo "$1\$ ${*:2}" >&3
    nsenter --all --target "$(cat "$1/pid")" env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
        bash -eo pipefail -c "cd /root/shop; ${*:2}" 3>&-
}

# Makes a host's files and boots it. Its only services are the journal, D-Bus and sshd.
create_host() {
    local root=$1/root sshd=/usr/sbin/sshd
    mkdir -p "$1"/{upper,work,root,lib,home/shop,home/.ssh}
    mount -t overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" overlay "$root"
    # The engine's data cannot be on an overlay.
    mkdir "$1/lib/dpkg"
    mount --bind "$root/var/lib/dpkg" "$1/lib/dpkg"
    mount --rbind "$1/lib" "$root/var/lib"
    mount --bind "$1/home" "$root/root"
    mount --bind -o ro shared "$root/srv"
    # Unpacked servers are mounts, which the overlay does not show.
    cp -aT /usr/lib/openssh "$root/usr/lib/openssh"
    for file in $sshd $(ldd $sshd | grep -oP '/\S+(?= \(0x)'); do [ -e "$root$file" ] || cp "$file" "$root$file"; done
    cp --remove-destination "$(command -v docker)" "$root/usr/local/bin"
    cp "$scripts/../shop.yaml" "$1/home/shop/compose.yaml"
    chroot "$root" bash -es "$1" <<'END'
rm -rf /etc/systemd/system/* /lib/systemd/{system/*.wants,system-generators,system-shutdown} /etc/fstab
rm -rf /etc/apt/sources.list{,.d/*} /usr/local/bin/berth
echo "$1" > /etc/hostname
md5sum /etc/hostname | cut -c -32 > /etc/machine-id
echo 'first password' > /root/shop/password
cp /srv/key /root/.ssh/id_ed25519
cp /srv/key.pub /root/.ssh/authorized_keys
usermod -p '*' root
grep -q ^sshd: /etc/passwd || useradd --system sshd
mkdir /etc/systemd/system/multi-user.target.wants
cd /etc/systemd/system
printf '[Service]\nRuntimeDirectory=sshd\nExecStart=/usr/sbin/sshd -D -f /dev/null -h /srv/key %s\n' \
    '-o "Subsystem=sftp internal-sftp" -o KexAlgorithms=curve25519-sha256' > ssh.service
ln -s ../ssh.service /lib/systemd/system/{dbus,systemd-journald}.service multi-user.target.wants
END
    boot "$1"
}

cgroups_of() { awk -v name="$cgroup-$1" '{ print $2 "/" name }' <<< "$hierarchies"; }

boot() {
    ip netns add "$1"
    ip link add "to-$1" up master lan type veth peer name eth0 address "02:00:00:00:00:0$1" netns "$1"
    printf '%s\n' "address add ${address[$1]}/24 dev eth0" 'link set eth0 up' 'route add default via 192.0.2.254' |
        ip -n "$1" -batch -
    (
        for path in $(cgroups_of "$1"); do
            mkdir "$path"
            for file in cpuset.cpus cpuset.mems; do [ ! -e "$path/../$file" ] || cp "$path/../$file" "$path"; done
            echo 0 > "$path/cgroup.procs"
        done
        exec nsenter --net="/run/netns/$1" unshare --cgroup --ipc --mount --pid --uts --kill-child \
            bash "$scripts/boot.sh" "$PWD/$1/root" "$hierarchies"
    ) &
    system[$1]=$!
    eventually on "$1" systemctl -q is-active multi-user.target
}

wait_until_off() {
    wait "${system[$1]}" || true
    unset "system[$1]"
    rm "$1/pid"
    ip link delete "to-$1"
    ip netns delete "$1"
    for path in $(cgroups_of "$1"); do eventually find "$path" -type d -delete; done
}

# query HOST SQL: the SQL must be idempotent.
query() {
    PGCONNECT_TIMEOUT=5 eventually "$psql" -XAtq -h "${address[$1]}" -U app postgres -c "$2"
}

check() {
    local host
    for host in $serving; do
        same "$(query "$host" 'select id from ledger order by id')" "$(seq $rows)"
        same "$(query "$host" "select pg_read_file('/run/secrets/password')")" 'first password'
        query "$host" "insert into ledger select generate_series($rows + 1, $rows + 20) on conflict do nothing"
        rows=$((rows + 20))
    done
}

# undisturbed COMMAND...: the same server must run afterwards.
undisturbed() {
    local before
    before=$(query a 'select pg_postmaster_start_time()')
    "$@"
    same "$(query a 'select pg_postmaster_start_time()')" "$before"
}

# cleanly_restarted COMMAND...: a new server must run afterwards. After a crash it would empty the unlogged table.
cleanly_restarted() {
    query a 'drop table if exists server; create unlogged table server as select pg_postmaster_start_time() as start'
    "$@"
    same "$(query a 'select start < pg_postmaster_start_time() from server')" t
}

# expect_binary HOST FILE: the service must run that.
expect_binary() { on "$1" "cmp $2 /proc/\$(systemctl show --value -p MainPID berth)/exe"; }
