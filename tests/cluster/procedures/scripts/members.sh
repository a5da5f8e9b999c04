# The procedures of a store with several members.
. "${BASH_SOURCE%/*}/stores.sh"
three=m1=http://127.0.0.1:2380,m2=http://127.0.0.2:2380,m3=http://127.0.0.3:2380

id_of() { at 1 member list | grep -oP "^\w+(?=.*name=m$1 )"; }

remove() { eventually at 1 member remove "$(id_of "$1")"; }

# Adds a member, and starts it with the printed command and an empty data directory.
add() {
    rm -rf "$1"
    eventually says Next at 1 member add "m$1" "http://127.0.0.$1:2380"
    launch "$1" $(advice '^berth store.*')
    expect_voter "$1"
}

is_voter() { v3 1 member list | grep -E "started, m$1, .*false$"; }
expect_voter() { eventually is_voter "$1"; }

form_a_cluster_by_discovery() {
    start 9
    eventually v2 9 /new/_config/size -X PUT -d value=3
    for n in 1 2 3; do start $n --discovery http://127.0.0.9:2379/v2/keys/new; done
    # The first member lists the others as soon as they have registered, but they still need to read the directory.
    for n in 1 2 3; do expect_voter $n; eventually at $n ls --quorum /; done
    stop 9
}

form_a_cluster_of_the_released_version() {
    lose_all
    rows=0
    for n in 1 2 3; do launch $n "$RELEASED" store --initial-cluster $three; done
}

upgrade_each_member() { for n in 1 2 3; do stop $n; check; start $n; check; done; }

grow_to_five_and_lose_two() {
    for n in 4 5; do add $n; done
    check
    crash 2 5
}

replace_a_dead_member() {
    for n in 2 5; do remove $n; done
    add 2
}

transfer_leadership() {
    eventually at 1 member move-leader "$(id_of 4)"
    eventually says 'true, false' v3 4 endpoint status
}

remove_a_member_and_add_it_again() {
    remove 4
    expect_exit 4 removed
    check
    start 4
    expect_exit 4 'add it again and start it with an empty data directory'
    add 4
}

move_a_member() {
    stop 4
    eventually at 1 member update "$(id_of 4)" http://127.0.0.6:2380
    mv 4 6
    start 6 --name m4
    check
    remove 4
    expect_exit 6 removed
}

replace_a_damaged_directory() {
    stop 3
    echo 'berth-member 1' > 3/member
    start 3
    expect_exit 3 'remove this member and add it again'
    remove 3
    add 3
}

replace_a_lost_directory() {
    local join="--initial-cluster-state existing --initial-cluster $three"
    crash 3
    rm -r 3
    start 3 $join
    expect_exit 3 'remove it and add it again'
    remove 3
    check
    start 3 $join
    expect_exit 3 'add it first'
    eventually $(advice 'berth member add [^`]+')
    start 3 $join
    expect_voter 3
}

# Restores only m3, while the others take more rows.
restore_one_member() {
    rm -f backup
    at 1 backup backup
    saved_rows=$rows
    check
    stop 3
    rm -r 3
    berth restore backup --data-dir 3 --name m3
    start 3
    eventually fails 'another cluster' at 1 cluster-health
    eventually test -e 3/claimed
    stop 3
    eventually $(advice 'berth member remove \w+')
}

rejoin_a_member_that_was_restored_alone() {
    restore_one_member
    add 3
}

keep_a_restored_member_as_a_separate_cluster() {
    restore_one_member
    check
    rm 3/claimed
    start 3
    (pids=([3]=alone) rows=$saved_rows; check)
    stop 3
    add 3
}

serve_through_a_proxy() {
    launch 7 berth proxy --endpoints http://127.0.0.2:2379,http://127.0.0.3:2379
    check
    crash 2
    check
    start 2
    stop 7
}

recover_from_quorum_loss() {
    stop 1
    start 1 --force-new-cluster
    expect_exit 1 'start it without the flag'
    start 1
    check
    force_a_new_cluster
}

force_a_new_cluster() {
    # The survivor may otherwise lack the latest row.
    eventually at 1 ls --quorum /
    crash 2 3
    stop 1
    cp -aT 1 copy
    start 1 --force-new-cluster
    if [ -e copy/forced ]; then
        expect_exit 1 'To force it again'
        rm "$(advice '\S+/forced')"
        start 1 --force-new-cluster
    fi
    check
    stop 1
    start 1
    for n in 2 3; do add $n; done
}

force_it_a_second_time() { force_a_new_cluster; }

# restore_all FILE TOKEN
restore_all() {
    lose_all
    for n in 1 2 3; do
        says 'berth store' berth restore "$1" --data-dir $n --name m$n \
            --initial-cluster $three --initial-cluster-token "$2"
        launch $n $(advice 'berth store.*')
    done
}

restore_a_stale_backup_twice() {
    local saved_rows=$rows
    eventually at 1 ls --quorum /
    crash 2 3
    fails 'no quorum' at 1 backup stale
    $(advice 'berth backup --stale') stale
    restore_all stale first
    check
    rows=$saved_rows
    restore_all stale second
}

restore_an_etcd_snapshot_on_each_member() {
    eventually at 1 ls --quorum /
    v3 1 snapshot save etcd.db
    at 1 export --file v2.json
    restore_all etcd.db third
    eventually at 1 import --keys v2.json
}

form_a_cluster_with_peer_certificates() {
    at 1 backup plain
    lose_all
    for n in 1 2 3; do
        berth cert peer --name m$n --hosts 127.0.0.$n,127.0.0.1
        berth restore plain --data-dir $n --name m$n --initial-cluster "${three//http/https}"
        start $n --peer-cert-file m$n.pem --peer-key-file m$n-key.pem \
            --peer-trusted-ca-file ca.pem --peer-client-cert-auth
    done
}

perform form_a_cluster_by_discovery form_a_cluster_of_the_released_version upgrade_each_member \
    grow_to_five_and_lose_two replace_a_dead_member transfer_leadership remove_a_member_and_add_it_again move_a_member \
    replace_a_damaged_directory replace_a_lost_directory rejoin_a_member_that_was_restored_alone \
    keep_a_restored_member_as_a_separate_cluster serve_through_a_proxy recover_from_quorum_loss force_it_a_second_time \
    restore_a_stale_backup_twice restore_an_etcd_snapshot_on_each_member form_a_cluster_with_peer_certificates
