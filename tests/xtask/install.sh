#!/bin/sh
# Installs or upgrades Berth in /usr/local. Containers keep running.
set -eu
cd "$(dirname "$0")"
[ "$(id -u)" = 0 ] || { echo "install.sh: run it as root" >&2; exit 1; }
[ ! -e /usr/bin/berth ] || { echo "install.sh: this host has berth's package: upgrade that, or remove it first" >&2; exit 1; }
# Fail early if the binary is for another architecture.
usr/bin/berth --version

# The rename leaves a running binary intact.
install -D usr/bin/berth /usr/local/bin/berth.new
mv -f /usr/local/bin/berth.new /usr/local/bin/berth
# These commands are hidden, and have no page.
rm -f /usr/local/share/man/man1/berth-dev.1 /usr/local/share/man/man1/berth-up.1
for folder in share lib; do
    find "usr/$folder" -type f | while read -r file; do install -D -m 644 "$file" "/usr/local/${file#usr/}"; done
done
# Below /usr/local, zsh searches another directory.
install -d /usr/local/share/zsh/site-functions
mv -f /usr/local/share/zsh/vendor-completions/_berth /usr/local/share/zsh/site-functions
# The configuration may contain passwords.
[ -e /etc/default/berth ] || install -D -m 640 etc/default/berth /etc/default/berth

if [ -d /run/systemd/system ]; then
    systemd-sysusers berth.conf
    systemd-tmpfiles --create berth.conf
    systemctl daemon-reload
    systemctl try-restart berth.service berth-store.service berth-engine.service
    echo "installed; to run store and engine: systemctl enable --now berth"
else
    echo "installed; to run store and engine: berth serve"
fi
