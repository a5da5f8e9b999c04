//! A leader whose process exits is replaced without waiting for the election timeout; a live leader keeps its
//! leadership.

use std::time::{Duration, Instant};

use berth_harness::{Cluster, Scratch, request_within, short_or_full, until};

use crate::berth;

/// An election timeout longer than any test waits, so a failover that relies on missed heartbeats fails the test.
const LONG_ELECTION_FLAGS: [&str; 4] = ["--heartbeat-interval", "100", "--election-timeout", "30000"];
/// Maximum write outage after a kill: well below the election timeout, well above the failover time on a busy machine.
const MAX_WRITE_GAP: Duration = Duration::from_secs(15);
/// Number of leader kills in a normal run, and in a run with `BERTH_TEST_FULL`.
const LEADER_KILL_COUNT: usize = 2;
const FULL_RUN_LEADER_KILL_COUNT: usize = 20;
/// A write in flight to a dying leader gets no response. After this timeout it is retried on another member.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Starts three members without waiting for an election timeout: a single member leads immediately, and the
/// others join it.
fn start_three_members(scratch: &Scratch) -> Cluster {
    let mut cluster = Cluster::start(&berth(), scratch, 1, &LONG_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    for _ in 0..2 {
        let at = cluster.join(scratch, 0);
        cluster.wait_voter(at);
    }
    cluster.wait_all_healthy();
    cluster
}

fn write_succeeds(cluster: &Cluster, at: usize) -> bool {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let address = cluster.client(at);
    request_within(address, "PUT", "/v2/keys/gone", &form, b"value=1", REQUEST_TIMEOUT)
        .is_ok_and(|response| response.status < 300)
}

#[test]
fn killed_leader_is_replaced_well_before_election_timeout() {
    let scratch = Scratch::new();
    let mut cluster = start_three_members(&scratch);
    let mut gaps = Vec::new();
    for _ in 0..short_or_full(LEADER_KILL_COUNT, FULL_RUN_LEADER_KILL_COUNT) {
        let leader = cluster.leader();
        cluster.kill(leader);
        let killed = Instant::now();
        let mut others = (0..3).filter(|at| *at != leader).cycle();
        until("a write after a kill", MAX_WRITE_GAP, || {
            write_succeeds(&cluster, others.next()?).then_some(())
        });
        gaps.push(killed.elapsed());
        cluster.restart(leader);
        cluster.wait_healthy(leader);
    }
    println!("times without a write after a kill: {gaps:?}");
}

#[test]
fn leader_keeps_leadership_when_followers_exit() {
    let scratch = Scratch::new();
    let mut cluster = start_three_members(&scratch);
    let leader = cluster.leader();
    let term = |cluster: &Cluster| {
        let response = cluster.request(leader, "GET", "/v2/keys/", "").unwrap();
        response.header("x-raft-term").map(str::to_owned)
    };
    let before = term(&cluster);
    assert!(before.is_some());
    for at in (0..3).filter(|at| *at != leader) {
        cluster.kill(at);
        until("a write by two of three", MAX_WRITE_GAP, || {
            write_succeeds(&cluster, leader).then_some(())
        });
        cluster.restart(at);
        cluster.wait_healthy(at);
        cluster.stop(at);
        cluster.restart(at);
        cluster.wait_healthy(at);
    }
    assert_eq!((cluster.leader(), term(&cluster)), (leader, before));
}
