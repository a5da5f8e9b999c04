#!/bin/bash
# Stands for ssh, with OpenSSH's sftp server. The file ssh.cut ends the next session that transfers 500 KiB, and the
# server then refuses one connection.
server=/usr/lib/openssh/sftp-server
if rm "$0.away" 2> /dev/null; then
    echo 'ssh: connect to host backups port 22: Connection refused' >&2
    exit 255
fi
test -e "$0.cut" || exec $server
set -o pipefail
ulimit -f 500 -c 0
$server | stdbuf -o0 head -c 500k && exit
mv "$0.cut" "$0.away"
exit 255
