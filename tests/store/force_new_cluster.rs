//! `--force-new-cluster` turns a surviving member into a new single-member cluster, but only if quorum is lost.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Cluster, Scratch, request, until};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);
const KEY_COUNT: usize = 120;
const FORCE_NEW_CLUSTER_FLAG: &str = "--force-new-cluster";

fn put_key(at: SocketAddr, key: &str, value: &str) -> Option<u64> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let body = format!("value={value}");
    let response = request(at, "PUT", &format!("/v2/keys{key}"), &form, body.as_bytes()).ok()?;
    (response.status < 300).then(|| response.json()["node"]["modifiedIndex"].as_u64().unwrap())
}

fn get_value(at: SocketAddr, key: &str) -> Option<String> {
    let response = request(at, "GET", &format!("/v2/keys{key}"), &[], b"").ok()?;
    Some(response.json()["node"]["value"].as_str()?.to_owned())
}

fn cluster_id(at: SocketAddr) -> String {
    let response = request(at, "GET", "/v2/keys/", &[], b"").unwrap();
    response.header("x-etcd-cluster-id").unwrap().to_owned()
}

fn member_names(at: SocketAddr) -> Vec<String> {
    let listed = request(at, "GET", "/v2/members", &[], b"").unwrap().json();
    let members = listed["members"].as_array().unwrap().iter();
    members
        .map(|member| member["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Writes keys through all members, waits until the survivor has the last one, and returns its index.
fn populate_keys(cluster: &Cluster, survivor: usize) -> u64 {
    let mut last = 0;
    for number in 0..KEY_COUNT {
        let at = cluster.client(number % 3);
        last = put_key(at, &format!("/k{number}"), &number.to_string()).expect("a write");
    }
    until("the last write at the survivor", TIMEOUT, || {
        get_value(cluster.client(survivor), &format!("/k{}", KEY_COUNT - 1))
    });
    last
}

#[test]
fn survivor_keeps_all_acknowledged_writes() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let last = populate_keys(&cluster, 2);
    let before = cluster_id(cluster.client(2));
    let list = cluster.initial_cluster(2, 2);

    // `--force-new-cluster` is rejected while the other members are still reachable.
    cluster.stop(2);
    cluster.start_joining(2, &list, &[FORCE_NEW_CLUSTER_FLAG]);
    let (code, log) = cluster.wait_exit(2);
    assert!(code == 1 && log.contains("the cluster is not lost"), "{log}");
    cluster.start_joining(2, &list, &[]);
    cluster.wait_healthy(2);
    assert_eq!(cluster_id(cluster.client(2)), before);

    for at in 0..3 {
        cluster.kill(at);
    }
    cluster.start_joining(2, &list, &[FORCE_NEW_CLUSTER_FLAG]);
    cluster.wait_healthy(2);
    let alone = cluster.client(2);
    for number in 0..KEY_COUNT {
        assert_eq!(get_value(alone, &format!("/k{number}")), Some(number.to_string()));
    }
    assert!(put_key(alone, "/new", "1").expect("a write") > last);
    assert_eq!(member_names(alone), ["m2"]);
    let after = cluster_id(alone);
    assert_ne!(after, before);

    // The two old members regain quorum in the old cluster and do not affect the new one.
    cluster.restart(0);
    cluster.restart(1);
    until("a write to the old cluster", TIMEOUT, || {
        put_key(cluster.client(0), "/old", "1")
    });
    assert!(put_key(alone, "/new", "2").is_some());
    assert_eq!((get_value(alone, "/old"), member_names(alone).len()), (None, 1));
    assert_eq!(
        (get_value(cluster.client(1), "/new"), cluster_id(cluster.client(1))),
        (None, before)
    );
    cluster.kill(0);
    cluster.kill(1);
    cluster.mark_removed(0);
    cluster.mark_removed(1);

    // The new cluster can grow normally, and accidentally leaving the flag set does not evict new members.
    let added = cluster.join(&scratch, 2);
    cluster.wait_voter(added);
    assert_eq!(get_value(cluster.client(added), "/new").as_deref(), Some("2"));
    cluster.stop(2);
    cluster.restart(2);
    let (code, log) = cluster.wait_exit(2);
    assert!(code == 1 && log.contains("this was done already"), "{log}");
    cluster.start_joining(2, &list, &[]);
    cluster.wait_healthy(2);
    assert_eq!((member_names(alone).len(), cluster_id(alone)), (2, after));
}

#[test]
fn force_new_cluster_is_a_no_op_for_single_member_cluster() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 1, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    put_key(cluster.client(0), "/k", "v").expect("a write");
    let before = cluster_id(cluster.client(0));
    let list = cluster.initial_cluster(0, 0);
    cluster.stop(0);
    for _ in 0..2 {
        cluster.start_joining(0, &list, &[FORCE_NEW_CLUSTER_FLAG]);
        cluster.wait_healthy(0);
        assert_eq!(get_value(cluster.client(0), "/k").as_deref(), Some("v"));
        assert_eq!(cluster_id(cluster.client(0)), before);
        cluster.stop(0);
    }
}

#[test]
fn force_new_cluster_is_rejected_for_empty_data_directory() {
    let scratch = Scratch::new();
    let data = scratch.join("nothing");
    let data = data.to_str().unwrap();
    let refused = berth().run(&[
        "store",
        "--data-dir",
        data,
        "--listen-client",
        "127.0.0.1:0",
        FORCE_NEW_CLUSTER_FLAG,
    ]);
    assert_eq!(refused.code, 1, "{}", refused.stderr);
    assert!(
        refused.stderr.contains("holds no member of a cluster"),
        "{}",
        refused.stderr
    );
    assert!(!scratch.join("nothing").exists());
}
