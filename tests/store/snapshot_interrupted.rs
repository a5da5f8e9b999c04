//! Sends a large snapshot over a slow link that breaks mid-transfer, to a member with active watches. The
//! snapshot must eventually arrive without delaying heartbeats or causing an election, and watchers must
//! never miss events silently.

use std::sync::atomic::{AtomicBool, Ordering};

use berth_harness::{Cluster, Lan, Scratch, need_root, short_or_full, until};

use crate::berth;
use crate::nemesis::env_or;
use crate::recorder::{Recording, assert_history_consistent, record_history};
use crate::snapshot_large::{
    INSTALL_TIMEOUT, POLL_TIMEOUT, StopGuard, leader_and_term, poll_leadership, send_put, write_data_and_compact_log,
};

/// Bandwidth limit (8 MB/s) of the link to the member that receives the snapshot.
const LINK_KBIT_PER_SEC: u32 = 64_000;
/// Snapshot bytes to transfer before the test cuts the network link. Sending the remaining bytes would take
/// at least a second.
const BYTES_BEFORE_CUT: u64 = 4 << 20;
/// The `le` bound, in seconds, of a bucket in the peer round-trip time histogram. A slower round trip means
/// that the message was queued behind other data, since the throttled link alone adds only half a second.
const SLOW_RTT_BUCKET: &str = "0.8192";

/// Reads one of a member's per-peer metrics.
fn peer_metric(cluster: &Cluster, at: usize, other: &str, name: &str, labels: &str) -> u64 {
    parse_peer_metric(
        &cluster.request(at, "GET", "/metrics", "").unwrap().text(),
        other,
        name,
        labels,
    )
}

fn parse_peer_metric(page: &str, other: &str, name: &str, labels: &str) -> u64 {
    let line = page
        .lines()
        .find(|line| line.starts_with(name) && line.contains(other) && line.contains(labels));
    let number = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    number.map_or(0, |number| format!("{number:.0}").parse().unwrap())
}

fn bytes_sent(cluster: &Cluster, at: usize, other: &str) -> u64 {
    peer_metric(cluster, at, other, "etcd_network_peer_sent_bytes_total", "")
}

/// Counts the round trips from member `at` to peer `other` that took longer than `SLOW_RTT_BUCKET`.
fn slow_round_trips(cluster: &Cluster, at: usize, other: &str) -> u64 {
    let name = "etcd_network_peer_round_trip_time_seconds_bucket";
    // Read both histogram buckets from one `/metrics` response, because their counts change between requests.
    let page = cluster.request(at, "GET", "/metrics", "").unwrap().text();
    let within = |bound: &str| parse_peer_metric(&page, other, name, &format!("le=\"{bound}\""));
    within("+Inf") - within(SLOW_RTT_BUCKET)
}

fn failed_snapshot_sends(cluster: &Cluster, at: usize) -> usize {
    cluster.log(at).matches("snapshot not sent").count()
}

/// Reconnects the lagging member, partitions it again while it receives a snapshot, and then reconnects it once more.
fn interrupt_snapshot_transfer(recording: &Recording, cluster: &Cluster, lan: &Lan, leader: usize, lagging: usize) {
    let id = cluster.member_id(leader, lagging);
    let host = u8::try_from(lagging).unwrap();
    let (before, slow) = (bytes_sent(cluster, leader, &id), slow_round_trips(cluster, leader, &id));
    lan.heal();
    until("a snapshot transfer in progress", INSTALL_TIMEOUT, || {
        (bytes_sent(cluster, leader, &id) > before + BYTES_BEFORE_CUT).then_some(())
    });
    lan.isolate(host);
    assert!(
        !cluster.log(lagging).contains("snapshot received"),
        "the snapshot arrived before the link was cut"
    );
    let broken = failed_snapshot_sends(cluster, leader);
    recording.is_slow.store(true, Ordering::Relaxed);
    until("a transfer that broke", INSTALL_TIMEOUT, || {
        (failed_snapshot_sends(cluster, leader) > broken).then_some(())
    });
    recording.is_slow.store(false, Ordering::Relaxed);
    lan.heal();
    until("an installed snapshot", INSTALL_TIMEOUT, || {
        cluster.log(lagging).contains("snapshot received").then_some(())
    });
    cluster.wait_all_healthy();
    assert_eq!(
        slow_round_trips(cluster, leader, &id),
        slow,
        "messages waited behind the snapshot"
    );
}

#[test]
fn interrupted_snapshot_is_resent_and_watchers_miss_nothing() {
    need_root();
    let bytes = usize::try_from(env_or("BERTH_IMAGE_MEGABYTES", short_or_full(16, 24)) << 20).unwrap();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = ["--snapshot-count", "1000", "--election-timeout", "2000"];
    let cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &flags);
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let leader = cluster.leader();
        let (lagging, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let host = u8::try_from(lagging).unwrap();
        send_put(&cluster, leader, "/v2/keys/mark", "value=1");
        lan.isolate(host);
        cluster.wait_given_up(lagging);
        write_data_and_compact_log(&cluster, leader, bytes);
        lan.throttle_ingress(host, LINK_KBIT_PER_SEC);
        let expected = until("a leader that both know", POLL_TIMEOUT * 3, || {
            let view = leader_and_term(cluster.client(leader))?;
            (Some(&view) == leader_and_term(cluster.client(other)).as_ref()).then_some(view)
        });
        let clients = [leader, lagging, other].map(|at| cluster.client(at));
        let stop = AtomicBool::new(false);
        let (history, (polls, others)) = std::thread::scope(|scope| {
            let poller = scope.spawn(|| poll_leadership(&[clients[0], clients[2]], &expected, &stop));
            let stop_guard = StopGuard(&stop);
            let history = record_history(&clients, 11, |recording| {
                interrupt_snapshot_transfer(recording, &cluster, &lan, leader, lagging)
            });
            drop(stop_guard);
            (history, poller.join().unwrap())
        });
        assert_eq!(others, [], "the leader or the term changed from {expected:?}");
        assert!(polls > 2, "too few leader polls");
        assert_history_consistent(&history, &cluster);
    });
}

#[test]
fn entry_that_takes_seconds_on_a_slow_link_arrives() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let cluster = Cluster::start_at(
        &berth(),
        &scratch,
        lan.member_endpoints(),
        &["--election-timeout", "3000"],
    );
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let leader = cluster.leader();
        let slow = (leader + 1) % 3;
        lan.throttle_ingress(u8::try_from(slow).unwrap(), 1_000);
        send_put(
            &cluster,
            leader,
            "/v2/keys/large",
            &format!("value={}", "x".repeat(900_000)),
        );
        send_put(&cluster, leader, "/v2/keys/next", "value=1");
        until("the write after the large one", INSTALL_TIMEOUT, || {
            (cluster.request(slow, "GET", "/v2/keys/next", "").ok()?.status == 200).then_some(())
        });
    });
}
