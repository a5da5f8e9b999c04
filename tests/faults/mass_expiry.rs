//! Mass expiry: many keys expire in the same second. They must be removed promptly but never early, while
//! other clients are still served.

use std::collections::HashMap;
use std::io::{BufReader, Write};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Scratch, Store, short_or_full};

use crate::berth;
use crate::raw::{connect, read_response};

/// Number of expiring keys, by default and with `BERTH_TEST_FULL`. `BERTH_TEST_DUE_KEYS` overrides it; a
/// debug build takes minutes to write a million.
const KEY_COUNT: usize = 40_000;
const FULL_RUN_KEY_COUNT: usize = 200_000;
/// Number of concurrent writer connections.
const WRITER_COUNT: usize = 200;
/// Pipelined requests per batch; each batch writes to its own directory.
const BATCH_SIZE: usize = 200;
/// Assumed minimum write rate, in keys per second. It predicts when all keys will have been written, and
/// their TTLs are chosen to expire then. Keys written later get the minimum TTL.
const MIN_WRITE_RATE: usize = 12_000;
/// Minimum required expiry rate once the keys are due, in keys per second.
const MIN_EXPIRY_RATE: usize = 7_000;
/// Extra time allowed for all keys to expire on a busy machine.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);

/// To run with a million keys: `BERTH_TEST_DUE_KEYS=1000000 cargo xtask test due_in_one_second`.
#[test]
fn many_keys_due_in_one_second_expire_promptly() {
    let key_count = std::env::var("BERTH_TEST_DUE_KEYS").map_or(short_or_full(KEY_COUNT, FULL_RUN_KEY_COUNT), |text| {
        text.parse().unwrap()
    });
    let batches = key_count / BATCH_SIZE;
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = store.address();
    let started = Instant::now();
    let time_to_expiry = Duration::from_secs((key_count / MIN_WRITE_RATE) as u64);
    let earliest = Mutex::new(HashMap::new());
    std::thread::scope(|scope| {
        for writer in 0..WRITER_COUNT {
            let earliest = &earliest;
            scope.spawn(move || {
                for batch in (writer..batches).step_by(WRITER_COUNT) {
                    let expiry = write_batch(address, batch, time_to_expiry.saturating_sub(started.elapsed()));
                    earliest.lock().unwrap().insert(batch, expiry);
                }
            });
        }
    });
    let earliest = earliest.into_inner().unwrap();
    assert_eq!(earliest.len(), batches);
    println!("{key_count} keys written within {:?}", started.elapsed());
    let stop = AtomicBool::new(false);
    let probe = std::thread::scope(|scope| {
        let probe = scope.spawn(|| sample_latencies(address, &stop));
        let stop_guard = StopOnDrop(&stop);
        wait_for_expiry(address, &earliest);
        drop(stop_guard);
        probe.join().unwrap()
    });
    check_served(probe, *earliest.values().min().unwrap());
}

/// Stops the latency probe thread even if the test panics; otherwise the test would hang and hide the failure.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes one batch of keys and returns their earliest allowed expiry time.
fn write_batch(address: SocketAddr, batch: usize, remaining: Duration) -> Instant {
    let mut socket = connect(address);
    let mut reader = BufReader::new(socket.try_clone().unwrap());
    let sent = Instant::now();
    let ttl = remaining.as_secs().max(3);
    let form = format!("ttl={ttl} HTTP/1.1\r\nHost: t\r\nContent-Length: 0\r\n\r\n");
    let text: String = (0..BATCH_SIZE)
        .map(|number| format!("PUT /v2/keys/due/{batch}/{number}?{form}"))
        .collect();
    socket.write_all(text.as_bytes()).unwrap();
    for _ in 0..BATCH_SIZE {
        let response = read_response(&mut reader);
        assert!(response.starts_with("HTTP/1.1 201 "), "{response}");
    }
    sent + Duration::from_secs(ttl)
}

/// Polls the batch directories until all are empty, checking that no key expires early.
fn wait_for_expiry(address: SocketAddr, earliest: &HashMap<usize, Instant>) {
    let keys = earliest.len() * BATCH_SIZE;
    let limit = EXPIRY_MARGIN + Duration::from_secs((keys / MIN_EXPIRY_RATE) as u64);
    let last_due = *earliest.values().max().unwrap();
    let mut reader = BufReader::new(connect(address));
    let mut batches: Vec<usize> = earliest.keys().copied().collect();
    let mut max_latency = Duration::ZERO;
    while !batches.is_empty() {
        batches.retain(|batch| {
            let sent_at = Instant::now();
            let text = format!("GET /v2/keys/due/{batch} HTTP/1.1\r\nHost: t\r\n\r\n");
            reader.get_mut().write_all(text.as_bytes()).unwrap();
            let remaining = read_response(&mut reader).matches("\"createdIndex\"").count() - 1;
            max_latency = max_latency.max(sent_at.elapsed());
            assert!(
                remaining == BATCH_SIZE || Instant::now() >= earliest[batch],
                "keys of batch {batch} expired early"
            );
            remaining > 0
        });
        let late = Instant::now().saturating_duration_since(last_due);
        assert!(late < limit, "{} batches still exist {late:?} late", batches.len());
    }
    let late = Instant::now().saturating_duration_since(last_due);
    println!("all were gone {late:?} after the last was due; the slowest poll took {max_latency:?}");
}

/// Alternates writes and reads until `stop` is set. Returns each request's start time and latency.
fn sample_latencies(address: SocketAddr, stop: &AtomicBool) -> [Vec<(Instant, Duration)>; 2] {
    let mut reader = BufReader::new(connect(address));
    let mut timed_request = |text: &str| {
        let sent_at = Instant::now();
        reader.get_mut().write_all(text.as_bytes()).unwrap();
        let response = read_response(&mut reader);
        assert!(response.starts_with("HTTP/1.1 20"), "{response}");
        (sent_at, sent_at.elapsed())
    };
    let [mut writes, mut reads] = [Vec::new(), Vec::new()];
    while !stop.load(Ordering::Relaxed) {
        writes.push(timed_request(
            "PUT /v2/keys/healthy?value=1 HTTP/1.1\r\nHost: t\r\nContent-Length: 0\r\n\r\n",
        ));
        reads.push(timed_request("GET /v2/keys/healthy HTTP/1.1\r\nHost: t\r\n\r\n"));
    }
    [writes, reads]
}

/// Checks that requests were served after the first key was due to expire, and prints their latencies.
fn check_served(samples: [Vec<(Instant, Duration)>; 2], first_due: Instant) {
    for (method, method_samples) in ["PUT", "GET"].into_iter().zip(samples) {
        let during_expiry = method_samples.into_iter().filter(|(sent_at, _)| *sent_at >= first_due);
        let mut elapsed: Vec<Duration> = during_expiry.map(|(_, elapsed)| elapsed).collect();
        assert!(
            elapsed.len() > 100,
            "only {} {method} requests during the expiry",
            elapsed.len()
        );
        elapsed.sort();
        let (p99, max_latency) = (elapsed[elapsed.len() * 99 / 100], elapsed[elapsed.len() - 1]);
        println!(
            "{method} during the expiry, {} times: p99 {p99:?}, longest {max_latency:?}",
            elapsed.len()
        );
    }
}
