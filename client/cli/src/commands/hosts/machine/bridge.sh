# Prepended to local.sh and qemu.sh. Usage: SCRIPT ACTION DIR NUMBER [ARG...]. NUMBER is the last octet of the machine's address.
set -eu
action=$1 folder=$2 number=$3
shift 3
PATH=$PATH:/usr/sbin:/sbin
bridge=berth-machines net=198.19.255 link=berth-m$number
# Keep the MAC address stable across restarts, because neighbours cache it.
mac=02:62:65:72:00:$(printf %02x "$number")

is_down() { ! is_up; }

within_ten_seconds() {
    left=100
    until "$1"; do
        left=$((left - 1))
        [ "$left" -gt 0 ] || { tail -n 5 "$folder/log/boot" >&2; exit 1; }
        sleep 0.1
    done
}

make_bridge() {
    if ! ip link show "$bridge" > /dev/null 2>&1; then
        ip link add "$bridge" address 02:62:65:72:74:68 type bridge
        ip addr add "$net.1/24" dev "$bridge"
        ip link set "$bridge" up
    fi
}

power_off() {
    ip link del "$link" 2> /dev/null || true
    if is_up; then
        kill -KILL "$pid"
        within_ten_seconds is_down
    fi
    if ip link show "$bridge" > /dev/null 2>&1 && [ -z "$(ip -o link show master "$bridge")" ]; then
        ip link del "$bridge"
    fi
}
