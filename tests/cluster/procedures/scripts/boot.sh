# boot.sh ROOT CGROUPS: starts systemd in ROOT, as PID 1 of new namespaces. CGROUPS has lines of /proc/mounts. It
# gets no disk, no console, no writable directory of the real host, and none of the kernel's global settings.
set -eu
read -r pid _ < /proc/self/stat
echo "$pid" > "$1/../pid"
cd "$1"
mount -t proc proc proc
for path in sys/net sys/kernel/hostname sys; do mount --rbind proc/$path proc/$path; done
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 cgroups sys/fs/cgroup
while read -r _ path type options _; do
    mkdir -p ".$path"
    mount -t "$type" -o "$options" cgroup ".$path"
done <<< "$2"
mount -t tmpfs -o mode=755 run run
mount -t tmpfs -o mode=755 dev dev
cp -a --parents /dev/{null,zero,full,random,urandom,tty,net/tun} .
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev
pivot_root . mnt
umount -l /mnt
mount --make-rshared /
exec env -i container=berth-test setpriv --bounding-set -sys_boot,-sys_time,-sys_module,-syslog,-audit_control \
    /lib/systemd/systemd --unit multi-user.target
