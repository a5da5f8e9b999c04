#!/bin/bash
# programs.sh FOLDER TIER: puts the programs that this Debian release may lack into FOLDER, unless they are there. TIER is
# `first`, or `all`.
set -euo pipefail
umask 022
tests=$(realpath "$(dirname "$0")/..")
mkdir -p "$1"
cd "$1"
rm -rf partial

# These also run on Debian 12, whose own are too old.
if ! test -e bin; then
    echo "== unpacking docker, buildx, Compose, etcdctl and restic of Debian 13"
    "$tests/clients/debian13.sh" "$PWD/partial/clients" docker-cli docker-buildx docker-compose etcd-client restic
    mv partial/clients/usr/{bin/{etcdctl,restic},libexec/docker/cli-plugins/docker-{buildx,compose}} .
    # The tests have this directory in PATH.
    mkdir partial/bin
    mv partial/clients/usr/bin/docker partial/bin
    mv partial/bin .
fi
if test "$2" = first; then
    exec rm -rf partial
fi

# Debian 12's MariaDB has asynchronous I/O only through io_uring, which containers lack.
if ! test -e debian13; then
    echo "== unpacking MariaDB and SQLite of Debian 13"
    "$tests/clients/debian13.sh" "$PWD/partial/debian" --whole mariadb-client-core mariadb-server-core sqlite3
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
