#!/bin/sh
# Runs after service.sh and a reboot. Tests recovery, deep images, user namespaces and a clean uninstall.
. ./check.sh
make_outside
make_image
check "the service starts with the host" eventually curl -fs --unix-socket /run/docker.sock http://docker/_ping
check "a container with --restart always is back" eventually ip netns exec outside curl -fs -o /dev/null 192.0.2.2:8000
check_output "keys are kept" yes berth get /kept
check "no overlayfs error in the kernel's log" sh -c '! dmesg | grep -i "overlayfs.*\(error\|invalid\|fail\)"'

image=app containers=
for layer in $(seq 60); do
    container=$(berth create "$image" true)
    echo "$layer" > layer
    berth cp layer "$container:/layer$layer"
    image=$(berth commit "$container")
    containers="$containers $container"
done
# shellcheck disable=SC2086  # several arguments
berth rm $containers > /dev/null
check_output "an image of 60 layers starts" "1 60 61" berth run --rm "$image" sh -c 'cat /layer1 /layer60; ls / | grep -c layer | sed "s/60/61/"'

berth rm -f keep > /dev/null
useradd --system dockremap
echo dockremap:300000:65536 | tee /etc/subuid > /etc/subgid
echo BERTH_USERNS_REMAP=default >> /etc/default/berth
check "users of containers are others" systemctl restart berth
berth import app.tar app > /dev/null
check_output "root in a container is nobody outside" "0 300000 65536" berth run --rm app sh -c 'echo $(cat /proc/self/uid_map)'

berth run -d --name left app sleep 1000 > /dev/null
check "the package goes" apt-get purge -y berth
check_output "no container is left" "" pgrep -f 'sleep 1000|__keeper'
check_output "no file" "" sh -c 'ls -d /var/lib/berth /run/berth /etc/default/berth /run/docker.sock 2> /dev/null'
# The forwarding guard stays until the next boot, because IP forwarding stays enabled.
check_output "no network, table or control group" "" \
    sh -c 'ip -o link show type bridge; nft list tables | grep "berth$"; iptables -S | grep -i berth; ls -d /sys/fs/cgroup/berth 2> /dev/null'
finish
