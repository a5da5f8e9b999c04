# The procedures of `berth machine`. The operator works on a, and c is also the laptop.
. "${BASH_SOURCE%/*}/systems.sh"

create() { on a "berth machine create -d generic --generic-ip-address ${address[$1]} --engine-label storage=ssd $1"; }

# expect_volume_on MACHINE
expect_volume_on() { on a "eval \$(berth machine env $1); docker volume ls -q | grep -x shop_data"; }

# restart_from HOST SETUP: replaces the database's task with a Docker client that SETUP configures.
restart_from() {
    cleanly_restarted on "$1" "$2; docker service update -q --no-resolve-image --force shop_db"
}

create_machines_of_the_released_version() {
    on a 'install /srv/released /usr/local/bin/berth; systemd-run -u berth -p Type=notify -p KillMode=process berth dev'
    on a "berth load -i /srv/postgres.tar; berth cluster init"
    create b
    on a "sed -i 's/constraints: ../constraints: [engine.labels.storage==ssd]/' compose.yaml; $up"
    create c
    expect_volume_on b
    serving='a b c'
}

upgrade_the_cluster() {
    undisturbed on a 'install /srv/berth /usr/local/bin; systemctl restart berth'
    eventually on a berth ls --quorum /
    undisturbed on a 'berth machine upgrade $(berth machine ls -q)'
    for host in a b c; do expect_binary $host /srv/berth; done
    says __raise-limits on b systemctl show -p ExecStartPre berth
}

open_the_cluster_port() {
    on b 'sed -i /listen-cluster/d /etc/berth/berth.toml; systemctl restart berth'
    eventually fails listen-cluster on a berth machine env --swarm b
    advice 'listen-cluster = "\S+"' | on b 'cat >> /etc/berth/berth.toml'
    undisturbed on a "$(advice 'berth machine upgrade b')"
    restart_from a 'eval $(berth machine env --swarm b)'
}

connect_a_laptop_over_tls() {
    on a 'eval $(berth machine env --swarm b); berth machine scp -qr $DOCKER_CERT_PATH c:shop/tls'
    on c "cd tls; docker context create prod --docker host=tcp://${address[b]}:3376,ca=ca.pem,cert=cert.pem,key=key.pem"
    restart_from c 'docker context use prod'
}

regenerate_the_certificates() {
    undisturbed on a berth machine regenerate-certs -f b
    eventually fails certificate on c docker ps
    restart_from a 'eval $(berth machine env --swarm b)'
}

connect_a_laptop_over_ssh() {
    on b 'rm /usr/local/bin/docker; ln -s "$(command -v berth)" /usr/local/bin/docker'
    on c "ssh-keyscan ${address[b]} > ~/.ssh/known_hosts"
    # Older clients reject a path in the URL.
    if (($(on c docker -v | grep -oP 'version \K\d+') >= 25)); then
        restart_from c "docker context update prod --docker host=ssh://root@${address[b]}/run/berth/cluster.sock"
        check
    else
        printf '\nskipped: an SSH context with a path, for which the docker client is too old\n'
    fi
    on c "rm ~/.ssh/id_ed25519; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519"
    echo "restrict,command=\"berth -H cluster system dial-stdio\" $(cat c/home/.ssh/id_ed25519.pub)" \
        >> b/home/.ssh/authorized_keys
    restart_from c "docker context update prod --docker host=ssh://root@${address[b]}"
}

restart_b() {
    on a berth machine restart b
    wait_until_off b
    boot b
}

reboot_a_machine() { cleanly_restarted restart_b; }

copy_a_bind_and_remove_the_machine() {
    on b 'echo bound > /opt/settings'
    on a "sed -i 's|\"data:/data\"|&, \"/opt/settings:/settings:ro\"|' compose.yaml; $up"
    fails shop_data on a berth machine rm -y b
    on a 'berth machine scp -q b:/opt/settings .; berth machine scp -q settings c:/opt'
    cleanly_restarted on a "$(advice 'berth drain --volumes b')"
    on a berth machine rm -y b
    same "$(query c "select pg_read_file('/settings')")" bound
    on a "sed -i 's|, \"/opt[^]]*||' compose.yaml; $up"
    serving='a c'
}

leave_another_cluster_and_repeat_the_creation() {
    on b berth cluster init
    fails 'a cluster already' create b
    on b "$(advice 'berth leave')"
    create b
    serving='a b c'
}

remove_by_force_and_create_again() {
    fails '-f removes c' on a berth machine rm -y c
    on a berth machine rm -f c
    eventually says 'berth join' on a 'berth why shop_db || true'
    on c berth leave --force
    create c
    expect_volume_on c
}

# Berth recognizes systemd by that directory.
start_a_machine_without_systemd() {
    on a berth machine rm -y b
    on b 'systemctl disable --now berth; rm -r /run/systemd/system'
    says 'after a reboot' create b
    on a 'berth drain --volumes c; berth machine rm -y c'
    serving='a b'
    check
    undisturbed on a berth machine upgrade b
    kill -KILL "$(cat b/pid)"
    wait_until_off b
    boot b
    on b "systemd-run $(advice 'berth \w+ --config \S+')"
}

move_to_a_local_machine() {
    on a "sed -i 's/engine.labels.storage==ssd//' compose.yaml; $up; berth drain --volumes b; berth machine rm -y b"
    serving=a
    on a 'berth machine create -d local m1; berth drain --volumes a; berth drain --undo a'
    expect_volume_on m1
}

kill_and_start_a_local_machine() {
    on a berth machine kill m1
    fails 'is stopped' on a berth machine ssh m1 true
    on a "$(advice 'berth machine start m1')"
}

stop_and_restart_a_local_machine() {
    cleanly_restarted on a 'berth machine stop m1; berth machine start m1'
    check
    cleanly_restarted on a berth machine restart m1
}

drain_and_remove_a_local_machine() {
    cleanly_restarted on a 'berth drain --volumes m1; berth machine rm -y m1; [ ! -e /var/lib/berth-machines/m1 ]'
}

for host in a b c; do create_host $host; done
perform create_machines_of_the_released_version upgrade_the_cluster open_the_cluster_port connect_a_laptop_over_tls \
    regenerate_the_certificates connect_a_laptop_over_ssh reboot_a_machine copy_a_bind_and_remove_the_machine \
    leave_another_cluster_and_repeat_the_creation remove_by_force_and_create_again start_a_machine_without_systemd \
    move_to_a_local_machine kill_and_start_a_local_machine stop_and_restart_a_local_machine \
    drain_and_remove_a_local_machine
