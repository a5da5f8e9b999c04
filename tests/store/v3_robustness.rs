//! Tests the v3 API under random fault injection, checking the same invariants as etcd's robustness tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_checker::v3::{
    Call, CallOutcome, ClientRecording, Event, LEASED_KEY_BIT, PAIRED_KEY_BIT, RecordedCall, RecordedWatchResponse,
    ValueAndRevision,
};
use berth_harness::{
    Cluster, Lan, Scratch, V3JsonClient, base64, decode_int64, decode_text, need_root, short_or_full, until,
};
use serde_json::{Value, json};

use crate::nemesis::{MAX_FAULT_INTERVAL_MS, env_or, inject_random_fault, pick_random, sleep_ms};
use crate::{FAST_ELECTION_FLAGS, berth};

const KEY_COUNT: u64 = 3;
const LEASE_TTL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);
const TIMEOUT: Duration = Duration::from_secs(30);

struct Recording {
    members: Vec<SocketAddr>,
    started: Instant,
    record: Mutex<ClientRecording>,
    /// Counter for unique values and lease IDs.
    last_id: AtomicU64,
    /// For each member, the next revision that its watcher expects.
    next: Vec<AtomicI64>,
    clients_running: AtomicBool,
    watchers_running: AtomicBool,
}

fn decode_number(field: &Value) -> u64 {
    decode_text(field).parse().unwrap()
}

fn parse_value_and_revision(kv: &Value) -> Option<ValueAndRevision> {
    kv.is_object()
        .then(|| (decode_number(&kv["value"]), decode_int64(&kv["mod_revision"])))
}

fn compare_and_swap_txn(key: u64, expected: i64, value: Option<u64>) -> Value {
    let name = |key: u64| base64(key.to_string());
    let lease = if key & LEASED_KEY_BIT == 0 {
        0
    } else {
        key & !LEASED_KEY_BIT
    };
    let write = |each| match value {
        Some(value) => json!({"request_put": {"key": name(each), "value": name(value), "lease": lease}}),
        None => json!({"request_delete_range": {"key": name(each)}}),
    };
    let writes = [key, key | PAIRED_KEY_BIT].map(write);
    json!({
        "compare": [{"target": "MOD", "key": name(key), "mod_revision": expected}],
        "success": writes[..if lease == 0 { 2 } else { 1 }],
        "failure": [{"request_range": {"key": name(key)}}],
    })
}

impl Recording {
    fn now(&self) -> u64 {
        self.started.elapsed().as_micros().try_into().unwrap()
    }

    fn lock_record(&self) -> MutexGuard<'_, ClientRecording> {
        self.record.lock().unwrap()
    }

    fn v3_client(&self, address: SocketAddr) -> V3JsonClient {
        V3JsonClient {
            timeout: REQUEST_TIMEOUT,
            ..V3JsonClient::new(address)
        }
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn send_and_record(&self, prng: &mut Prng, key: u64, call: Call) -> CallOutcome {
        let (client, sent) = (self.v3_client(pick_random(prng, &self.members)), self.now());
        let response = match call {
            Call::Get => client.call("kv/range", &json!({"key": base64(key.to_string())})),
            Call::Swap(expected, value) => client.call("kv/txn", &compare_and_swap_txn(key, expected, value)),
        };
        let outcome = response.map_or(CallOutcome::Unknown, |response| {
            let revision = decode_int64(&response["header"]["revision"]);
            match call {
                Call::Get => CallOutcome::Found(revision, parse_value_and_revision(&response["kvs"][0])),
                Call::Swap(..) if response["succeeded"] == true => CallOutcome::Swapped(revision),
                Call::Swap(..) => CallOutcome::Found(
                    revision,
                    parse_value_and_revision(&response["responses"][0]["response_range"]["kvs"][0]),
                ),
            }
        });
        let back = self.now();
        self.lock_record().calls.push(RecordedCall {
            key,
            call,
            sent,
            returned_at: back,
            outcome,
        });
        outcome
    }

    /// Repeatedly reads a key and updates it with a compare-and-swap on its mod revision, as Kubernetes does.
    fn run_compare_and_swap_client(&self, mut prng: Prng) {
        let mut known = BTreeMap::new();
        while self.clients_running.load(Ordering::Relaxed) {
            let key = prng.below(KEY_COUNT);
            let call = match (known.remove(&key), prng.below(5)) {
                (None, _) => Call::Get,
                (Some(expected), 0) => Call::Swap(expected, None),
                (Some(expected), _) => Call::Swap(expected, Some(self.next_id())),
            };
            if let CallOutcome::Found(_, cell) = self.send_and_record(&mut prng, key, call) {
                known.insert(key, cell.map_or(0, |(_, modified)| modified));
            }
            sleep_ms(prng.below(10));
        }
    }

    /// Repeatedly grants a lease, renews it for a while through random members, and compacts up to the newest
    /// watched revision.
    fn run_lease_client(&self, mut prng: Prng) {
        let ttl = u64::try_from(LEASE_TTL.as_micros()).unwrap();
        while self.clients_running.load(Ordering::Relaxed) {
            let (lease, client, sent) = (
                self.next_id(),
                self.v3_client(pick_random(&mut prng, &self.members)),
                self.now(),
            );
            if client
                .call("lease/grant", &json!({"ID": lease, "TTL": LEASE_TTL.as_secs()}))
                .is_err()
            {
                sleep_ms(50);
                continue;
            }
            self.lock_record().record_lease_renewal(lease, sent, ttl);
            self.send_and_record(&mut prng, LEASED_KEY_BIT | lease, Call::Swap(0, Some(lease)));
            for _ in 0..prng.below(4) {
                sleep_ms(prng.below(900));
                let (client, sent) = (self.v3_client(pick_random(&mut prng, &self.members)), self.now());
                let renewed = client.call("lease/keepalive", &json!({"ID": lease}));
                if renewed.is_ok_and(|renewed| decode_int64(&renewed["result"]["TTL"]) > 0) {
                    self.lock_record().record_lease_renewal(lease, sent, ttl);
                }
            }
            let revision = self
                .next
                .iter()
                .map(|next| next.load(Ordering::Relaxed) - 1)
                .max()
                .unwrap();
            self.lock_record().compacted = revision;
            drop(client.call("kv/compaction", &json!({"revision": revision})));
        }
    }

    /// Watches all keys on one member, resuming from the last revision whenever the stream closes.
    fn run_watcher(&self, at: usize) {
        let next = &self.next[at];
        while self.watchers_running.load(Ordering::Relaxed) {
            let all = json!({"key": "AA==", "range_end": "AA==", "prev_kv": true, "start_revision": next.load(Ordering::Relaxed)});
            let requests = [json!({"create_request": all}), json!({"progress_request": {}})];
            let responses = self.v3_client(self.members[at]).stream("watch", &requests);
            for response in responses
                .into_iter()
                .flatten()
                .filter(|response| response["created"] != true)
            {
                let (from, through) = (
                    next.load(Ordering::Relaxed),
                    decode_int64(&response["header"]["revision"]),
                );
                if through == 0 {
                    next.fetch_max(decode_int64(&response["compact_revision"]), Ordering::Relaxed);
                    break;
                }
                let events = response["events"].as_array().into_iter().flatten().map(|event| Event {
                    revision: decode_int64(&event["kv"]["mod_revision"]),
                    key: decode_number(&event["kv"]["key"]),
                    value: (event["type"] != "DELETE").then(|| decode_number(&event["kv"]["value"])),
                    is_create: event["kv"]["create_revision"] == event["kv"]["mod_revision"],
                    previous: parse_value_and_revision(&event["prev_kv"]),
                });
                self.lock_record().watch_responses.push(RecordedWatchResponse {
                    at: self.now(),
                    from,
                    through,
                    events: events.collect(),
                });
                next.store(through + 1, Ordering::Relaxed);
            }
            sleep_ms(20);
        }
    }

    /// Waits until all leases have expired and all watchers have caught up.
    fn wait_for_leases_and_watchers(&self) {
        let revision = until("all leases to expire", TIMEOUT, || {
            let response = self.v3_client(self.members[0]).call("lease/leases", &json!({})).ok()?;
            response["leases"]
                .is_null()
                .then(|| decode_int64(&response["header"]["revision"]))
        });
        until("all events", TIMEOUT, || {
            self.next
                .iter()
                .all(|next| next.load(Ordering::Relaxed) > revision)
                .then_some(())
        });
    }
}

/// Stops the clients on drop, even if a wait panics.
struct StopGuard<'a>(&'a Recording);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.clients_running.store(false, Ordering::Relaxed);
        self.0.watchers_running.store(false, Ordering::Relaxed);
    }
}

#[test]
fn watch_txn_and_lease_guarantees_hold_under_random_faults() {
    need_root();
    let (seed, time) = (
        env_or("BERTH_FAULT_SEED", 3),
        env_or("BERTH_FAULT_SECONDS", short_or_full(6, 60)),
    );
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = [&FAST_ELECTION_FLAGS[..], &["--snapshot-count", "200"]].concat();
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &flags);
    let recording = &Recording {
        members: cluster.clients(),
        started: Instant::now(),
        record: Mutex::default(),
        last_id: AtomicU64::new(0),
        next: (0..3).map(|_| AtomicI64::new(1)).collect(),
        clients_running: AtomicBool::new(true),
        watchers_running: AtomicBool::new(true),
    };
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        V3JsonClient::new(cluster.client(0)).ok("lease/grant", &json!({"TTL": 1}));
        std::thread::scope(|scope| {
            let _stop_guard = StopGuard(recording);
            let mut client_threads = vec![scope.spawn(move || recording.run_lease_client(Prng::new(seed, "leases")))];
            for at in 0..3 {
                scope.spawn(move || recording.run_watcher(at));
                client_threads
                    .push(scope.spawn(move || {
                        recording.run_compare_and_swap_client(Prng::new(seed, &format!("client {at}")))
                    }));
            }
            let (mut prng, started) = (Prng::new(seed, "nemesis"), Instant::now());
            while started.elapsed().as_secs() < time {
                sleep_ms(prng.below(MAX_FAULT_INTERVAL_MS));
                println!("{}", inject_random_fault(&mut cluster, &lan, &[0, 1, 2], &mut prng));
            }
            cluster.wait_all_healthy();
            recording.clients_running.store(false, Ordering::Relaxed);
            client_threads
                .into_iter()
                .for_each(|client_thread| client_thread.join().unwrap());
            recording.wait_for_leases_and_watchers();
        });
    });
    let record = recording.lock_record();
    let revisions = record.check().unwrap();
    println!(
        "seed {seed}: {revisions} revisions, {} calls, {} leases",
        record.calls.len(),
        record.min_lease_expiry.len()
    );
    assert!(
        revisions >= 10 && !record.min_lease_expiry.is_empty(),
        "too few operations"
    );
}
