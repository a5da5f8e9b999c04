#!/bin/sh
# Tests the packages for arm64: the service, both demos, limits, the privilege split and the store's image.
. ./check.sh
make_image

check_output "the host is an ARM" aarch64 uname -m
check "the package installs" apt-get install -y ./berth_*.deb
check "the service starts" systemctl enable --now berth
check_output "docker sees the architecture" "linux/arm64" docker version -f '{{.Server.Os}}/{{.Server.Arch}}'
check "berth demo" berth demo
check "berth demo --cluster, although /tmp is small" berth demo --cluster

check "an image is imported" berth import app.tar app
check_output "limits of memory, processors and processes hold" "67108864 50000 100000 20" \
    berth run --rm -m 64m --cpus 0.5 --pids-limit 20 app sh -c 'cd /sys/fs/cgroup; cat memory.max cpu.max pids.max'
check_output "AppArmor's profile is in force" "docker-default (enforce)" berth run --rm app cat /proc/self/attr/current

check "the store's image loads" berth load -i ./berth-*-image.tar
check "it runs" berth run -d --name store -p 127.0.0.1:12379:2379 berth/store
check "its store takes a key" soon curl -fs -X PUT 127.0.0.1:12379/v2/keys/kept -d value=yes

# The front has a seccomp filter of its own.
echo BERTH_PRIVILEGE_SPLIT=true >> /etc/default/berth
check "the service restarts with the privilege split" systemctl restart berth
check "it has a front" pgrep -f __front
check_output "docker runs a container through it" aarch64 docker run --rm app uname -m
check_output "and executes in the one that has run on" yes docker exec store berth get /kept
finish
