//! Soak clients: writers that verify each key before overwriting or deleting it, a writer of TTL keys, and a
//! heartbeat key for the watches.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::{Response, request_within, until};

/// A human-readable description of the workload.
pub(super) const WORKLOAD_DESCRIPTION: &str =
    "8 clients with 500 keys each, 200 writes and as many reads a second, 20 keys a second that live for 5 s";

const CLIENT_COUNT: u64 = 8;
/// Keys per client.
const KEYS_PER_CLIENT: usize = 500;
/// The minimum interval between a client's writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(40);
/// The interval between writes of TTL keys, and their TTL in seconds.
const TTL_WRITE_INTERVAL: Duration = Duration::from_millis(50);
const KEY_TTL_SECONDS: u64 = 5;
/// The interval between writes of the watched key.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the final checks to succeed.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

const FORM_HEADERS: [(&str, &str); 1] = [("Content-Type", "application/x-www-form-urlencoded")];
/// The key that is written periodically and that all the soak test's watches follow.
pub(super) const HEARTBEAT_KEY: &str = "/soak/beat";

/// A key owned by one client, with its expected value.
#[derive(Clone, Default)]
struct TrackedKey {
    /// Incremented to switch to a fresh key after a write with an unknown outcome, since that write may still apply.
    generation: u64,
    /// The last acknowledged value; `None` before the first write and after a delete.
    value: Option<u64>,
    is_outcome_unknown: bool,
}

/// State and counters shared by all clients.
pub(super) struct Clients {
    members: Vec<SocketAddr>,
    stop: AtomicBool,
    requests: AtomicU64,
    acknowledged: AtomicU64,
    lost: AtomicU64,
    no_response: AtomicU64,
}

impl Clients {
    pub(super) fn new(members: Vec<SocketAddr>) -> Clients {
        Clients {
            members,
            stop: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            no_response: AtomicU64::new(0),
        }
    }

    pub(super) fn start(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let writers = (0..CLIENT_COUNT).map(|client| {
            let own = Arc::clone(self);
            std::thread::spawn(move || own.write_loop(client))
        });
        let lease = Arc::clone(self);
        let beat = Arc::clone(self);
        writers
            .chain([
                std::thread::spawn(move || lease.ttl_write_loop()),
                std::thread::spawn(move || beat.heartbeat_loop()),
            ])
            .collect()
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    pub(super) fn lost_write_count(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// A human-readable summary of the counters.
    pub(super) fn summary(&self) -> String {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        format!(
            "{} requests, {} writes acknowledged, {} lost, {} without a response",
            count(&self.requests),
            count(&self.acknowledged),
            count(&self.lost),
            count(&self.no_response)
        )
    }

    /// Sends a request to `member`. If it fails, advances `member` to the next one for later requests.
    fn send(&self, member: &mut usize, method: &str, target: &str, body: &str) -> Option<Response> {
        let address = self.members[*member % self.members.len()];
        self.requests.fetch_add(1, Ordering::Relaxed);
        let response = request_within(address, method, target, &FORM_HEADERS, body.as_bytes(), REQUEST_TIMEOUT).ok();
        let response = response.filter(|response| response.status < 500);
        if response.is_none() {
            self.no_response.fetch_add(1, Ordering::Relaxed);
            *member += 1;
        }
        response
    }

    fn count_acknowledged_write(&self) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
    }

    /// Checks that a key has its last acknowledged value. Returns false if there was no response.
    fn check_key_value(&self, member: &mut usize, key: &str, expected: Option<u64>) -> bool {
        let target = format!("/v2/keys{key}?quorum=true");
        let Some(response) = self.send(member, "GET", &target, "") else {
            return false;
        };
        let actual: Option<u64> = match response.status {
            200 => response.json()["node"]["value"]
                .as_str()
                .and_then(|value| value.parse().ok()),
            _ => None,
        };
        if actual != expected {
            println!("{key} holds {actual:?}, but the acknowledged value is {expected:?}");
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        true
    }

    fn write_loop(&self, client: u64) {
        let mut slots = vec![TrackedKey::default(); KEYS_PER_CLIENT];
        let mut member = usize::try_from(client).unwrap_or(0);
        let mut next = Instant::now();
        let mut number = 0;
        while !self.stop.load(Ordering::Relaxed) {
            wait_for_tick(&mut next, WRITE_INTERVAL);
            number += 1;
            let at = usize::try_from(number).unwrap_or(0) % KEYS_PER_CLIENT;
            let key = |slot: &TrackedKey| format!("/soak/{client}/{at}-{}", slot.generation);
            let slot = &mut slots[at];
            if slot.is_outcome_unknown {
                // The last write to this key has an unknown outcome, so try to delete the key and switch to a
                // fresh one.
                self.send(&mut member, "DELETE", &format!("/v2/keys{}", key(slot)), "");
                *slot = TrackedKey {
                    generation: slot.generation + 1,
                    ..TrackedKey::default()
                };
            }
            let key = key(slot);
            if !self.check_key_value(&mut member, &key, slot.value) {
                continue;
            }
            let target = format!("/v2/keys{key}");
            // Every tenth write is a delete, if the key exists.
            let removed = slot.value.is_some() && number % 10 == 0;
            let response = if removed {
                self.send(&mut member, "DELETE", &target, "")
            } else {
                self.send(&mut member, "PUT", &target, &format!("value={number}"))
            };
            match response {
                Some(response) if response.status < 300 => {
                    self.count_acknowledged_write();
                    slot.value = (!removed).then_some(number);
                }
                Some(response) => {
                    println!("{key}: {} {}", response.status, response.text());
                    self.lost.fetch_add(1, Ordering::Relaxed);
                    slot.is_outcome_unknown = true;
                }
                None => slot.is_outcome_unknown = true,
            }
        }
        // Finally, check that each key has its last acknowledged value, retrying until the cluster has recovered.
        for (at, slot) in slots.iter().enumerate().filter(|(_, slot)| !slot.is_outcome_unknown) {
            let key = format!("/soak/{client}/{at}-{}", slot.generation);
            until("the final read of a key", SETTLE_TIMEOUT, || {
                self.check_key_value(&mut member, &key, slot.value).then_some(())
            });
        }
    }

    fn ttl_write_loop(&self) {
        let (mut member, mut next, mut number) = (0, Instant::now(), 0_u64);
        while !self.stop.load(Ordering::Relaxed) {
            wait_for_tick(&mut next, TTL_WRITE_INTERVAL);
            number += 1;
            let target = format!("/v2/keys/soak/ttl/{number}");
            let response = self.send(&mut member, "PUT", &target, &format!("value=1&ttl={KEY_TTL_SECONDS}"));
            if response.is_some_and(|response| response.status < 300) {
                self.count_acknowledged_write();
            }
        }
    }

    fn heartbeat_loop(&self) {
        let (mut member, mut next) = (0, Instant::now());
        while !self.stop.load(Ordering::Relaxed) {
            wait_for_tick(&mut next, HEARTBEAT_INTERVAL);
            let response = self.send(&mut member, "PUT", &format!("/v2/keys{HEARTBEAT_KEY}"), "value=1");
            if response.is_some_and(|response| response.status < 300) {
                self.count_acknowledged_write();
            }
        }
    }

    /// Checks that all TTL keys have expired on every member.
    pub(super) fn check_all(&self) -> anyhow::Result<()> {
        for member in 0..self.members.len() {
            until("the TTL keys to expire", SETTLE_TIMEOUT, || {
                let mut member = member;
                let response = self.send(&mut member, "GET", "/v2/keys/soak/ttl?quorum=true", "")?;
                let none = response.status == 404 || response.json()["node"]["nodes"].is_null();
                none.then_some(())
            });
        }
        ensure!(self.acknowledged.load(Ordering::Relaxed) > 0, "nothing was written");
        Ok(())
    }

    /// Writes the heartbeat key one last time, as the final event that every watch must see. Returns its
    /// `modifiedIndex`.
    pub(super) fn write_last_heartbeat(&self) -> anyhow::Result<u64> {
        let response = self
            .send(&mut 0, "PUT", &format!("/v2/keys{HEARTBEAT_KEY}"), "value=1")
            .context("the last write got no response")?;
        response.json()["node"]["modifiedIndex"].as_u64().context("no index")
    }
}

/// Sleeps until the next tick of a fixed interval.
fn wait_for_tick(next: &mut Instant, interval: Duration) {
    let now = Instant::now();
    if *next > now {
        std::thread::park_timeout(*next - now);
    }
    *next = Instant::now().max(*next + interval);
}
