# Sourced by the test cases: non-fatal assertions and a simulated external network.

failed=0

# check DESCRIPTION COMMAND...: asserts that the command succeeds.
check() {
    what=$1
    shift
    if output=$("$@" 2>&1); then
        echo "ok      $what"
    else
        output="$output (exit status $?)"
        failed=$((failed + 1))
        printf 'FAILED  %s: %s\n%s\n' "$what" "$*" "$output"
    fi
}

# check_output DESCRIPTION EXPECTED COMMAND...: asserts the command's output. Newlines count as spaces.
check_output() {
    what=$1 wanted=$2
    shift 2
    output=$("$@" 2>&1 | tr '\n' ' ' | sed 's/ *$//')
    if [ "$output" = "$wanted" ]; then
        echo "ok      $what"
    else
        failed=$((failed + 1))
        printf 'FAILED  %s: %s\n  wanted: %s\n  said:   %s\n' "$what" "$*" "$wanted" "$output"
    fi
}

# eventually COMMAND...: retries the command for up to a minute.
eventually() {
    tries=0
    until "$@"; do
        tries=$((tries + 1))
        [ "$tries" -lt 60 ] || return 1
        sleep 1
    done
}

# Creates an external network on the default route, with a web server and a DNS server.
make_outside() {
    ip netns add outside
    ip link add up0 type veth peer name up1 netns outside
    ip address add 192.0.2.2/24 dev up0
    ip link set up0 up
    ip -n outside address add 192.0.2.1/24 dev up1
    ip -n outside link set up1 up
    ip -n outside link set lo up
    ip route add default via 192.0.2.1
    mkdir -p /srv/outside
    echo "from outside" > /srv/outside/index.html
    ip netns exec outside busybox httpd -p 192.0.2.1:80 -h /srv/outside
    ip netns exec outside dnsmasq --listen-address=192.0.2.1 --bind-interfaces --no-resolv --no-hosts \
        --address=/outside.test/192.0.2.1 --pid-file=/run/outside.pid
    mkdir -p /etc/systemd/resolved.conf.d
    printf '[Resolve]\nDNS=192.0.2.1\n' > /etc/systemd/resolved.conf.d/outside.conf
    systemctl restart systemd-resolved
}

# The call that `firewall-cmd --reload` makes, without its fixed limit of 25 s, which a busy emulated host exceeds.
reload_firewalld() {
    busctl --timeout=300 call \
        org.fedoraproject.FirewallD1 /org/fedoraproject/FirewallD1 org.fedoraproject.FirewallD1 reload
}

# Creates a busybox image archive.
make_image() {
    mkdir -p rootfs/bin rootfs/tmp
    cp /bin/busybox rootfs/bin/
    chroot rootfs /bin/busybox --install -s /bin
    tar -C rootfs -cf app.tar .
}

# within SECONDS PAUSE COMMAND...: retries until that time is over, however long an attempt takes.
within() {
    deadline=$(($(date +%s) + $1)) pause=$2
    shift 2
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || return 1
        sleep "$pause"
    done
}
soon() { within 300 1 "$@"; }
# An emulated machine on a busy host takes many minutes to boot.
wait_for_boot() { within 900 3 "$@"; }

finish() {
    if [ "$failed" -gt 0 ]; then
        echo "$failed failed"
        journalctl -u 'berth*' --no-pager -o cat | tail -n 60
    fi
    exit "$failed"
}
