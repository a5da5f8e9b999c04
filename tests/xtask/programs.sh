#!/bin/bash
# programs.sh FOLDER: puts what the tests of backups need into FOLDER, unless it is there.
set -euo pipefail
umask 022
tests=$(realpath "$(dirname "$0")/..")
mkdir -p "$1"
cd "$1"
rm -rf partial

if ! test -e restic; then
    echo "== unpacking restic of Debian 13"
    "$tests/clients/debian13.sh" "$PWD/partial/restic" restic
    mv partial/restic/usr/bin/restic .
fi
# Debian's rclone lacks `serve s3`. The tests report a skip without it.
if ! test -e rclone && command -v micromamba > /dev/null; then
    echo "== unpacking rclone of conda-forge"
    micromamba create -qy --override-channels -c conda-forge -p "$PWD/partial/conda" rclone &&
        mv partial/conda/bin/rclone .
fi
rm -rf partial
