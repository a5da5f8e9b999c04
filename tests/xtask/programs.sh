#!/bin/bash
# programs.sh FOLDER: puts what the tests of backups and registrations need into FOLDER, unless it is there.
set -euo pipefail
umask 022
tests=$(realpath "$(dirname "$0")/..")
mkdir -p "$1"
cd "$1"
rm -rf partial

# Debian 12's restic is too old, and its MariaDB has asynchronous I/O only through io_uring, which containers lack.
if ! test -e debian13; then
    echo "== unpacking restic, MariaDB and SQLite of Debian 13"
    "$tests/clients/debian13.sh" "$PWD/partial/debian" --whole mariadb-client-core mariadb-server-core restic sqlite3
    mv partial/debian/usr/bin/restic .
    mv partial/debian/usr debian13
fi
# Debian's rclone lacks `serve s3`. The tests report a skip without it.
if ! test -e rclone && command -v micromamba > /dev/null; then
    echo "== unpacking rclone of conda-forge"
    micromamba create -qy --override-channels -c conda-forge -p "$PWD/partial/conda" rclone &&
        mv partial/conda/bin/rclone .
fi
if test "${BERTH_TEST_FULL:-}" = 1 && ! test -e traefik && command -v micromamba > /dev/null; then
    echo "== unpacking CoreDNS and traefik of conda-forge"
    micromamba create -qy --override-channels -c conda-forge -p "$PWD/partial/discovery" coredns traefik
    mv partial/discovery/bin/{coredns,traefik} .
fi
rm -rf partial
