//! Cut networks: symmetric and one-way, between hosts that are network namespaces of the test's own.

use std::time::Duration;

use berth_harness::{Cluster, Lan, Scratch, need_root, rounds, until};

use crate::nemesis::{pass, wished};
use crate::recorder::{check, recorded};
use crate::workload::under_load;
use crate::{QUICK, berth};

#[test]
fn cut_off_leaders_are_replaced_and_nothing_acknowledged_is_lost() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &QUICK);
    lan.within(|| {
        cluster.wait_all();
        let clients = cluster.clients();
        let report = under_load(&clients, || {
            // Cut off altogether.
            let leader = cluster.leader();
            lan.isolate(number(leader));
            replaced(&cluster, leader);
            lan.heal();
            cluster.wait_all();
            // Its words arrive, and it hears nobody.
            let leader = cluster.leader();
            for other in (0..3).filter(|other| *other != leader) {
                lan.cut(number(other), number(leader));
            }
            replaced(&cluster, leader);
            lan.heal();
            cluster.wait_all();
            // Two members do not see each other; both see the third.
            let leader = cluster.leader();
            lan.cut(number(leader), number((leader + 1) % 3));
            lan.cut(number((leader + 1) % 3), number(leader));
            until("a write", Duration::from_secs(20), || {
                let third = cluster.client((leader + 2) % 3);
                crate::workload::put(third, "/third", "x")
            });
            lan.heal();
            cluster.wait_all();
        });
        report.check(&cluster);
    });
}

/// Of what the leader sends, so many in a hundred packets get lost, for so long if nobody asks for more.
const LOST: u8 = 30;
const LOSSY_SECONDS: u64 = 4;
const LOSSY_SECONDS_IN_FULL: u64 = 8;
/// Writes acknowledged in that time, at least: TCP repeats what is lost, and a leader that is hardly heard is replaced.
const AT_LEAST: usize = 100;
const AT_LEAST_IN_FULL: usize = 200;

#[test]
fn a_leader_that_is_badly_heard_for_long_loses_nothing() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &QUICK);
    lan.within(|| {
        cluster.wait_all();
        let leader = cluster.leader();
        let history = recorded(&cluster.clients(), 13, |_| {
            lan.lose(number(leader), LOST);
            pass(
                wished(
                    "BERTH_FAULT_SECONDS",
                    rounds(LOSSY_SECONDS, LOSSY_SECONDS_IN_FULL),
                ) * 1_000,
            );
            println!("led first by {leader}, then by {:?}", cluster.leader_now());
            lan.mend(number(leader));
            cluster.wait_all();
        });
        check(&history, &cluster);
        let counts = history.check().unwrap();
        assert!(
            counts.acknowledged > rounds(AT_LEAST, AT_LEAST_IN_FULL),
            "{counts:?}"
        );
    });
}

fn number(member: usize) -> u8 {
    u8::try_from(member).unwrap()
}

/// Waits until another member leads and this one knows that it does not.
fn replaced(cluster: &Cluster, leader: usize) {
    until("another leader", Duration::from_secs(30), || {
        cluster.leader_now().filter(|now| *now != leader)
    });
    until("the end of the old one", Duration::from_secs(20), || {
        (cluster.stats(leader)?["state"] != "StateLeader").then_some(())
    });
}
