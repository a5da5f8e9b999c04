# The procedures of a single store: migrations from and to etcd, backups, lack of space, TLS and users.
. "${BASH_SOURCE%/*}/stores.sh"

start_etcd() {
    launch 2 etcd --data-dir 2 --enable-v2 --listen-peer-urls http://127.0.0.2:2380 \
        --{listen,advertise}-client-urls=http://127.0.0.2:2379
}

# copy_v2_keys FROM TO
copy_v2_keys() {
    at "$1" export --file v2.json
    eventually at "$2" import --keys v2.json
}

hash_of() { eventually v3 "$1" endpoint hashkv | cut -d , -f 2; }

migrate_by_a_snapshot() {
    ln -s "$PROGRAM" etcd
    fails 'from an etcd snapshot' ./etcd --data-dir 2
    v3 2 snapshot save etcd.db
    berth restore etcd.db --data-dir 1
    start 1
    same "$(hash_of 1)" "$(hash_of 2)"
    copy_v2_keys 2 1
    crash 2
}

move_back_to_etcd() {
    rm -r 2
    v3 1 snapshot save berth.db
    etcdctl snapshot restore berth.db --data-dir 2
    start_etcd
    copy_v2_keys 1 2
    stop 1
    rm -r 1
}

migrate_by_the_database_file() {
    at 2 export --file v2.json
    # etcd ends by raising the signal again.
    stop 2 || true
    fails --skip-hash-check berth restore 2/member/snap/db --data-dir 1
    berth restore 2/member/snap/db --data-dir 1 --skip-hash-check
    start 1
    eventually at 1 import --keys v2.json
}

migrate_while_etcd_runs() {
    start 1
    eventually at 1 ls /
    launch 3 env --default-signal berth import --etcd http://127.0.0.2:2379 --follow
    eventually grep following 3.log
    (pids=([2]=alone); check; check)
    rows=$((rows + 2))
    kill -INT "${pids[3]}"
    reap 3
    copy_v2_keys 2 1
    crash 2
}

export_and_import_both_keyspaces() {
    says 'with --v3' at 1 export --file v2.json
    at 1 export --v3 --file v3.json
    lose_all
    start 1
    eventually at 1 import --keys v2.json
    at 1 import --v3 v3.json
}

restore_a_backup_with_a_higher_revision() {
    local saved_rows=$rows
    at 1 backup backup
    check
    stop 1
    echo 'berth-member 1' > 1/member
    start 1
    expect_exit 1 'restore a backup'
    rm -r 1
    rows=$saved_rows
    says 'berth store' berth restore backup --data-dir 1 --bump-revision 1000000000 --mark-compacted
    launch 1 $(advice 'berth store.*')
    eventually fails compacted v3 1 get /ledger/1 --rev 1000
}

put_large() { v3 1 put "/old/$SRANDOM" < large; }
fill() { for _ in {1..500}; do put_large || return; done; }

free_a_full_store() {
    stop 1
    start 1 --quota-backend-bytes 4000000
    check
    printf '%1000000s' '' > large
    fails 'database space exceeded' fill
    says revision v3 1 del --prefix /old/ -w json
    v3 1 compact "$(advice '"revision":\K\d+')"
    eventually put_large
}

free_a_full_disk() {
    stop 1
    mkdir disk
    mount -t tmpfs -o size=300m disk disk
    mv 1 disk
    start 1 --data-dir disk/1
    check
    fails 'No space' cp /dev/zero disk/filler
    fails space fill
    rm disk/filler
    eventually v3 1 del --prefix /old/
    check
    crash 1
    mv disk/1 .
    start 1
}

require_client_certificates() {
    berth cert server --hosts 127.0.0.1,127.0.0.2
    berth cert client --name alice
    v3 1 user add alice:unused
    v3 1 user grant-role alice root
    stop 1
    tls='--cert-file server.pem --key-file server-key.pem --trusted-ca-file ca.pem --client-cert-auth'
    start 1 $tls
    scheme=https curl_flags=(--cacert ca.pem --cert alice.pem --key alice-key.pem)
    etcdctl_flags=("${curl_flags[@]}")
    eventually says /ledger as_alice ls /
    fails curl: curl -sS --cacert ca.pem https://127.0.0.1:2379/v2/keys
}

as_alice() { at 1 --ca-file ca.pem --cert-file alice.pem --key-file alice-key.pem "$@"; }

renew_the_certificate() {
    berth cert server --name renewed --hosts 127.0.0.1,127.0.0.2
    mv renewed.pem server.pem
    mv renewed-key.pem server-key.pem
    eventually says renewed v2 1 / -v
}

# Anonymous clients must lose their access with this command. Root then reads the rows.
expect_guest_until() {
    v2 1 /ledger/1
    "$@"
    fails 401 v2 1 /ledger/1
    curl_flags+=(--user root:secret) etcdctl_flags+=(--user root:secret)
}

enable_authentication() {
    echo secret | berth user add root
    expect_guest_until berth auth enable
    berth -u root:secret role remove guest
}

enable_authentication_with_etcdctl() {
    berth -u root:secret auth disable
    berth user remove root
    curl_flags=() etcdctl_flags=()
    v3 1 user add root:secret
    v3 1 auth enable
    expect_guest_until v3 1 --user root:secret role delete guest
}

serve_through_a_proxy_with_tls() {
    berth cert client --name proxy
    launch 2 berth proxy --endpoints https://127.0.0.1:2379 $tls \
        --store-ca-file ca.pem --store-cert-file proxy.pem --store-key-file proxy-key.pem
    eventually fails 401 v2 2 /ledger/1
    curl_flags+=(--user root:secret) etcdctl_flags+=(--user root:secret)
}

perform start_etcd migrate_by_a_snapshot move_back_to_etcd migrate_by_the_database_file move_back_to_etcd \
    migrate_while_etcd_runs export_and_import_both_keyspaces restore_a_backup_with_a_higher_revision free_a_full_store \
    free_a_full_disk enable_authentication enable_authentication_with_etcdctl require_client_certificates \
    renew_the_certificate serve_through_a_proxy_with_tls
