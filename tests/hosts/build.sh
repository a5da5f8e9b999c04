#!/bin/bash
# build.sh [--arm64] RELEASE OUT [PACKAGE...]: builds a stock Debian disk for run.sh in the directory OUT. The packages'
# services do not start at boot. Needs root, mmdebstrap and e2fsprogs, and for --arm64 qemu-user-static.
set -euo pipefail
umask 022

architecture=amd64 output=ttyS1
if [[ ${1:-} == --arm64 ]]; then
    # QEMU's ARM board has only one serial port, which is the kernel's.
    architecture=arm64 output=hvc0
    shift
fi
if [[ $# -lt 2 || ! $1 =~ ^(bookworm|trixie)$ ]]; then
    echo "usage: build.sh [--arm64] bookworm|trixie OUT [PACKAGE...]" >&2
    exit 2
fi
release=$1
mkdir -p "$2"
out=$(realpath "$2")
shift 2
packages=(systemd systemd-sysv systemd-resolved dbus udev apparmor iptables nftables iproute2 procps
    curl ca-certificates busybox-static "linux-image-cloud-$architecture" "$@")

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
handlers=$out/handlers.$$
clean_up() {
    if mountpoint -q "$handlers"; then
        echo -1 > "$handlers/berth-$$"
        umount "$handlers"
        rmdir "$handlers"
    fi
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

# The packages' scripts are programs for arm64, so the kernel gives those to an emulator until the disk is built.
if [[ $architecture == arm64 ]]; then
    mkdir "$handlers"
    mount -t binfmt_misc none "$handlers"
    # The start of an ELF header: 64 bits, little-endian, any ABI, an executable or a shared object, AArch64.
    magic='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00'
    mask='\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
    printf '%s' ":berth-$$:M::$magic:$mask:/usr/bin/qemu-aarch64-static:F" > "$handlers/register"
fi

# For a smaller disk and a faster build: no documentation, no fsync, and an initrd with only the disk's modules.
# shellcheck disable=SC2016  # mmdebstrap passes the root
small_initrd='mkdir -p "$1/etc/initramfs-tools/conf.d" "$1/usr/share/initramfs-tools/modules.d"
    printf "%s\n" MODULES=list COMPRESS=gzip COMPRESSLEVEL=1 > "$1/etc/initramfs-tools/conf.d/small"
    printf "%s\n" virtio_pci virtio_blk virtio_console ext4 > "$1/usr/share/initramfs-tools/modules.d/small"'
if ! mmdebstrap --mode=root --variant=minbase --include="${packages[*]}" --setup-hook="$small_initrd" \
    --architectures="$architecture" --skip=check/qemu \
    --dpkgopt=force-unsafe-io --dpkgopt=path-exclude=/usr/share/{doc,man,locale}/'*' \
    "$release" "$root" "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main" \
    > "$out/build.log" 2>&1; then
    tail -n 20 "$out/build.log" >&2
    exit 1
fi

inside() {
    chroot "$root" "$@" >> "$out/build.log" 2>&1
}
echo "$release" > "$root/etc/hostname"
printf '127.0.0.1 localhost\n127.0.1.1 %s\n::1 localhost\n' "$release" > "$root/etc/hosts"
ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
: > "$root/etc/apt/sources.list"
rm -rf "$root"/var/lib/apt/lists/* "$root"/var/cache/apt/*

# The second disk is a tar archive with the script; the third receives its exit status.
cat > "$root/etc/systemd/system/job.service" <<END
[Unit]
Description=The script given to run.sh
After=multi-user.target

[Service]
Environment=HOME=/root
StandardOutput=file:/dev/$output
ExecStart=/bin/sh -c 'rm -rf /job && mkdir /job && tar -xf /dev/vdb -C /job && exec sh /job/guest.sh'

[Install]
WantedBy=multi-user.target
END
inside systemctl enable job.service
inside systemctl mask serial-getty@{ttyS0,ttyAMA0,hvc0}.service getty@tty1.service \
    apt-daily.timer apt-daily-upgrade.timer e2scrub_reap.service
for service in containerd.service docker.socket docker.service ufw.service firewalld.service; do
    inside systemctl disable "$service" || true
done

# Otherwise each boot rebuilds the caches that the packages have just built.
touch "$root/etc/.updated" "$root/var/.updated"

cp "$root"/boot/vmlinuz-* "$out/vmlinuz"
cp "$root"/boot/initrd.img-* "$out/initrd"
rm -f "$root"/boot/initrd.img-*
mke2fs -q -t ext4 -d "$root" -L root "$out/disk.new" 4G
mv "$out/disk.new" "$out/disk"
echo "$architecture" > "$out/architecture"
echo "$want" > "$out/made-from"
