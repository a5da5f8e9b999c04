//! Leaders that are killed, stopped and sent away, under load.

use std::time::{Duration, Instant};

use berth_harness::{Cluster, Scratch, rounds, until};

use crate::workload::under_load;
use crate::{QUICK, berth};

/// How often the leader is killed, and with `BERTH_TEST_FULL`.
const KILLS: usize = 2;
const KILLS_IN_FULL: usize = 10;

/// How often a write comes just after the leader is lost, and with `BERTH_TEST_FULL`.
const LOST: usize = 2;
const LOST_IN_FULL: usize = 8;

/// How often the leader is stopped and goes on, and with `BERTH_TEST_FULL`.
const STOPS: usize = 1;
const STOPS_IN_FULL: usize = 3;

/// The longest time without a write while members restart in order: the leadership is handed on, which an idle machine
/// does in less than a second.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// The longest time without a write after a kill: two of the longest election time-outs of one second, on an
/// idle machine.
const LONGEST_GAP: Duration = Duration::from_secs(15);

fn another_leader(cluster: &Cluster, than: usize) -> usize {
    until("another leader", Duration::from_secs(30), || {
        cluster.leader_now().filter(|leader| *leader != than)
    })
}

fn pass(time: Duration) {
    let end = Instant::now() + time;
    until("a moment", time * 2, || (Instant::now() >= end).then_some(()));
}

#[test]
fn killed_leaders_lose_no_acknowledged_write() {
    let kills = rounds(KILLS, KILLS_IN_FULL);
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &["--snapshot-count", "1000"]);
    cluster.wait_all();
    let clients = cluster.clients();
    let mut moments = Vec::new();
    let report = under_load(&clients, || {
        for round in 0..kills {
            let leader = cluster.leader();
            pass(Duration::from_millis(200 + 37 * round as u64));
            moments.push(Instant::now());
            cluster.kill(leader);
            another_leader(&cluster, leader);
            cluster.restart(leader);
            cluster.wait_healthy(leader);
        }
    });
    report.check(&cluster);
    let mut gaps = report.gaps(&moments);
    gaps.sort_unstable();
    println!(
        "{} writes acknowledged, {} quorum reads; times without a write after {kills} kills: {gaps:?}",
        report.acknowledged.len(),
        report.reads
    );
    assert!(gaps.iter().all(|gap| *gap < LONGEST_GAP), "{gaps:?}");
}

/// Whether a member still has connections to another one, by its metrics.
fn reaches(cluster: &Cluster, at: usize, id: &str) -> bool {
    let page = cluster.ask(at, "GET", "/metrics", "").unwrap().text();
    let mut links = page
        .lines()
        .filter(|line| line.starts_with("etcd_network_active_peers"));
    links.any(|line| line.contains(id) && line.ends_with(" 1"))
}

#[test]
fn writes_that_cannot_leave_for_a_lost_leader_are_made_by_the_next_one() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &QUICK);
    cluster.wait_all();
    for round in 0..rounds(LOST, LOST_IN_FULL) {
        let leader = cluster.leader();
        let follower = (leader + 1) % 3;
        let id = cluster.id(follower, leader);
        cluster.kill(leader);
        until("a lost connection", Duration::from_secs(10), || {
            (!reaches(&cluster, follower, &id)).then_some(())
        });
        // The follower may not have looked yet, and still forward to the leader that is gone.
        let answer = cluster.ask(follower, "PUT", &format!("/v2/keys/lost/{round}"), "value=1");
        assert_eq!(answer.unwrap().status, 201);
        cluster.restart(leader);
        cluster.wait_all();
    }
}

#[test]
fn a_stopped_leader_is_replaced_and_follows_when_it_goes_on() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &QUICK);
    cluster.wait_all();
    let clients = cluster.clients();
    let report = under_load(&clients, || {
        for _ in 0..rounds(STOPS, STOPS_IN_FULL) {
            // Writes that were on their way to the last leader have been given up by now, and others were made.
            pass(crate::workload::PATIENCE + Duration::from_millis(500));
            let leader = cluster.leader();
            cluster.pause(leader);
            let next = until("another leader", Duration::from_secs(20), || {
                (0..3).filter(|at| *at != leader).find(|at| {
                    cluster
                        .stats(*at)
                        .is_some_and(|stats| stats["state"] == "StateLeader")
                })
            });
            pass(Duration::from_millis(300));
            cluster.resume(leader);
            cluster.wait_healthy(leader);
            assert_ne!(next, leader);
        }
    });
    report.check(&cluster);
}

#[test]
fn members_restart_one_after_the_other_and_writes_hardly_stop() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &QUICK);
    cluster.wait_all();
    let clients = cluster.clients();
    let mut moments = Vec::new();
    let report = under_load(&clients, || {
        // The leader first and last, so that it hands over.
        for at in [cluster.leader(), 0, 1, 2] {
            moments.push(Instant::now());
            cluster.stop(at);
            cluster.restart(at);
            cluster.wait_healthy(at);
        }
    });
    report.check(&cluster);
    let gaps = report.gaps(&moments);
    println!(
        "{} writes acknowledged; times without one while members restarted: {gaps:?}",
        report.acknowledged.len()
    );
    assert!(gaps.iter().all(|gap| *gap < LONGEST_PAUSE), "{gaps:?}");
}
