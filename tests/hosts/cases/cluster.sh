# Sourced by the network case: three hosts in one VM. Host a is the VM with the packaged service; b and c are network
# namespaces. a and b use the kernel's WireGuard, and c runs it in user space until the reboot.

# on HOST ARGUMENT...: runs berth against a host's own socket.
on() (
    host=$1
    shift
    [ "$host" != a ] || exec berth "$@"
    exec nsenter "--net=/run/netns/$host" berth --host "unix:///run/berth-$host/berth.sock" "$@"
)

# Connects b and c to the network of make_outside, and starts them.
start_peers() {
    ip -n outside link add lan up type bridge
    ip -n outside link set up1 master lan
    ip -n outside address add 192.0.2.1/24 dev lan
    ip -n outside address del 192.0.2.1/24 dev up1
    ip neighbour flush dev up0
    start_peer b 192.0.2.3
    start_peer c 192.0.2.4
    check "b starts" soon on b ps
    check "c starts" soon on c ps
}

# start_peer HOST ADDRESS
start_peer() {
    ip netns add "$1"
    ip -n outside link add "to-$1" master lan up type veth peer name eth0 netns "$1"
    printf '%s\n' "address add $2/24 dev eth0" 'link set eth0 up' 'link set lo up' 'route add default via 192.0.2.1' |
        ip -n "$1" -batch -
    mkdir -p "/run/berth-$1"
    systemd-run --quiet --unit "berth-$1" \
        nsenter "--net=/run/netns/$1" unshare --uts sh -c "hostname $1 && exec berth serve --bridge berth-$1 \
        --cgroup-parent berth-$1 --data-dir /var/lib/berth-$1 --run-dir /run/berth-$1 --socket /run/berth-$1/berth.sock"
}

# Containers are named after their network and host: block-a, shop-b. Each is inspected once per boot, because a
# command of berth takes seconds under emulation.
inspect() {
    grep -qs '"Pid": [1-9]' "$1.json" || on "${1#*-}" inspect "$1" > "$1.json"
    cat "$1.json"
}
pid_of() { inspect "$1" | sed -n 's/.*"Pid": \([0-9]*\).*/\1/p'; }
address_of() { inspect "$1" | sed -n 's/.*"IPAddress": "\([0-9][0-9.]*\)".*/\1/p' | head -n 1; }
inside() {
    pid=$(pid_of "$1")
    shift
    # The image has its programs in /bin, which a service of Debian 13 does not search.
    PATH=$PATH:/bin nsenter -t "$pid" -n -m -p -r -w "$@"
}

# downloads CONTAINER SERVER...: fetches a file of many full-size packets from each server.
downloads() {
    client=$1
    shift
    inside "$client" sh -ec "for server in $*; do timeout 10 wget -qO- http://\$server/file | cmp - /tmp/file; done"
}

check_paths() {
    check "$1: all probes return" soon berth network check
    check "$1: a reaches the other blocks" soon downloads block-a block-b.berth block-c.berth
    check "$1: b reaches the other blocks" soon downloads block-b block-a.berth block-c.berth
    check "$1: a reaches the overlay" soon downloads shop-a shop-b shop-c
    check "$1: c reaches the overlay" soon downloads shop-c shop-a shop-b
    check_output "$1: the overlay gets out" "from outside" inside shop-a timeout 30 wget -qO- http://192.0.2.1/
    check_output "$1: a block does not reach the overlay" 0 replies "$(address_of shop-a)" inside block-b
}

# replies ADDRESS COMMAND...: prints the number of replies to one ping, which the command runs.
replies() {
    address=$1
    shift
    "$@" busybox ping -c 1 -W 2 "$address" | sed -n 's/.* \([0-9]*\) packets received.*/\1/p'
}

# has_tunnels EXPECTED: prints each host's MTU and kind of WireGuard, and compares them.
has_tunnels() {
    found=$(berth network check | sed -nE 's/^([abc]) .* ([0-9]+) +(kernel|user space).*/\1 \2 \3/p' | sort | xargs)
    echo "$found"
    [ "$found" = "$1" ]
}

# The PID of a's tunnel process, which holds the namespace of its WireGuard device.
tunnel_pid() { pgrep -xf 'berth-tunnel __tunnel berth0'; }
handshakes() { nsenter -n -t "$(tunnel_pid)" wg show all latest-handshakes | grep -c '[0-9]\{10\}$'; }
