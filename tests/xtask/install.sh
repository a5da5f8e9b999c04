#!/bin/sh
# Installs Berth below /usr/local, or upgrades it there. Containers run on meanwhile.
set -eu
cd "$(dirname "$0")"
[ "$(id -u)" = 0 ] || { echo "install.sh: run it as root" >&2; exit 1; }
[ ! -e /usr/bin/berth ] || { echo "install.sh: this host has berth's package: upgrade that, or remove it first" >&2; exit 1; }
# It fails here if it is for another architecture.
usr/bin/berth --version

# The program that runs keeps its file.
install -D usr/bin/berth /usr/local/bin/berth.new
mv -f /usr/local/bin/berth.new /usr/local/bin/berth
for folder in share lib; do
    find "usr/$folder" -type f | while read -r file; do install -D -m 644 "$file" "/usr/local/${file#usr/}"; done
done
# Passwords may stand in the settings.
[ -e /etc/default/berth ] || install -D -m 640 etc/default/berth /etc/default/berth

if [ -d /run/systemd/system ]; then
    systemd-sysusers berth.conf
    systemd-tmpfiles --create berth.conf
    systemctl daemon-reload
    systemctl try-restart berth.service berth-store.service berth-engine.service
    echo "installed; to run store and engine: systemctl enable --now berth"
else
    echo "installed; to run store and engine: berth dev"
fi
