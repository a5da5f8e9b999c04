//! Tests symmetric and one-way network partitions. Hosts are network namespaces.

use std::time::Duration;

use berth_harness::{Cluster, Lan, Scratch, need_root, short_or_full, until};

use crate::nemesis::{env_or, sleep_ms};
use crate::recorder::{assert_history_consistent, record_history};
use crate::workload::run_under_load;
use crate::{FAST_ELECTION_FLAGS, berth};

#[test]
fn partitioned_leader_is_replaced_without_losing_writes() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &FAST_ELECTION_FLAGS);
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let clients = cluster.clients();
        let report = run_under_load(&clients, || {
            // Isolate the leader completely.
            let leader = cluster.leader();
            lan.isolate(host_of(leader));
            wait_until_replaced(&cluster, leader);
            lan.heal();
            cluster.wait_all_healthy();
            // One-way partition: the leader can send but not receive.
            let leader = cluster.leader();
            for other in (0..3).filter(|other| *other != leader) {
                lan.cut_link(host_of(other), host_of(leader));
            }
            wait_until_replaced(&cluster, leader);
            lan.heal();
            cluster.wait_all_healthy();
            // Partial partition: two members cannot reach each other, but both reach the third.
            let leader = cluster.leader();
            lan.cut_link(host_of(leader), host_of((leader + 1) % 3));
            lan.cut_link(host_of((leader + 1) % 3), host_of(leader));
            until("a write", Duration::from_secs(20), || {
                let third = cluster.client((leader + 2) % 3);
                crate::workload::put_key(third, "/third", "x")
            });
            lan.heal();
            cluster.wait_all_healthy();
        });
        report.assert_no_lost_writes(&cluster);
    });
}

/// Percentage of the leader's outgoing packets to drop.
const PACKET_LOSS_PERCENT: u8 = 30;
const PACKET_LOSS_SECS: u64 = 4;
const FULL_RUN_PACKET_LOSS_SECS: u64 = 8;
/// Minimum number of writes that must succeed during packet loss. Progress is expected because TCP
/// retransmits, and a barely reachable leader gets replaced.
const MIN_WRITES: usize = 100;
const FULL_RUN_MIN_WRITES: usize = 200;

#[test]
fn sustained_packet_loss_at_leader_loses_no_writes() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &FAST_ELECTION_FLAGS);
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let leader = cluster.leader();
        let history = record_history(&cluster.clients(), 13, |_| {
            lan.add_packet_loss(host_of(leader), PACKET_LOSS_PERCENT);
            sleep_ms(
                env_or(
                    "BERTH_FAULT_SECONDS",
                    short_or_full(PACKET_LOSS_SECS, FULL_RUN_PACKET_LOSS_SECS),
                ) * 1_000,
            );
            println!("led first by {leader}, then by {:?}", cluster.current_leader());
            lan.restore_link(host_of(leader));
            cluster.wait_all_healthy();
        });
        assert_history_consistent(&history, &cluster);
        let counts = history.check().unwrap();
        assert!(
            counts.acknowledged > short_or_full(MIN_WRITES, FULL_RUN_MIN_WRITES),
            "{counts:?}"
        );
    });
}

fn host_of(member: usize) -> u8 {
    u8::try_from(member).unwrap()
}

/// Waits until another member is leader and the old leader has stepped down.
fn wait_until_replaced(cluster: &Cluster, leader: usize) {
    until("another leader", Duration::from_secs(30), || {
        cluster.current_leader().filter(|now| *now != leader)
    });
    until("the old leader to step down", Duration::from_secs(20), || {
        (cluster.stats(leader)?["state"] != "StateLeader").then_some(())
    });
}
