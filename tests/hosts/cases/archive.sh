#!/bin/sh
# Tests installation from the tarball, and the store's container image.
. ./check.sh

tar -xf berth-*.tar.gz
check "the script installs" sh ./berth-*/install.sh
check_output "no service runs then" "inactive inactive inactive" systemctl is-active berth berth-store berth-engine
check "the service starts" systemctl enable --now berth
check_output "docker's socket answers" OK curl -fsS --unix-socket /run/docker.sock http://docker/_ping

check "the image loads" berth load -i ./berth-*-image.tar
store() { berth run -d --name store -v keys:/var/lib/berth -p 127.0.0.1:12379:2379 berth/store; }
check "it runs" store
check "its store takes a key" eventually curl -fs -X PUT 127.0.0.1:12379/v2/keys/kept -d value=yes
check "it can write a backup" berth exec store berth backup /tmp/backup
berth stop store > /dev/null
berth rm store > /dev/null
check "another container runs on the same volume" store
check "and has the key" eventually sh -c 'curl -fs 127.0.0.1:12379/v2/keys/kept | grep -q yes'

echo '# mine' >> /etc/default/berth
before=$(systemctl show -p MainPID berth)
check "the script upgrades" sh ./berth-*/install.sh
check "the service was restarted" test "$before" != "$(systemctl show -p MainPID berth)"
check "the settings are kept" grep -q '^# mine' /etc/default/berth
check "the container has run on" curl -fs 127.0.0.1:12379/v2/keys/kept
finish
