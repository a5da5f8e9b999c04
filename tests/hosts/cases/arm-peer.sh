#!/bin/sh
# The arm64 host of mixed.sh. It joins the cluster, and stays until the key /finished exists.
. ./check.sh
hostname arm
card=$(basename /sys/class/net/e*)
ip address add 192.0.2.2/24 dev "$card"
ip link set "$card" up
ip route add default via 192.0.2.1
make_image

check "the package installs" dpkg -i ./berth_*.deb
check "the service starts" systemctl enable --now berth
check "it imports its own image" berth import app.tar both
check "it joins" berth join "$(cat token)"
[ "$failed" -eq 0 ] || finish

until curl -fs -o /dev/null 127.0.0.1:2379/v2/keys/finished; do
    sleep 5
done
finish
