# A machine in namespaces of this host: local.sh ACTION FOLDER NUMBER. NUMBER is the last part of its address.
set -eu
action=$1 folder=$2 number=$3
PATH=$PATH:/usr/sbin:/sbin
bridge=berth-machines net=198.19.255

# The first process of the machine. It collects those that end; when it ends itself, all do. Until /proc is mounted anew, that
# shows the number which this host knows the process by.
first='
    read -r pid _ < /proc/self/stat
    mount -t proc proc /proc
    mount -t tmpfs -o mode=755 tmpfs /run
    mount --bind "$1/bin" /usr/local/bin
    mount --bind "$1/log" /var/log
    ip link set lo up
    echo "$1" > /run/berth-machine
    echo "$pid" > "$1/pid"
    while :; do sleep 3600 & wait; done'

is_up() {
    pid=$(cat "$folder/pid" 2> /dev/null) && [ "$(cat "/proc/$pid/root/run/berth-machine" 2> /dev/null)" = "$folder" ]
}
is_down() { ! is_up; }

within_ten_seconds() {
    left=100
    until "$1"; do
        left=$((left - 1))
        [ "$left" -gt 0 ] || { tail -n 5 "$folder/log/boot" >&2; exit 1; }
        sleep 0.1
    done
}

case $action in
    pid) is_up && echo "$pid" ;;
    up)
        is_up && exit
        mkdir -p "$folder/bin" "$folder/log"
        if ! ip link show "$bridge" > /dev/null 2>&1; then
            ip link add "$bridge" address 02:62:65:72:74:68 type bridge
            ip addr add "$net.1/24" dev "$bridge"
            ip link set "$bridge" up
        fi
        (cd / && setsid -f unshare --net --uts --ipc --mount --pid --fork --propagation slave sh -ec "$first" sh "$folder") \
            < /dev/null > "$folder/log/boot" 2>&1
        within_ten_seconds is_up
        # The same hardware address after each start: the neighbours remember it.
        ip link add "berth-m$number" type veth peer name eth0 address "02:62:65:72:00:$(printf %02x "$number")" netns "$pid"
        ip link set "berth-m$number" master "$bridge" up
        nsenter --target "$pid" --net sh -ec \
            "ip addr add $net.$number/24 dev eth0; ip link set eth0 up; ip route add default via $net.1"
        ;;
    down)
        ip link del "berth-m$number" 2> /dev/null || true
        if is_up; then
            kill -KILL "$pid"
            within_ten_seconds is_down
        fi
        if ip link show "$bridge" > /dev/null 2>&1 && [ -z "$(ip -o link show master "$bridge")" ]; then
            ip link del "$bridge"
        fi
        ;;
esac
