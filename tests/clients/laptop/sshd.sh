# sshd.sh HOST_DIR KEYS_DIR BERTH DOCKER: runs sshd with its default limits, in new mount and PID namespaces where the
# host's sockets are in /run/berth. The user `ops` has root's ID.
root=$(mktemp -d -p "$1")
mount -t tmpfs -o mode=755 tmpfs "$root"
cd "$root"
mkdir berth bin sshd
mount --bind "$1" berth
cp "$2/host-key" "$2/authorized" .
ln -s "$3" bin/berth
ln -s "$4" bin/docker
printf '%s\n' 'ops:*:0:0::/run:/bin/sh' 'sshd:*:4713:65534::/run/sshd:/bin/false' > passwd
mount --bind passwd /etc/passwd
mount -n --rbind . /run
/usr/sbin/sshd -D -e -f /dev/null -h /run/host-key -o AuthorizedKeysFile=/run/authorized -o PasswordAuthentication=no \
    -o SetEnv=PATH=/run/bin:/usr/bin:/bin -o KexAlgorithms=curve25519-sha256 &
wait
