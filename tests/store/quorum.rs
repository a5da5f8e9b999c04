//! Quorum loss with one of three members left: reads work, writes time out with an unknown outcome, and the
//! cluster recovers when the others return.

use std::time::{Duration, Instant};

use berth_harness::{Cluster, Scratch, until};

use crate::workload::put_key;
use crate::{FAST_ELECTION_FLAGS, berth};

#[test]
fn without_quorum_reads_work_and_writes_time_out() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    put_key(cluster.client(leader), "/k", "1").unwrap();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for other in others {
        cluster.kill(other);
    }
    let read = cluster.request(leader, "GET", "/v2/keys/k", "").unwrap();
    assert_eq!(read.json()["node"]["value"], "1");
    for (method, target, body) in [("PUT", "/v2/keys/k", "value=2"), ("GET", "/v2/keys/k?quorum=true", "")] {
        let response = cluster.request(leader, method, target, body).unwrap();
        assert_eq!(
            (response.status, response.json()["errorCode"].as_u64()),
            (500, Some(300)),
            "{}",
            response.text()
        );
    }
    until("no leader", Duration::from_secs(10), || {
        let response = cluster.request(leader, "GET", "/v2/members/leader", "").ok()?;
        (response.status == 503).then_some(())
    });
    assert_eq!(cluster.request(leader, "GET", "/health", "").unwrap().status, 503);
    cluster.restart(others[0]);
    cluster.wait_healthy(leader);
    cluster.wait_healthy(others[0]);
    // The timed-out write may or may not have been applied; the next write must succeed.
    put_key(cluster.client(others[0]), "/k", "3").unwrap();
    let read = cluster.request(leader, "GET", "/v2/keys/k?quorum=true", "").unwrap();
    assert_eq!(read.json()["node"]["value"], "3");
    cluster.restart(others[1]);
    cluster.wait_all_healthy();
}

/// Runs alone, because a tick cannot be made longer than 100 ms.
#[test]
fn peer_messages_are_handled_without_waiting_for_a_tick() {
    let scratch = Scratch::new();
    // Use a long heartbeat interval, so that requests become measurably slow if peer messages wait for the
    // next Raft tick.
    let slow = ["--heartbeat-interval", "400", "--election-timeout", "4000"];
    let cluster = Cluster::start(&berth(), &scratch, 3, &slow);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    put_key(cluster.client(leader), "/k", "1").unwrap();
    let started = Instant::now();
    for _ in 0..200 {
        for follower in (0..3).filter(|at| *at != leader) {
            let response = cluster.request(follower, "GET", "/v2/keys/k?quorum=true", "").unwrap();
            assert_eq!(response.status, 200, "{}", response.text());
        }
    }
    println!("400 quorum reads through followers took {:?}", started.elapsed());
    // The requests above would take 20 s if one peer message in four were delayed until the next Raft tick.
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
}
