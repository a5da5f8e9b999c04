# The init process of one of the demo's hosts, in new namespaces. When it exits, the kernel kills the host's processes
# and discards its mounts, interfaces and firewall rules.
# Usage: host.sh NAME DIRECTORY ADDRESS GATEWAY BRIDGE BRIDGE_NAMESPACE COMMAND...
set -eu
name=$1 directory=$2 address=$3 gateway=$4 bridge=$5 outside=$6
shift 6
PATH=$PATH:/usr/sbin:/sbin

ip link add eth0 type veth peer name "host-$name" netns "$outside"
nsenter --net="$outside" ip link set "host-$name" master "$bridge" up
ip address add "$address/24" dev eth0
ip link set lo up
ip link set eth0 up
ip route add default via "$gateway"

mount -t proc proc /proc
printf %s "$name" > /proc/sys/kernel/hostname
# A new /run hides the machine's own berth, systemd and firewalld. The demo's directory may be below it.
cd "$directory"
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p "$directory"
mount --no-canonicalize --bind . "$directory"
cd "$directory"

# Standard input is the power cord. Without the link, the peers get no reset for the connections that end.
trap 'ip link set eth0 down' EXIT
trap exit TERM
("$@" || kill $$) &
read -r _ || true
