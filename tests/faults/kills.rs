//! Kills the store with SIGKILL at random times and checks that every acknowledged write survives.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Scratch, Store, request, short_or_full, until};

use crate::berth;

/// Number of kills, by default and with `BERTH_TEST_FULL`.
const KILL_COUNT: u64 = 20;
const FULL_RUN_KILL_COUNT: u64 = 200;
/// Number of concurrent writers.
const WRITER_COUNT: u64 = 4;

/// Writes 1, 2, 3 … to `/w/<writer>` until `stop` is set or the store is down. Returns the last acknowledged value.
fn write_until_stopped(address: SocketAddr, writer: u64, from: u64, stop: &AtomicBool) -> u64 {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let mut acknowledged = from;
    while !stop.load(Ordering::Relaxed) {
        let next = acknowledged + 1;
        let response = request(
            address,
            "PUT",
            &format!("/v2/keys/w/{writer}"),
            &form,
            format!("value={next}").as_bytes(),
        );
        match response {
            Ok(response) if response.status == 200 || response.status == 201 => acknowledged = next,
            _ => break,
        }
    }
    acknowledged
}

fn stored_value(address: SocketAddr, writer: u64) -> u64 {
    let response = request(address, "GET", &format!("/v2/keys/w/{writer}"), &[], b"").unwrap();
    if response.status == 404 {
        return 0;
    }
    response.json()["node"]["value"].as_str().unwrap().parse().unwrap()
}

#[test]
fn kills_lose_no_acknowledged_write() {
    let rounds = short_or_full(KILL_COUNT, FULL_RUN_KILL_COUNT);
    let scratch = Scratch::new();
    // Snapshot often, so that some kills land during snapshots and log compaction.
    let mut store = Store::start_in(&berth(), &scratch.join("store"), &["--snapshot-count", "500"]);
    let address = store.address();
    let mut last = vec![0_u64; usize::try_from(WRITER_COUNT).unwrap()];
    // A fixed seed makes the kill times reproducible.
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..rounds {
        let pause = Duration::from_micros(random.u64(..30_000));
        let stop = AtomicBool::new(false);
        let acknowledged: Vec<u64> = std::thread::scope(|scope| {
            let stop = &stop;
            let writers: Vec<_> = (0..WRITER_COUNT)
                .zip(&last)
                .map(|(writer, from)| scope.spawn(move || write_until_stopped(address, writer, *from, stop)))
                .collect();
            let deadline = Instant::now() + pause;
            until("the moment of the kill", Duration::from_secs(1), || {
                (Instant::now() >= deadline).then_some(())
            });
            store.kill();
            stop.store(true, Ordering::Relaxed);
            writers.into_iter().map(|writer| writer.join().unwrap()).collect()
        });
        store.restart();
        for (writer, acknowledged) in (0..WRITER_COUNT).zip(&acknowledged) {
            let stored = stored_value(address, writer);
            // One unacknowledged write may have been in flight.
            assert!(
                stored == *acknowledged || stored == acknowledged + 1,
                "round {round}: writer {writer} got an acknowledgement for {acknowledged}, found {stored}"
            );
            last[usize::try_from(writer).unwrap()] = stored;
        }
    }
    assert!(last.iter().sum::<u64>() > rounds, "the writers hardly wrote: {last:?}");
}

#[test]
fn indexes_and_history_survive_a_restart() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    for number in 1..=20 {
        request(
            store.address(),
            "PUT",
            "/v2/keys/k",
            &form,
            format!("value={number}").as_bytes(),
        )
        .unwrap();
    }
    store.stop();
    store.restart();
    let response = request(store.address(), "GET", "/v2/keys/k", &[], b"").unwrap();
    assert_eq!(response.json()["node"]["modifiedIndex"], 23);
    assert_eq!(response.header("x-etcd-index"), Some("23"));
    let past = request(store.address(), "GET", "/v2/keys/k?wait=true&waitIndex=10", &[], b"").unwrap();
    assert_eq!(past.json()["node"]["value"], "7");
    let next = request(store.address(), "PUT", "/v2/keys/k", &form, b"value=x").unwrap();
    assert_eq!(next.json()["node"]["modifiedIndex"], 24);
}

#[test]
fn snapshot_plus_log_restores_the_full_state() {
    let scratch = Scratch::new();
    let mut store = Store::start_in(&berth(), &scratch.join("store"), &["--snapshot-count", "100"]);
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    for number in 0..350 {
        let target = format!("/v2/keys/many/{number}");
        assert_eq!(
            request(store.address(), "PUT", &target, &form, b"value=v")
                .unwrap()
                .status,
            201
        );
    }
    store.kill();
    store.restart();
    let listed = request(store.address(), "GET", "/v2/keys/many", &[], b"")
        .unwrap()
        .json();
    assert_eq!(listed["node"]["nodes"].as_array().unwrap().len(), 350);
    assert_eq!(listed["node"]["createdIndex"], 4);
}
