# The procedures of the Debian package and of the archive, with the real apt, dpkg and systemd.
. "${BASH_SOURCE%/*}/systems.sh"
repository=$scripts/../../../..
apt='apt-get -qq -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-confold'

# build_package DIRECTORY BINARY VERSION: as `cargo xtask package`, for a directory that has `debian`.
build_package() {
    install -D "$2" "$1/usr/bin/berth"
    "$2" __manual "$1"
    printf 'berth (%s) unstable; urgency=medium\n\n  * Test.\n\n -- Berth <maintainers@berth.invalid>  %s\n' \
        "$3" "$(date -R)" > "$1/debian/changelog"
    # That step would take most of the time.
    echo override_dh_strip_nondeterminism: >> "$1/debian/rules"
    DEB_BUILD_OPTIONS=nostrip DPKG_DEB_COMPRESSOR_TYPE=none make -sC "$1" -f debian/rules binary > /dev/null
    mv berth_*.deb "shared/$1.deb"
    rm -r "$1"
}

# The archive has the package's files.
build_archive() {
    dpkg-deb -x shared/new.deb shared/archive
    [ ! -d shared/archive/lib ] || mv shared/archive/lib/systemd shared/archive/usr/lib
    sed -i s,/usr/bin/berth,/usr/local/bin/berth, shared/archive/usr/lib/systemd/system/*
    cp "$repository/tests/xtask/install.sh" shared/archive
}

configure() { printf '%s\n' "$@" | on a 'cat >> /etc/default/berth'; }

expect_no_container() { on a '! grep -sx postgres /proc/[0-9]*/comm'; }

install_the_released_package() {
    on a "$apt install /srv/old.deb; systemctl enable --now berth; berth load -i /srv/postgres.tar"
    on a "berth cluster init; $up"
}

change_a_setting() {
    configure BERTH_LISTEN_CLIENT=127.0.0.1:2379,127.0.0.1:5001
    undisturbed on a systemctl restart berth
    on a berth --endpoints http://127.0.0.1:5001 ls /
}

upgrade_the_package() {
    undisturbed on a "$apt install /srv/new.deb"
    expect_binary a /srv/berth
    cleanly_restarted on a berth -H cluster compose restart
}

reboot_a() {
    on a systemctl --no-block start reboot.target
    wait_until_off a
    boot a
}

reboot_the_host() { cleanly_restarted reboot_a; }

reinstall() {
    on a "$apt remove berth"
    expect_no_container
    on a "$apt install /srv/new.deb; systemctl enable --now berth"
}

remove_and_install_again() {
    # For `berth engine`, which stops the containers, this would name another directory.
    configure BERTH_DATA_DIR=/var/lib/berth
    cleanly_restarted reinstall
}

join_a_packaged_host() {
    create_host b
    on b "$apt install /srv/new.deb; systemctl enable --now berth"
    fails 'join there' on a berth machine create -d generic --generic-ip-address "${address[b]}" b
    on b "$(on a "$(advice 'berth cluster token')")"
    serving='a b'
}

remove_the_package_for_a_machine() {
    local create="berth machine create -d generic --generic-ip-address ${address[b]} b"
    on b berth leave
    fails 'Remove it, or join' on a "$create"
    on b "$apt remove berth"
    on a "$create"
    check
    on a berth machine rm -y b
    serving=a
}

purge_and_run_separate_units() {
    on a "$apt purge berth; [ ! -e /var/lib/berth ]"
    expect_no_container
    rows=0
    on a 'mkdir /var/lib/berth; mount -t tmpfs disk /var/lib/berth'
    on a "$apt install /srv/new.deb; systemctl enable --now berth-store berth-engine"
    on a "berth load -i /srv/postgres.tar; berth compose up -d"
}

secure_the_store_and_the_engine() {
    local as_root='berth --endpoints https://127.0.0.1:2379 --ca-file ca.pem -u root:secret'
    local tls=/root/shop docker="docker -H tcp://${address[a]}:2376 --tlsverify --tlscacert ca.pem"
    on a "berth cert server --hosts 127.0.0.1,${address[a]}; berth cert client"
    on a 'berth user add root:secret; berth user add engine:word; berth role add engine'
    for path in /services /_berth/leases; do on a "berth role grant engine --readwrite --path '$path*'"; done
    on a 'berth user grant engine --roles engine; berth auth enable; berth -u root:secret role remove guest'
    configure BERTH_{CERT_FILE,TLS_CERT}=$tls/server.pem BERTH_{KEY_FILE,TLS_KEY}=$tls/server-key.pem \
        BERTH_{STORE_CA_FILE,TLS_CACERT}=$tls/ca.pem BERTH_STORE=https://127.0.0.1:2379 \
        BERTH_STORE_USERNAME=engine:word BERTH_LISTEN=tcp://0.0.0.0:2376 BERTH_TLS_VERIFY=1
    undisturbed on a systemctl restart berth-store berth-engine
    eventually on a "$as_root rm -r /services"
    docker+=' --tlscert client.pem --tlskey client-key.pem'
    cleanly_restarted on a "$docker restart shop-db-1"
    eventually says :5432 on a "$as_root export"
}

purge_a_data_disk() {
    local bound=/var/lib/berth/engine/bound
    on a "useradd -g docker ci; mkdir $bound; mount --bind /root/shop $bound"
    fails "$bound is a mount point" on a "$apt purge berth"
    on a "umount $bound"
    fails 'uses /var/lib/berth' on a "exec 9< /var/lib/berth/store; $apt purge berth"
    on a "[ -f /var/lib/berth/store/member ]; $apt purge berth"
    same "$(on a ls -A /var/lib/berth)" ''
    rows=0
    on a "$apt install /srv/new.deb; systemctl enable --now berth-store berth-engine"
    on a "berth load -i /srv/postgres.tar; berth compose up -d; berth set /kept again"
}

# A cluster with services would be past the point of no return.
downgrade_and_upgrade_again() {
    on a "$apt --allow-downgrades install /srv/old.deb"
    on a 'cmp /srv/released /proc/$(systemctl show --value -p MainPID berth-engine)/exe'
    check
    undisturbed on a "$apt install /srv/new.deb"
}

move_the_directory_of_a_standalone_store() {
    on a 'systemctl stop berth-engine berth-store; cd /var/lib/berth; mv store/* .; rmdir store'
    fails 'move what is in it to /var/lib/berth/store' on a berth serve
    on a 'cd /var/lib/berth; files=$(ls -I engine); mkdir store; mv $files store'
    on a systemctl start berth-store berth-engine
    same "$(on a berth get /kept)" again
}

unite_the_units_for_a_cluster() {
    fails 'in one process' on a docker swarm init
    undisturbed on a "$(advice 'systemctl disable.*--now berth')"
    on a "berth compose down; docker swarm init; $up"
    same "$(on a berth get /kept)" again
}

replace_the_package_with_the_archive() {
    fails 'remove it first' on a sh /srv/archive/install.sh
    on a "$apt remove berth"
    says installed on a sh /srv/archive/install.sh
    on a "$(advice 'systemctl.*')"
}

upgrade_from_the_archive() {
    undisturbed on a sh /srv/archive/install.sh
    on a '[ -s /usr/local/share/zsh/site-functions/_berth ]'
    on a '[ /usr/local/bin/berth -ef /proc/$(systemctl show --value -p MainPID berth)/exe ]'
    cleanly_restarted on a berth -H cluster compose restart
}

# The package was removed, and the data is no longer its own.
purge_the_replaced_package() {
    undisturbed on a "$apt purge berth"
    cleanly_restarted on a 'systemctl is-enabled berth; berth -H cluster compose restart'
}

use_a_minimal_unit() {
    printf '[Service]\nType=notify\nExecStart=/usr/local/bin/berth serve\n[Install]\nWantedBy=multi-user.target\n' |
        on a 'cat > /etc/systemd/system/berth.service'
    undisturbed on a 'systemctl daemon-reload; systemctl restart berth; systemctl restart berth'
}

return_to_the_package() {
    says 'berth.service hides' on a "$apt install /srv/new.deb"
    grep -oP '\S+(?= hides)' <<< "$message" | on a xargs rm
    undisturbed on a 'systemctl reenable berth; systemctl restart berth'
    on a '[ /usr/bin/berth -ef /proc/$(systemctl show --value -p MainPID berth)/exe ]'
}

refuse_a_purge_under_a_running_server() {
    # `berth engine` rejects this file, and so cannot stop the containers.
    on a "echo 'snapshot-count = 5000' > /etc/berth.toml"
    configure BERTH_CONFIG=/etc/berth.toml
    undisturbed fails 'it has containers' on a "$apt purge berth"
    on a systemctl is-active berth
    # The package recognizes systemd by this directory.
    on a rm -r /run/systemd/system
    fails 'still runs' on a "$apt purge berth"
    on a dpkg -i /srv/new.deb
    fails 'still runs' on a "$apt purge berth"
    on a 'mkdir /run/systemd/system; systemctl stop berth; rmdir /run/systemd/system'
    fails 'it has containers' on a "$apt purge berth"
    on a 'mkdir /run/systemd/system; systemctl start berth'
}

mkdir old new
git -C "$repository" archive "$RELEASED_COMMIT:tests/xtask" debian | tar -xC old
cp -r "$repository/tests/xtask/debian" new
build_package old "$RELEASED" 1
build_package new "$PROGRAM" 2
build_archive
create_host a
perform install_the_released_package upgrade_the_package change_a_setting reboot_the_host remove_and_install_again \
    join_a_packaged_host remove_the_package_for_a_machine purge_and_run_separate_units \
    secure_the_store_and_the_engine purge_a_data_disk downgrade_and_upgrade_again \
    move_the_directory_of_a_standalone_store unite_the_units_for_a_cluster replace_the_package_with_the_archive \
    upgrade_from_the_archive purge_the_replaced_package use_a_minimal_unit return_to_the_package \
    refuse_a_purge_under_a_running_server
