# Imports from an etcd that has TLS and compacts, and then the end of the v2 API. Only v3 keys are the rows.
. "${BASH_SOURCE%/*}/stores.sh"
import='berth --endpoints http://127.0.0.1:2379 import --etcd https://127.0.0.2:2379'
import_tls='--etcd-cacert ca.pem --etcd-cert alice.pem --etcd-key alice-key.pem'

in_etcd() { scheme=https v3 2 --cacert ca.pem --cert alice.pem --key alice-key.pem "$@"; }

check() {
    same "$(eventually $client get --prefix /ledger/ --print-value-only | sort -n)" "$(seq $rows)"
    rows=$((rows + 1))
    eventually $client put /ledger/$rows $rows
}

start_etcd() {
    launch 2 etcd --data-dir 2 --listen-peer-urls http://127.0.0.2:2380 \
        --{listen,advertise}-client-urls=https://127.0.0.2:2379 \
        --cert-file server.pem --key-file server-key.pem --trusted-ca-file ca.pem --client-cert-auth
}

start_both_stores() {
    # The gateway of etcd also presents this certificate as a client.
    berth cert peer --name server --hosts 127.0.0.1,127.0.0.2
    berth cert client --name alice
    start_etcd
    start 1
    eventually at 1 ls /
    client=in_etcd
}

import_over_tls() {
    in_etcd put /ledger/deleted 0
    fails certificate $import
    launch 3 $import $import_tls --follow
    eventually grep following 3.log
    same "$(v3 1 get --prefix /ledger/ --print-value-only | sort -n)" "$(seq 0 $rows)"
    # The restart ends the watch, so that the paused import misses the next changes.
    kill -STOP "${pids[3]}"
    crash 2
    start_etcd
    eventually in_etcd del /ledger/deleted
}

repeat_the_import_after_a_compaction() {
    says revision in_etcd get /ledger/1 -w json
    in_etcd compact "$(advice '"revision":\K\d+')"
    kill -CONT "${pids[3]}"
    expect_exit 3 'etcd has compacted them'
    stop 1
    rm -r 1
    start 1
    eventually at 1 ls /
    $import $import_tls
    crash 2
    client='v3 1'
}

upgrade_a_proxy_and_disable_v2() {
    launch 4 "$RELEASED" proxy --endpoints http://127.0.0.1:2379
    client='v3 4'
    check
    stop 4
    launch 4 berth proxy --endpoints http://127.0.0.1:2379
    check
    stop 1
    ln -s "$PROGRAM" etcd
    launch 1 ./etcd --name m1 --data-dir 1 --enable-v2=false --{listen,advertise}-client-urls=http://127.0.0.1:2379
    eventually fails 404 v2 1 /
}

perform start_both_stores import_over_tls repeat_the_import_after_a_compaction upgrade_a_proxy_and_disable_v2
