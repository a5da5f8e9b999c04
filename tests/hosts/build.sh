#!/bin/bash
# build.sh RELEASE OUT [PACKAGE...]: builds a stock Debian disk for run.sh in the directory OUT. The packages' services do not
# start at boot. Needs root, debootstrap and e2fsprogs.
set -euo pipefail
umask 022

if [[ $# -lt 2 || ! $1 =~ ^(bookworm|trixie)$ ]]; then
    echo "usage: build.sh bookworm|trixie OUT [PACKAGE...]" >&2
    exit 2
fi
release=$1
mkdir -p "$2"
out=$(realpath "$2")
shift 2
packages=(systemd systemd-sysv systemd-resolved dbus udev apparmor iptables nftables iproute2 procps
    curl ca-certificates busybox-static linux-image-cloud-amd64 "$@")

# Reuse a disk built from the same packages by the same script.
want="$release ${packages[*]} $(sha256sum < "$0")"
if [[ -f $out/made-from && $(< "$out/made-from") == "$want" ]]; then
    exit 0
fi

# shellcheck disable=SC2016  # apt fills it in
mirror=$(apt-get indextargets --format '$(REPO_URI)' \
    'Created-By: Packages' 'Origin: Debian' 'Label: Debian' | sort -u | sed -n 1p)
if [[ -z $mirror ]]; then
    echo "build.sh: apt knows no Debian mirror: run apt-get update first" >&2
    exit 1
fi

root=$out/root.$$
mkdir "$root"
clean_up() {
    local mounted
    for mounted in "$root/proc" "$root/sys"; do
        if mountpoint -q "$mounted"; then
            umount -l "$mounted"
        fi
    done
    rm -rf --one-file-system "$root" "$out/disk.new"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
rm -f "$out/made-from"

# Skip documentation and fsync, for a smaller disk and a faster build.
mkdir -p "$root/etc/dpkg/dpkg.cfg.d" "$out/debs"
printf '%s\n' force-unsafe-io 'path-exclude=/usr/share/doc/*' 'path-exclude=/usr/share/man/*' \
    'path-exclude=/usr/share/locale/*' > "$root/etc/dpkg/dpkg.cfg.d/small"
if ! debootstrap --variant=minbase --cache-dir="$out/debs" --include="$(IFS=,; echo "${packages[*]}")" \
    "$release" "$root" "$mirror" > "$out/build.log" 2>&1; then
    tail -n 20 "$out/build.log" "$root/debootstrap/debootstrap.log" >&2 || true
    exit 1
fi

inside() {
    chroot "$root" "$@" >> "$out/build.log" 2>&1
}
# A minimal initrd with only the modules needed to mount the disk.
echo 'MODULES=list' > "$root/etc/initramfs-tools/conf.d/small"
printf '%s\n' virtio_pci virtio_blk ext4 >> "$root/etc/initramfs-tools/modules"
inside update-initramfs -u -k all

echo "$release" > "$root/etc/hostname"
printf '127.0.0.1 localhost\n127.0.1.1 %s\n::1 localhost\n' "$release" > "$root/etc/hosts"
ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
: > "$root/etc/apt/sources.list"
rm -rf "$root"/var/lib/apt/lists/* "$root"/var/cache/apt/*

# The second disk is a tar archive with the script; the third receives its exit status.
cat > "$root/etc/systemd/system/job.service" <<'END'
[Unit]
Description=The script given to run.sh
After=multi-user.target

[Service]
Environment=HOME=/root
StandardOutput=file:/dev/ttyS1
ExecStart=/bin/sh -c 'rm -rf /job && mkdir /job && tar -xf /dev/vdb -C /job && exec sh /job/guest.sh'

[Install]
WantedBy=multi-user.target
END
inside systemctl enable job.service
inside systemctl mask serial-getty@ttyS0.service getty@tty1.service \
    apt-daily.timer apt-daily-upgrade.timer e2scrub_reap.service
for service in containerd.service docker.socket docker.service ufw.service firewalld.service; do
    inside systemctl disable "$service" || true
done

cp "$root"/boot/vmlinuz-* "$out/vmlinuz"
cp "$root"/boot/initrd.img-* "$out/initrd"
rm -f "$root"/boot/initrd.img-*
mke2fs -q -t ext4 -d "$root" -L root "$out/disk.new" 4G
mv "$out/disk.new" "$out/disk"
echo "$want" > "$out/made-from"
