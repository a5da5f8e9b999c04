#!/bin/sh
# Runs after network.sh and a reboot. Tests the network's start from disk, beside firewalld and Docker, and its removal.
. ./check.sh
. ./cluster.sh
check_output "the services start with the host" "active active active" systemctl is-active berth docker firewalld
check "without a majority, a container of the overlay is back" soon inside shop-a true
check_output "at its address" "$(cat /var/tmp/address)" address_of shop-a
check "and so is the tunnel" tunnel_pid
make_outside
start_peers
check_paths "firewalld and docker"
check "all use the kernel's WireGuard, at the full MTU" soon has_tunnels "a 1390 kernel b 1390 kernel c 1390 kernel"
check "firewalld reloads" reload_firewalld
check_paths "firewalld reloaded"
check_output "docker's containers get out" 1 replies 192.0.2.1 docker run --rm app

check "c leaves" on c leave
has_one_peer() { [ "$(handshakes)" = 1 ]; }
check "the kernel forgets its key" soon has_one_peer
check "and keeps b's" soon downloads shop-a shop-b

check "the package goes" dpkg --purge berth
check_output "no tunnel process is left" "" tunnel_pid
check_output "no device, route, rule or port" "" \
    sh -c 'ip -o link show type vxlan; ip route show table all proto 98; ip rule | grep "^97"; ss -Hlun "sport = 2377"'
finish
