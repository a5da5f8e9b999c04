#!/bin/bash
# cloud.sh OUT: converts a disk from build.sh into OUT/image, a bootable cloud-style image. Needs syslinux and fdisk.
set -euo pipefail
out=$(realpath "$1")
if [[ $out/image -nt $out/disk && $out/image -nt $0 ]]; then
    exit 0
fi
cd "$out"
trap 'rm -f image.new boot syslinux.cfg' EXIT

cat > syslinux.cfg <<'END'
default linux
label linux
    kernel /vmlinuz
    append initrd=/initrd root=/dev/vda2 rw console=ttyS0 mitigations=off cryptomgr.notests norandmaps clearcpuid=erms,fsrm,smap
END
truncate -s 99M boot
mformat -i boot -H 2048 ::
mcopy -i boot vmlinuz initrd syslinux.cfg ::
syslinux --install boot

truncate -s 4200M image.new
printf '%s\n' 'start=1MiB, size=99MiB, type=e, bootable' 'start=100MiB' | sfdisk -q image.new
dd if=/usr/lib/SYSLINUX/mbr.bin of=image.new conv=notrunc status=none
dd if=boot of=image.new bs=1M seek=1 conv=notrunc,sparse status=none
dd if=disk of=image.new bs=1M seek=100 conv=notrunc,sparse status=none
debugfs -w -R 'rm /etc/systemd/system/multi-user.target.wants/job.service' "image.new?offset=$((100 << 20))"
mv image.new image
