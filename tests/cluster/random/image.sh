#!/bin/bash
# Copies the busybox root file system in the tar file $1 to $2, with flock.
set -euo pipefail
cp "$1" "$2"
{ echo /usr/bin/flock; ldd /usr/bin/flock | grep -oP '/\S+(?= \(0x)'; } | cut -c 2- |
    tar -rf "$2" --dereference --hard-dereference -C / -T -
