#!/bin/sh
# Tests where Fedora and Ubuntu differ from Debian (firewalld, hardened sysctls), and a VPN tunnel.
. ./check.sh
make_outside
make_image
out() { "$@" timeout 30 wget -qO- http://192.0.2.1/; }
inward() { ip netns exec outside curl -fsS -m 20 -o /dev/null "192.0.2.2:$1"; }

for setting in kernel.dmesg_restrict=1 kernel.kptr_restrict=2 kernel.yama.ptrace_scope=2 kernel.unprivileged_bpf_disabled=1 \
    kernel.perf_event_paranoid=4 fs.protected_regular=2 fs.protected_fifos=2 fs.protected_hardlinks=1 \
    net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1 net.ipv4.conf.all.accept_redirects=0 \
    net.ipv4.conf.all.log_martians=1 net.core.bpf_jit_harden=2 vm.overcommit_memory=1; do
    check "$setting" sysctl -qw "$setting"
done
check "users without rights make no namespaces" sysctl -qw kernel.unprivileged_userns_clone=0
check "firewalld starts" systemctl start firewalld

# A VPN-style tunnel to a remote host.
ip netns add far
ip link add far0 type veth peer name far1 netns far
ip address add 198.51.100.2/24 dev far0
ip link set far0 up
ip -n far address add 198.51.100.1/24 dev far1
ip -n far link set far1 up
ip tunnel add vpn0 mode ipip local 198.51.100.2 remote 198.51.100.1
ip address add 10.99.0.2/24 dev vpn0
ip link set vpn0 up
ip -n far tunnel add vpn0 mode ipip local 198.51.100.1 remote 198.51.100.2
ip -n far address add 10.99.0.1/24 dev vpn0
ip -n far link set vpn0 up
ip -n far route add default via 10.99.0.2
ip -n outside route add 10.99.0.0/24 via 192.0.2.2
firewall-cmd -q --zone=trusted --change-interface=far0
firewall-cmd -q --zone=trusted --change-interface=vpn0
echo "from afar" > /srv/outside/far.html
ip netns exec far busybox httpd -p 10.99.0.1:80 -h /srv/outside

apt-get install -y ./berth_*.deb > /dev/null 2>&1
check "the service starts" systemctl start berth
berth import app.tar app > /dev/null
berth run -d --name web -p 8000:80 berth/hello > /dev/null
both() {
    check_output "$1: a container gets out" "from outside" out berth run --rm app
    check "$1: a container is reached" eventually inward 8000
    check_output "$1: a container reaches what is behind the tunnel" "from afar" \
        berth run --rm app timeout 30 wget -qO- http://10.99.0.1/far.html
    check "$1: who is behind the tunnel gets out" ip netns exec far curl -fsS -m 20 -o /dev/null http://192.0.2.1/
}
both "firewalld first"
check "firewalld reloads" reload_firewalld
firewall-cmd -q --zone=trusted --change-interface=far0
firewall-cmd -q --zone=trusted --change-interface=vpn0
sleep 6
both "firewalld loaded anew"
check_output "limits hold" 67108864 berth run --rm -m 64m app cat /sys/fs/cgroup/memory.max
berth run -d --name logged --log-driver journald app echo "a line for the journal" > /dev/null
in_journal() { journalctl CONTAINER_NAME=logged -o cat --no-pager | grep -q "a line for the journal"; }
check "lines reach the journal" eventually in_journal
finish
