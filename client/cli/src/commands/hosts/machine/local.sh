# A machine that runs in namespaces on this host. Appended to bridge.sh.

# The machine's init process. It reaps orphans, and its exit kills all other processes. It reads its host PID from /proc
# before mounting a new /proc.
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

case $action in
    pid) is_up && echo "$pid" ;;
    up)
        is_up && exit
        mkdir -p "$folder/bin" "$folder/log"
        make_bridge
        (cd / && setsid -f unshare --net --uts --ipc --mount --pid --fork --propagation slave sh -ec "$first" sh "$folder") \
            < /dev/null > "$folder/log/boot" 2>&1
        within_ten_seconds is_up
        ip link add "$link" type veth peer name eth0 address "$mac" netns "$pid"
        ip link set "$link" master "$bridge" up
        nsenter --target "$pid" --net sh -ec \
            "ip addr add $net.$number/24 dev eth0; ip link set eth0 up; ip route add default via $net.1"
        ;;
    down) power_off ;;
esac
