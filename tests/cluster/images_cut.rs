//! A large image whose way is slow and breaks in the middle, for a member on which clients watch all the time: it comes in
//! the end, heartbeats do not wait behind it, nobody stands for election, and the watchers miss nothing without a word.

use std::sync::atomic::{AtomicBool, Ordering};

use berth_harness::{Cluster, Lan, Scratch, need_root, rounds, until};

use crate::berth;
use crate::images_large::{INSTALLED, LOOK, Stop, fill, look_on, put, reign};
use crate::nemesis::wished;
use crate::recorder::{Recording, check, recorded};

/// The way to the receiver: eight megabytes a second.
const KILOBITS: u32 = 64_000;
/// So much of an image has left its sender when the way breaks; the rest takes a second at least.
const BEFORE_CUT: u64 = 4 << 20;
/// A message there and back that takes longer has waited behind something: the way itself holds back half a second.
const LONG_TRIP: &str = "0.8192";

/// A number of a member's metrics about another member.
fn about(cluster: &Cluster, at: usize, other: &str, name: &str, labels: &str) -> u64 {
    on_page(
        &cluster.ask(at, "GET", "/metrics", "").unwrap().text(),
        other,
        name,
        labels,
    )
}

fn on_page(page: &str, other: &str, name: &str, labels: &str) -> u64 {
    let line = page
        .lines()
        .find(|line| line.starts_with(name) && line.contains(other) && line.contains(labels));
    let number = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    number.map_or(0, |number| format!("{number:.0}").parse().unwrap())
}

fn sent(cluster: &Cluster, at: usize, other: &str) -> u64 {
    about(cluster, at, other, "etcd_network_peer_sent_bytes_total", "")
}

/// How many messages took long there and back.
fn long_trips(cluster: &Cluster, at: usize, other: &str) -> u64 {
    let name = "etcd_network_peer_round_trip_time_seconds_bucket";
    // Both from one page: they grow meanwhile.
    let page = cluster.ask(at, "GET", "/metrics", "").unwrap().text();
    let within = |bound: &str| on_page(&page, other, name, &format!("le=\"{bound}\""));
    within("+Inf") - within(LONG_TRIP)
}

fn lost(cluster: &Cluster, at: usize) -> usize {
    cluster.log(at).matches("snapshot not sent").count()
}

/// Heals the way, breaks it when the image is on it, and heals it again.
fn cut_once(recording: &Recording, cluster: &Cluster, lan: &Lan, leader: usize, late: usize) {
    let id = cluster.id(leader, late);
    let host = u8::try_from(late).unwrap();
    let (before, slow) = (sent(cluster, leader, &id), long_trips(cluster, leader, &id));
    lan.heal();
    until("an image on its way", INSTALLED, || {
        (sent(cluster, leader, &id) > before + BEFORE_CUT).then_some(())
    });
    lan.isolate(host);
    assert!(
        !cluster.log(late).contains("snapshot received"),
        "it was too fast"
    );
    let broken = lost(cluster, leader);
    recording.is_slow.store(true, Ordering::Relaxed);
    until("a transfer that broke", INSTALLED, || {
        (lost(cluster, leader) > broken).then_some(())
    });
    recording.is_slow.store(false, Ordering::Relaxed);
    lan.heal();
    until("an installed image", INSTALLED, || {
        cluster.log(late).contains("snapshot received").then_some(())
    });
    cluster.wait_all();
    assert_eq!(
        long_trips(cluster, leader, &id),
        slow,
        "messages waited behind the image"
    );
}

#[test]
fn a_large_image_comes_after_a_cut_and_watchers_on_its_receiver_miss_nothing() {
    need_root();
    let bytes = usize::try_from(wished("BERTH_IMAGE_MEGABYTES", rounds(16, 24)) << 20).unwrap();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = ["--snapshot-count", "1000", "--election-timeout", "2000"];
    let cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &flags);
    lan.within(|| {
        cluster.wait_all();
        let leader = cluster.leader();
        let (late, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let host = u8::try_from(late).unwrap();
        put(&cluster, leader, "/v2/keys/mark", "value=1");
        lan.isolate(host);
        fill(&cluster, leader, bytes);
        lan.slow_towards(host, KILOBITS);
        let expected = until("a leader that both know", LOOK * 3, || {
            let told = reign(cluster.client(leader))?;
            (Some(&told) == reign(cluster.client(other)).as_ref()).then_some(told)
        });
        let clients = [leader, late, other].map(|at| cluster.client(at));
        let stop = AtomicBool::new(false);
        let (history, (looks, others)) = std::thread::scope(|scope| {
            let looking = scope.spawn(|| look_on(&[clients[0], clients[2]], &expected, &stop));
            let ending = Stop(&stop);
            let history = recorded(&clients, 11, |recording| {
                cut_once(recording, &cluster, &lan, leader, late)
            });
            drop(ending);
            (history, looking.join().unwrap())
        });
        assert_eq!(others, [], "the leader or the term changed from {expected:?}");
        assert!(looks > 2, "hardly anybody was asked");
        check(&history, &cluster);
    });
}
