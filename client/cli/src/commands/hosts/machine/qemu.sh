# A virtual machine on this host. Appended to bridge.sh.
cd "$folder"

is_up() {
    pid=$(cat pid 2> /dev/null) && [ -n "$pid" ] && [ "/proc/$pid/cwd" -ef . ] && grep -qs '^qemu' "/proc/$pid/comm"
}

# Writes the cloud-init seed. The host key is generated here, so that ssh can verify the first connection.
make_seed() {
    for key in key host-key; do ssh-keygen -q -t ed25519 -N '' -C berth -f "$key"; done
    echo "$net.$number $(cat host-key.pub)" > known-hosts
    printf 'UserKnownHostsFile "%s/known-hosts"\nIdentitiesOnly yes\n' "$(printf %s "$folder" | sed 's/[\\"]/\\&/g; s/%/%%/g')" > ssh-config
    mkdir seed
    printf 'instance-id: "%s"\nlocal-hostname: "%s"\n' "$1" "$1" > seed/meta-data
    cat > seed/user-data <<END
#cloud-config
disable_root: false
users: [{name: root, ssh_authorized_keys: ["$(cat key.pub)"]}]
ssh_keys:
  ed25519_public: "$(cat host-key.pub)"
  ed25519_private: |
$(sed 's/^/    /' host-key)
END
    cat > seed/network-config <<END
version: 2
ethernets:
  berth:
    match: {macaddress: "$mac"}
    addresses: [$net.$number/24]
    routes: [{to: 0.0.0.0/0, via: $net.1}]
END
}

case $action in
    pid) is_up && echo "$pid" ;;
    # NAME IMAGE MEBIBYTES
    make)
        command -v qemu-system-x86_64 > /dev/null || { echo "qemu-system-x86_64: not found" >&2; exit 1; }
        qemu-img convert -O qcow2 "$2" disk
        bytes=$(qemu-img info disk | sed -n 's/^virtual size:.*(\([0-9]*\) bytes)$/\1/p')
        [ "$bytes" -ge $(($3 * 1048576)) ] || qemu-img resize -q disk "$3M"
        make_seed "$1"
        ;;
    # FLAG...: QEMU's memory and CPU flags.
    up)
        is_up && exit
        mkdir -p log
        make_bridge
        ip link del "$link" 2> /dev/null || true
        ip tuntap add "$link" mode tap
        ip link set "$link" master "$bridge" up
        setsid -f qemu-system-x86_64 "$@" -pidfile pid -nodefaults -display none -serial file:log/console \
            -device virtio-rng-pci -drive file=disk,format=qcow2,if=virtio,discard=unmap \
            -drive driver=vvfat,dir=seed,label=CIDATA,readonly=on,if=virtio \
            -netdev "tap,id=net,ifname=$link,script=no,downscript=no" -device "virtio-net-pci,netdev=net,mac=$mac" \
            < /dev/null > log/boot 2>&1
        within_ten_seconds is_up
        ;;
    down) power_off ;;
esac
