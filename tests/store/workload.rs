//! A background workload of writers and a reader that fail over between members, and checks of their results.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Cluster, Response, request_within, until};
use serde_json::Value;

/// Request timeout, after which a client switches to the next member.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The workload continues until more than this many writes are acknowledged, however busy the machine is.
const MIN_WRITES: usize = 50;
/// Timeout for reaching `MIN_WRITES` after the faults.
const WRITES_TIMEOUT: Duration = Duration::from_secs(30);

const FORM_HEADERS: [(&str, &str); 1] = [("Content-Type", "application/x-www-form-urlencoded")];

/// A write that was acknowledged.
pub(crate) struct AcknowledgedWrite {
    pub(crate) key: String,
    pub(crate) index: u64,
    pub(crate) at: Instant,
}

/// The results of a workload.
pub(crate) struct WorkloadResults {
    pub(crate) acknowledged: Vec<AcknowledgedWrite>,
    /// Number of successful quorum reads.
    pub(crate) reads: usize,
}

fn send_request(address: SocketAddr, method: &str, target: &str, body: &str) -> Option<Response> {
    request_within(address, method, target, &FORM_HEADERS, body.as_bytes(), REQUEST_TIMEOUT).ok()
}

pub(crate) fn put_key(address: SocketAddr, target: &str, value: &str) -> Option<u64> {
    let response = send_request(address, "PUT", &format!("/v2/keys{target}"), &format!("value={value}"))?;
    let done = response.status == 200 || response.status == 201;
    done.then(|| response.json()["node"]["modifiedIndex"].as_u64().unwrap())
}

/// Repeatedly creates a new key and updates this writer's counter key, until `stop` is set.
fn run_writer(clients: &[SocketAddr], writer: usize, stop: &AtomicBool, count: &AtomicUsize) -> Vec<AcknowledgedWrite> {
    let mut acknowledged = Vec::new();
    let mut member = writer;
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        for key in [format!("/w/{writer}/{number}"), format!("/c/{writer}")] {
            match put_key(clients[member % clients.len()], &key, &number.to_string()) {
                Some(index) => {
                    acknowledged.push(AcknowledgedWrite {
                        key,
                        index,
                        at: Instant::now(),
                    });
                    count.fetch_add(1, Ordering::Relaxed);
                }
                None => member += 1,
            }
        }
    }
    acknowledged
}

/// Quorum-reads a counter from each member in turn and asserts that it is monotonic. Returns the number of
/// successful reads.
fn run_reader(clients: &[SocketAddr], stop: &AtomicBool) -> usize {
    let (mut reads, mut newest, mut member) = (0, (0, 0), 0);
    while !stop.load(Ordering::Relaxed) {
        member += 1;
        let address = clients[member % clients.len()];
        let Some(response) = send_request(address, "GET", "/v2/keys/c/0?quorum=true", "") else {
            continue;
        };
        if response.status != 200 {
            continue;
        }
        let node = &response.json()["node"];
        let value: u64 = node["value"].as_str().unwrap().parse().unwrap();
        let found = (node["modifiedIndex"].as_u64().unwrap(), value);
        assert!(found >= newest, "a quorum read went back from {newest:?} to {found:?}");
        newest = found;
        reads += 1;
    }
    reads
}

/// Keeps four writers and a reader busy while `faults` runs.
pub(crate) fn run_under_load(clients: &[SocketAddr], faults: impl FnOnce()) -> WorkloadResults {
    run_with_writers(4, clients, faults)
}

/// Like `run_under_load`, with any number of writers.
pub(crate) fn run_with_writers(writers: usize, clients: &[SocketAddr], faults: impl FnOnce()) -> WorkloadResults {
    let (stop, count) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let (stop, count) = (&stop, &count);
        let writers: Vec<_> = (0..writers)
            .map(|writer| scope.spawn(move || run_writer(clients, writer, stop, count)))
            .collect();
        let reader = scope.spawn(move || run_reader(clients, stop));
        // Stop the workers even if `faults` panics.
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            faults();
            until("enough acknowledged writes", WRITES_TIMEOUT, || {
                (count.load(Ordering::Relaxed) > MIN_WRITES).then_some(())
            });
        }));
        stop.store(true, Ordering::Relaxed);
        let mut acknowledged: Vec<AcknowledgedWrite> = Vec::new();
        for writer in writers {
            acknowledged.extend(writer.join().unwrap());
        }
        let reads = reader.join().unwrap();
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        acknowledged.sort_by_key(|write| write.at);
        WorkloadResults { acknowledged, reads }
    })
}

impl WorkloadResults {
    /// Asserts that every member has every acknowledged key at its acknowledged index, and that no index was
    /// assigned twice.
    pub(crate) fn assert_no_lost_writes(&self, cluster: &Cluster) {
        assert!(
            self.acknowledged.len() > MIN_WRITES,
            "too few writes: {}",
            self.acknowledged.len()
        );
        let mut indices: Vec<u64> = self.acknowledged.iter().map(|write| write.index).collect();
        indices.sort_unstable();
        assert!(
            indices.windows(2).all(|pair| pair[0] < pair[1]),
            "an index was given twice"
        );
        for at in cluster.current_members() {
            let stored = until("a listing with a quorum", Duration::from_secs(20), || {
                let target = "/v2/keys/w?recursive=true&quorum=true";
                let response = send_request(cluster.client(at), "GET", target, "")?;
                (response.status == 200).then(|| response.json())
            });
            let mut found = BTreeMap::new();
            collect_key_indexes(&stored["node"], &mut found);
            for write in self.acknowledged.iter().filter(|write| write.key.starts_with("/w/")) {
                let index = found.get(&write.key).copied();
                assert_eq!(index, Some(write.index), "member {at} lost {}", write.key);
            }
        }
    }

    /// For each interval between consecutive `timestamps`, the longest time without an acknowledged write.
    pub(crate) fn longest_write_outages(&self, timestamps: &[Instant]) -> Vec<Duration> {
        let end = self.acknowledged.last().map(|write| write.at);
        let ends = timestamps.iter().skip(1).copied().chain(end);
        let gap = |(from, to): (&Instant, Instant)| {
            let mut last = *from;
            let mut longest = Duration::ZERO;
            for write in self
                .acknowledged
                .iter()
                .filter(|write| (*from..=to).contains(&write.at))
            {
                longest = longest.max(write.at.duration_since(last));
                last = write.at;
            }
            longest.max(to.saturating_duration_since(last))
        };
        timestamps.iter().zip(ends).map(gap).collect()
    }
}

fn collect_key_indexes(node: &Value, found: &mut BTreeMap<String, u64>) {
    match node["nodes"].as_array() {
        Some(nodes) => nodes.iter().for_each(|node| collect_key_indexes(node, found)),
        None => {
            let key = node["key"].as_str().unwrap().to_owned();
            found.insert(key, node["modifiedIndex"].as_u64().unwrap());
        }
    }
}
