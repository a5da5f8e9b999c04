//! The v3 API under the nemesis' faults, by the rules of etcd's robustness tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_checker::v3::{Asked, Call, Cell, Event, LEASED, Record, Seen, TWIN, Told};
use berth_harness::{Cluster, Lan, Scratch, V3, base64, need_root, number_of, rounds, text_of, until};
use serde_json::{Value, json};

use crate::nemesis::{REST, pass, pick, strike, wished};
use crate::{QUICK, berth};

const KEYS: u64 = 3;
const TTL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_millis(1_500);
const LONGEST: Duration = Duration::from_secs(30);

struct Recording {
    members: Vec<SocketAddr>,
    begun: Instant,
    record: Mutex<Record>,
    /// The last number that was used for a value or a lease.
    numbers: AtomicU64,
    /// The revision that each member's watcher waits for.
    next: Vec<AtomicI64>,
    asks: AtomicBool,
    watches: AtomicBool,
}

fn number(field: &Value) -> u64 {
    text_of(field).parse().unwrap()
}

fn cell(kv: &Value) -> Option<Cell> {
    kv.is_object()
        .then(|| (number(&kv["value"]), number_of(&kv["mod_revision"])))
}

fn swap(key: u64, expected: i64, value: Option<u64>) -> Value {
    let name = |key: u64| base64(key.to_string());
    let lease = if key & LEASED == 0 { 0 } else { key & !LEASED };
    let write = |each| match value {
        Some(value) => json!({"request_put": {"key": name(each), "value": name(value), "lease": lease}}),
        None => json!({"request_delete_range": {"key": name(each)}}),
    };
    let writes = [key, key | TWIN].map(write);
    json!({
        "compare": [{"target": "MOD", "key": name(key), "mod_revision": expected}],
        "success": writes[..if lease == 0 { 2 } else { 1 }],
        "failure": [{"request_range": {"key": name(key)}}],
    })
}

impl Recording {
    fn now(&self) -> u64 {
        self.begun.elapsed().as_micros().try_into().unwrap()
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap()
    }

    fn client(&self, address: SocketAddr) -> V3 {
        V3 {
            patience: PATIENCE,
            ..V3::new(address)
        }
    }

    fn fresh(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn ask(&self, prng: &mut Prng, key: u64, call: Call) -> Told {
        let (client, sent) = (self.client(pick(prng, &self.members)), self.now());
        let answer = match call {
            Call::Get => client.call("kv/range", &json!({"key": base64(key.to_string())})),
            Call::Swap(expected, value) => client.call("kv/txn", &swap(key, expected, value)),
        };
        let told = answer.map_or(Told::Unknown, |answer| {
            let revision = number_of(&answer["header"]["revision"]);
            match call {
                Call::Get => Told::Found(revision, cell(&answer["kvs"][0])),
                Call::Swap(..) if answer["succeeded"] == true => Told::Swapped(revision),
                Call::Swap(..) => Told::Found(
                    revision,
                    cell(&answer["responses"][0]["response_range"]["kvs"][0]),
                ),
            }
        });
        let back = self.now();
        self.record().asked.push(Asked {
            key,
            call,
            sent,
            back,
            told,
        });
        told
    }

    /// Reads a key and writes it on that condition, as Kubernetes does.
    fn contend(&self, mut prng: Prng) {
        let mut known = BTreeMap::new();
        while self.asks.load(Ordering::Relaxed) {
            let key = prng.below(KEYS);
            let call = match (known.remove(&key), prng.below(5)) {
                (None, _) => Call::Get,
                (Some(expected), 0) => Call::Swap(expected, None),
                (Some(expected), _) => Call::Swap(expected, Some(self.fresh())),
            };
            if let Told::Found(_, cell) = self.ask(&mut prng, key, call) {
                known.insert(key, cell.map_or(0, |(_, modified)| modified));
            }
            pass(prng.below(10));
        }
    }

    /// Keeps one lease after the other alive for a while, at any member, and compacts what some watcher has seen.
    fn lease(&self, mut prng: Prng) {
        let ttl = u64::try_from(TTL.as_micros()).unwrap();
        while self.asks.load(Ordering::Relaxed) {
            let (lease, client, sent) = (
                self.fresh(),
                self.client(pick(&mut prng, &self.members)),
                self.now(),
            );
            if client
                .call("lease/grant", &json!({"ID": lease, "TTL": TTL.as_secs()}))
                .is_err()
            {
                pass(50);
                continue;
            }
            self.record().promise(lease, sent, ttl);
            self.ask(&mut prng, LEASED | lease, Call::Swap(0, Some(lease)));
            for _ in 0..prng.below(4) {
                pass(prng.below(900));
                let (client, sent) = (self.client(pick(&mut prng, &self.members)), self.now());
                let renewed = client.call("lease/keepalive", &json!({"ID": lease}));
                if renewed.is_ok_and(|renewed| number_of(&renewed["result"]["TTL"]) > 0) {
                    self.record().promise(lease, sent, ttl);
                }
            }
            let revision = self
                .next
                .iter()
                .map(|next| next.load(Ordering::Relaxed) - 1)
                .max()
                .unwrap();
            self.record().compacted = revision;
            drop(client.call("kv/compaction", &json!({"revision": revision})));
        }
    }

    /// Watches everything at one member, and goes on where it was whenever that ends.
    fn watch(&self, at: usize) {
        let next = &self.next[at];
        while self.watches.load(Ordering::Relaxed) {
            let all = json!({"key": "AA==", "range_end": "AA==", "prev_kv": true, "start_revision": next.load(Ordering::Relaxed)});
            let requests = [json!({"create_request": all}), json!({"progress_request": {}})];
            let answers = self.client(self.members[at]).stream("watch", &requests);
            for answer in answers
                .into_iter()
                .flatten()
                .filter(|answer| answer["created"] != true)
            {
                let (from, through) = (
                    next.load(Ordering::Relaxed),
                    number_of(&answer["header"]["revision"]),
                );
                if through == 0 {
                    next.fetch_max(number_of(&answer["compact_revision"]), Ordering::Relaxed);
                    break;
                }
                let events = answer["events"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|event| Event {
                        revision: number_of(&event["kv"]["mod_revision"]),
                        key: number(&event["kv"]["key"]),
                        value: (event["type"] != "DELETE").then(|| number(&event["kv"]["value"])),
                        is_create: event["kv"]["create_revision"] == event["kv"]["mod_revision"],
                        previous: cell(&event["prev_kv"]),
                    });
                self.record().seen.push(Seen {
                    at: self.now(),
                    from,
                    through,
                    events: events.collect(),
                });
                next.store(through + 1, Ordering::Relaxed);
            }
            pass(20);
        }
    }

    /// Waits until all leases have ended, and all watchers have seen that.
    fn settle(&self) {
        let revision = until("the end of all leases", LONGEST, || {
            let answer = self
                .client(self.members[0])
                .call("lease/leases", &json!({}))
                .ok()?;
            answer["leases"]
                .is_null()
                .then(|| number_of(&answer["header"]["revision"]))
        });
        until("all events", LONGEST, || {
            self.next
                .iter()
                .all(|next| next.load(Ordering::Relaxed) > revision)
                .then_some(())
        });
    }
}

/// Ends the clients, also when a wait fails.
struct Ending<'a>(&'a Recording);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.asks.store(false, Ordering::Relaxed);
        self.0.watches.store(false, Ordering::Relaxed);
    }
}

#[test]
fn watches_transactions_and_leases_keep_their_promises_under_any_order_of_faults() {
    need_root();
    let (seed, time) = (
        wished("BERTH_FAULT_SEED", 3),
        wished("BERTH_FAULT_SECONDS", rounds(6, 60)),
    );
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = [&QUICK[..], &["--snapshot-count", "200"]].concat();
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &flags);
    let recording = &Recording {
        members: cluster.clients(),
        begun: Instant::now(),
        record: Mutex::default(),
        numbers: AtomicU64::new(0),
        next: (0..3).map(|_| AtomicI64::new(1)).collect(),
        asks: AtomicBool::new(true),
        watches: AtomicBool::new(true),
    };
    lan.within(|| {
        cluster.wait_all();
        V3::new(cluster.client(0)).ok("lease/grant", &json!({"TTL": 1}));
        std::thread::scope(|scope| {
            let _ending = Ending(recording);
            let mut askers = vec![scope.spawn(move || recording.lease(Prng::new(seed, "leases")))];
            for at in 0..3 {
                scope.spawn(move || recording.watch(at));
                askers.push(scope.spawn(move || recording.contend(Prng::new(seed, &format!("client {at}")))));
            }
            let (mut prng, begun) = (Prng::new(seed, "nemesis"), Instant::now());
            while begun.elapsed().as_secs() < time {
                pass(prng.below(REST));
                println!("{}", strike(&mut cluster, &lan, &[0, 1, 2], &mut prng));
            }
            cluster.wait_all();
            recording.asks.store(false, Ordering::Relaxed);
            askers.into_iter().for_each(|asker| asker.join().unwrap());
            recording.settle();
        });
    });
    let record = recording.record();
    let revisions = record.check().unwrap();
    println!(
        "seed {seed}: {revisions} revisions, {} calls, {} leases",
        record.asked.len(),
        record.promised.len()
    );
    assert!(
        revisions >= 10 && !record.promised.is_empty(),
        "too little has happened"
    );
}
