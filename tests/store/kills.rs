//! Kills, pauses and gracefully restarts leaders under load.

use std::time::{Duration, Instant};

use berth_harness::{Cluster, Scratch, short_or_full, until};

use crate::workload::{put_key, run_under_load, run_with_writers};
use crate::{FAST_ELECTION_FLAGS, berth};

/// Number of leader kills in a normal run, and in a run with `BERTH_TEST_FULL`.
const LEADER_KILL_COUNT: usize = 2;
const FULL_RUN_LEADER_KILL_COUNT: usize = 10;

/// Number of writes sent right after a leader loss in a normal run, and in a run with `BERTH_TEST_FULL`.
const FAILOVER_WRITE_COUNT: usize = 2;
const FULL_RUN_FAILOVER_WRITE_COUNT: usize = 8;

/// Number of times the leader is paused and resumed in a normal run, and in a run with `BERTH_TEST_FULL`.
const LEADER_PAUSE_COUNT: usize = 1;
const FULL_RUN_LEADER_PAUSE_COUNT: usize = 3;

fn wait_for_new_leader(cluster: &Cluster, old_leader: usize) -> usize {
    until("another leader", Duration::from_secs(30), || {
        cluster.current_leader().filter(|leader| *leader != old_leader)
    })
}

fn wait_for_write(cluster: &Cluster, at: usize) {
    until("an acknowledged write", Duration::from_secs(30), || {
        put_key(cluster.client(at), "/probe", "1")
    });
}

fn sleep_for(time: Duration) {
    let end = Instant::now() + time;
    until("a moment", time * 2, || (Instant::now() >= end).then_some(()));
}

#[test]
fn killed_leaders_lose_no_acknowledged_write() {
    let kills = short_or_full(LEADER_KILL_COUNT, FULL_RUN_LEADER_KILL_COUNT);
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &["--snapshot-count", "1000"]);
    cluster.wait_all_healthy();
    let clients = cluster.clients();
    let mut timestamps = Vec::new();
    // A member's group commit needs twelve concurrent writers.
    let report = run_with_writers(short_or_full(4, 64), &clients, || {
        for round in 0..kills {
            let leader = cluster.leader();
            sleep_for(Duration::from_millis(200 + 37 * round as u64));
            timestamps.push(Instant::now());
            cluster.kill(leader);
            let new_leader = wait_for_new_leader(&cluster, leader);
            wait_for_write(&cluster, new_leader);
            cluster.restart(leader);
            cluster.wait_healthy(leader);
        }
    });
    report.assert_no_lost_writes(&cluster);
    let mut gaps = report.longest_write_outages(&timestamps);
    gaps.sort_unstable();
    println!(
        "{} writes acknowledged, {} quorum reads; times without a write after {kills} kills: {gaps:?}",
        report.acknowledged.len(),
        report.reads
    );
}

/// Whether a member is still connected to a peer, according to its metrics.
fn is_connected(cluster: &Cluster, at: usize, id: &str) -> bool {
    let page = cluster.request(at, "GET", "/metrics", "").unwrap().text();
    let mut links = page
        .lines()
        .filter(|line| line.starts_with("etcd_network_active_peers"));
    links.any(|line| line.contains(id) && line.ends_with(" 1"))
}

#[test]
fn writes_not_forwarded_to_dead_leader_go_to_new_leader() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    for round in 0..short_or_full(FAILOVER_WRITE_COUNT, FULL_RUN_FAILOVER_WRITE_COUNT) {
        let leader = cluster.leader();
        let follower = (leader + 1) % 3;
        let id = cluster.member_id(follower, leader);
        cluster.kill(leader);
        until("a lost connection", Duration::from_secs(10), || {
            (!is_connected(&cluster, follower, &id)).then_some(())
        });
        // The write must succeed even if the follower still considers the dead member its leader.
        let response = cluster.request(follower, "PUT", &format!("/v2/keys/lost/{round}"), "value=1");
        assert_eq!(response.unwrap().status, 201);
        cluster.restart(leader);
        cluster.wait_all_healthy();
    }
}

#[test]
fn paused_leader_is_replaced_and_becomes_follower_on_resume() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let clients = cluster.clients();
    let report = run_under_load(&clients, || {
        for _ in 0..short_or_full(LEADER_PAUSE_COUNT, FULL_RUN_LEADER_PAUSE_COUNT) {
            // Wait until writes in flight to the previous leader have timed out and new ones have succeeded.
            sleep_for(crate::workload::REQUEST_TIMEOUT + Duration::from_millis(500));
            let leader = cluster.leader();
            cluster.pause(leader);
            let next = until("another leader", Duration::from_secs(20), || {
                (0..3)
                    .filter(|at| *at != leader)
                    .find(|at| cluster.stats(*at).is_some_and(|stats| stats["state"] == "StateLeader"))
            });
            sleep_for(Duration::from_millis(300));
            cluster.resume(leader);
            cluster.wait_healthy(leader);
            assert_ne!(next, leader);
        }
    });
    report.assert_no_lost_writes(&cluster);
}

#[test]
fn writes_continue_during_a_rolling_restart() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let clients = cluster.clients();
    let mut timestamps = Vec::new();
    let report = run_under_load(&clients, || {
        // Restart the leader first, then every member, to force leadership transfers.
        for at in [cluster.leader(), 0, 1, 2] {
            timestamps.push(Instant::now());
            cluster.stop(at);
            wait_for_write(&cluster, (at + 1) % 3);
            cluster.restart(at);
            cluster.wait_healthy(at);
        }
    });
    report.assert_no_lost_writes(&cluster);
    let gaps = report.longest_write_outages(&timestamps);
    println!(
        "{} writes acknowledged; times without one while members restarted: {gaps:?}",
        report.acknowledged.len()
    );
}
