#!/bin/bash
# images.sh FOLDER: writes the root file systems nginx.tar, redis.tar and tools.tar, each with busybox and programs of
# Debian 13.
set -euo pipefail
umask 022
mkdir -p "$1/debian"
"$(dirname "$0")/../debian13.sh" "$1/debian" --whole base-files nginx postgresql-client-17 redis-server
cd "$1"

# image NAME PROGRAM...
image() {
    install -d "$1"/{bin,data,etc,run,var/lib/nginx,var/log/nginx}
    install -d -m 1777 "$1/tmp"
    printf '%s\n' root:x:0:0::/:/bin/sh nobody:x:65534:65534::/:/bin/false > "$1/etc/passwd"
    printf '%s\n' root:x:0: nogroup:x:65534: > "$1/etc/group"
    cp /bin/busybox "$1/bin"
    for applet in cat httpd ls sh sleep wget; do ln -s busybox "$1/bin/$applet"; done
    for program in "${@:2}"; do
        cp "debian$program" "$1/bin"
        loaded=$(chroot debian /busybox env LD_TRACE_LOADED_OBJECTS=1 "$program")
        for library in $(grep -oP '/\S+(?= \(0x)' <<< "$loaded"); do
            install -D "debian$(chroot debian /busybox realpath "$library")" "$1$library"
        done
    done
    tar -cf "$1.tar" -C "$1" .
    rm -r "$1"
}

cp /bin/busybox debian
image nginx /usr/sbin/nginx
image redis /usr/bin/redis-server
image tools /usr/bin/redis-cli /usr/lib/postgresql/17/bin/psql
rm -r debian
