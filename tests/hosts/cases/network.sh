#!/bin/sh
# Tests the cluster network with the kernel's WireGuard and a user-space peer, across a restart and beside ufw and Docker.
. ./check.sh
. ./cluster.sh
make_outside
make_image
echo a > /etc/hostname
echo '127.0.1.1 a' >> /etc/hosts
hostname a
sysctl -qw net.ipv4.conf.all.rp_filter=1
# A tunnel that starts while the kernel cannot load WireGuard stays in user space.
echo 'blacklist wireguard' > /etc/modprobe.d/no-wireguard.conf
check "the package installs" dpkg -i ./berth_*.deb
check "the service starts" systemctl enable --now berth
start_peers
join=$(berth cluster init --network encrypted | sed -n 's/^berth join //p')
check "c joins" on c join "$join"
check "without the module, tunnels run in user space" soon has_tunnels "a 1390 user space c 1390 user space"
rm /etc/modprobe.d/no-wireguard.conf
check "a loses its tunnel" kill -KILL "$(tunnel_pid)"
check "b joins" on b join "$join"
check "the hosts reach each other" soon berth network check
check "an overlay is created" berth network create -d overlay shop
serve='head -c 100000 /bin/busybox > /tmp/file; exec httpd -f -h /tmp'
for peer in a b c; do
    on "$peer" import app.tar app > /dev/null
    for network in block:bridge shop:shop; do
        name=${network%:*}-$peer
        check "$name starts" on "$peer" run -d --name "$name" --network "${network#*:}" --restart always \
            --stop-signal KILL --expose 80 app sh -c "$serve"
    done
done
[ "$failed" -eq 0 ] || finish
check "a and b use the kernel's WireGuard, at the full MTU" soon has_tunnels "a 1390 kernel b 1390 kernel c 1390 user space"
check_output "wg sees a handshake with both peers" 2 handshakes
check_output "the host has no VXLAN port" "" ss -Hlun 'sport = 4789'
check_paths "no firewall"

# The baseline: a WireGuard link between a and b themselves.
(umask 077 && wg genkey > a.key && wg genkey > b.key)
link() {
    echo "ip link add alone type wireguard
        wg set alone listen-port 51820 private-key $1.key \
            peer $(wg pubkey < "$3.key") endpoint 192.0.2.$4:51820 allowed-ips 198.51.100.$4/32
        ip address add 198.51.100.$2/24 dev alone
        ip link set alone up"
}
sh -ec "$(link a 2 b 3)"
ip netns exec b sh -ec "$(link b 3 a 2)"
ip netns exec b iperf3 -s -D
nsenter -n -t "$(pid_of shop-b)" iperf3 -s -D
sender=$(pid_of shop-a) receiver=$(address_of shop-b)
rate() { "$@" -t 3 -f k --connect-timeout 10000 | awk '/receiver/ { print $7 / 1000 }'; }
for _ in 1 2 3 4 5; do
    rate iperf3 -c 198.51.100.3 >> alone.rates
    rate nsenter -n -t "$sender" iperf3 -c "$receiver" >> berth.rates
done
check_output "all streams complete" 10 sh -c 'cat ./*.rates | wc -l'
median() { sort -n "$1.rates" | sed -n 3p; }
echo "$(median berth) $(median alone)" |
    awk '{ printf "figure  one TCP stream: %.0f Mbit/s, WireGuard alone %.0f Mbit/s, ratio %.2f\n", $1, $2, $1 / $2 }'
ip link del alone

# Pings one at a time, so that none is in flight at the end.
ping_until_restarted() {
    until [ -e restarted ]; do
        nsenter -n -t "$sender" busybox ping -c 1 -W 10 "$1" > /dev/null && echo returned || echo lost
    done >> pings
}
before=$(tunnel_pid)
ping_until_restarted "$receiver" &
ping_until_restarted "$(address_of shop-c)" &
soon test -s pings
check "the service restarts" systemctl restart berth
check "and probes again" soon berth network check
touch restarted
wait
check_output "none of $(wc -l < pings) pings is lost meanwhile" returned sort -u pings
check_output "the tunnel is the same" "$before" tunnel_pid
check "the tunnel process is killed" kill -KILL "$before"
check_paths "a new tunnel"

check "ufw opens the cluster's ports" sh -c 'ufw allow 2377 && ufw allow 2380/tcp'
check "ufw is switched on" ufw --force enable
check "docker starts" systemctl enable --now docker
docker import app.tar app > /dev/null
check_paths "ufw and docker"
check_output "docker's containers get out" 1 replies 192.0.2.1 docker run --rm app
check_output "but not into the overlay" 0 replies "$receiver" docker run --rm app
check "ufw reloads" ufw reload
check_paths "ufw reloaded"
for mode in plain encrypted; do
    check "the network becomes $mode" berth cluster set --network "$mode"
    check_paths "$mode beside ufw"
done

ufw disable > /dev/null
check "firewalld opens the cluster's ports" firewall-offline-cmd --add-port 2380/tcp --add-port 2377/tcp --add-port 2377/udp
check "firewalld will start with the host" systemctl enable firewalld
address_of shop-a > /var/tmp/address
finish
