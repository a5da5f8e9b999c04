# What Berth advises when it cannot add the host b, and when a task has an anonymous volume. The database is on a.
. "${BASH_SOURCE%/*}/systems.sh"
docker='docker -H unix:///run/berth/cluster.sock'

# create FLAG... NAME
create() { on a "berth machine create -d generic --generic-ip-address ${address[b]} $*"; }

# serve HOST FLAG...
serve() {
    on "$1" "install /srv/berth /usr/local/bin"
    on "$1" "systemd-run -u own -p Type=notify -p KillMode=process berth serve ${*:2}"
}

join() { on b "$(on a berth cluster token)"; }

# check_and_remove MACHINE
check_and_remove() {
    serving=b check
    on a "berth machine rm -y $1"
}

deploy() {
    serve a --memory-budget 1g
    on a "berth load -i /srv/postgres.tar; berth cluster init; $up"
}

raise_the_budget_of_a_joining_host() {
    for index in {0..9}; do printf 'A%d=%010000d\n' "$index" 0; done > a/home/shop/large
    on a "$docker service create -d --no-resolve-image --name large --replicas 28" \
        '--constraint node.hostname==none --env-file large postgres'
    serve b --memory-budget 128m
    fails 'and this host has 128 MiB' join
    on b systemctl stop own
    serve b --memory-budget "$(advice 'budget of \K\d+')m"
    join
    serving=b check
    on a "$docker service rm large"
}

# The host b is reinstalled without leaving, so its name stays taken.
accept_the_host_key_and_free_the_name() {
    kill -KILL "$(cat b/pid)"
    wait_until_off b
    rm -r b/lib/berth
    boot b
    on a 'echo StrictHostKeyChecking yes > ~/.ssh/config'
    fails 'add it to known_hosts' create b
    on a "echo ${address[b]} \$(cat /srv/key.pub) > ~/.ssh/known_hosts"
    fails 'has a host b already' create b
    eventually on a "$(advice 'berth hosts rm b')"
    create b
    check_and_remove b
}

log_in_as_root_and_choose_another_name() {
    on b 'useradd -m -d /opt/ops -p "*" ops; install -D -m 644 /srv/key.pub ~ops/.ssh/authorized_keys'
    on b 'echo 127.0.0.1 b other >> /etc/hosts'
    fails 'Log in as root' create --generic-ssh-user ops b
    fails 'choose another name' create "$(advice '--generic-ssh-user root')" a
    create --generic-ssh-user root other
    check_and_remove other
}

correct_the_port_and_keys_and_allow_sudo() {
    local login='--generic-ssh-user ops --generic-ssh-key key'
    on a "rm ~/.ssh/config; mv ~/.ssh/id_ed25519 key; ssh-keygen -q -t ed25519 -N '' -f former"
    on a "echo ${address[b]} \$(cat former.pub) > ~/.ssh/known_hosts"
    fails 'Check the address and --generic-ssh-port' create --generic-ssh-port 2222 b
    fails 'was reinstalled' create b
    on a "$(advice 'ssh-keygen -R') ${address[b]}"
    fails 'with --generic-ssh-key' create b
    fails 'NOPASSWD in /etc/sudoers' create "$login" b
    on b 'echo "ops ALL=(ALL) NOPASSWD: ALL" >> /etc/sudoers'
    create "$login" b
    check_and_remove b
}

# The label gives up the anonymous volume's file and ends the warning. The named volume keeps its rows.
declare_an_anonymous_volume_disposable() {
    local update="$docker service update -q --no-resolve-image"
    on a "$update --mount-add dst=/cache shop_db"
    check
    says 'anonymous volume at /cache' on a "$update --force shop_db"
    eventually on a "$docker exec -u 0 shop_db.1 busybox touch /cache/note"
    same "$(query a "select pg_ls_dir('/cache')")" note
    cleanly_restarted says shop_db on a "$update --force --label-add $(advice berth.stateless=true) shop_db"
    [[ $message != *'anonymous volume'* ]]
    same "$(query a "select count(*) from pg_ls_dir('/cache')")" 0
}

for host in a b; do create_host $host; done
perform deploy raise_the_budget_of_a_joining_host accept_the_host_key_and_free_the_name \
    log_in_as_root_and_choose_another_name correct_the_port_and_keys_and_allow_sudo \
    declare_an_anonymous_volume_disposable
