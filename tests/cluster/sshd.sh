# sshd.sh DIR: runs sshd with DIR/host-key and DIR/authorized, as PID 1 of new mount and PID namespaces. Changes to /etc
# and berth's install paths stay private. `admin` may use sudo, `guest` may not, and `owner` has root's user ID. Each
# login prints a greeting.
mkdir "$1/etc"; mount -t tmpfs tmpfs "$1/etc"; mkdir "$1/etc/upper" "$1/etc/work"
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$1/etc/upper,workdir=$1/etc/work" /etc
for place in /run /usr/local/bin /var/log; do mount -t tmpfs -o mode=755 tmpfs $place; done
mkdir /run/sshd; mkdir -m 777 /run/open; cp "$1/authorized" /etc/authorized; chmod 644 /etc/authorized
for user in admin:4711 guest:4712 owner:0; do
    echo "${user%:*}:x:${user#*:}:65534::/run/open:/bin/bash" >> /etc/passwd; echo "${user%:*}:*:1::::::" >> /etc/shadow
done
echo 'echo Welcome' > /run/open/.bashrc
grep -q ^sshd: /etc/passwd || echo sshd:x:4713:65534::/run/sshd:/bin/false >> /etc/passwd
printf 'Defaults !fqdn\nadmin ALL=(ALL) NOPASSWD: ALL\n' > /etc/sudoers.d/admin
/usr/sbin/sshd -D -e -f /dev/null -h "$1/host-key" -o AuthorizedKeysFile=/etc/authorized -o StrictModes=no -o UsePAM=no \
    -o PasswordAuthentication=no -o 'Subsystem=sftp internal-sftp' -o PermitUserRC=no -o KexAlgorithms=curve25519-sha256 &
wait
