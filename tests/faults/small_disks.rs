//! A member on a disk of the size that the manual asks for compacts its way out of every shortage.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use berth_harness::{
    Cluster, Response, Scratch, Store, V3JsonClient, base64, choose_random_seed, need_root, request_within, run,
    short_or_full, until,
};
use serde_json::json;

use crate::berth;
use crate::disk::SmallDisk;

/// Longer than a write waits for space, and than the delay after a failed snapshot.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The largest value that fits in a request of either API.
const MAX_VALUE_BYTES: usize = (3 << 19) - 1_000;

/// The least that the manual counts for a key with its value.
const MIN_KEY_BYTES: usize = 50;

/// The manual's rule: seven times the keys and values, plus 100 MB.
fn planned_mebibytes(key_bytes: usize) -> usize {
    (7 * key_bytes + 100_000_000) >> 20
}

fn send(store: &Store, method: &str, key: &str, body: &str) -> Response {
    let (target, form) = (
        format!("/v2/keys/{key}"),
        [("Content-Type", "application/x-www-form-urlencoded")],
    );
    request_within(store.address(), method, &target, &form, body.as_bytes(), TIMEOUT).unwrap()
}

/// A client that knows what the store must hold.
struct Client {
    store: Store,
    random: fastrand::Rng,
    values: BTreeMap<String, String>,
    /// The size of the one v3 key and its history.
    v3_bytes: usize,
}

impl Client {
    fn v2_bytes(&self) -> usize {
        self.values.values().map(|value| MIN_KEY_BYTES + value.len()).sum()
    }

    /// A value whose length is as likely to have any number of digits, up to `max_bytes`.
    fn random_value(&mut self, max_bytes: usize) -> String {
        let max_bytes = max_bytes >> self.random.choice([0, 0, 0, 1, 3, 6, 10, 20]).unwrap();
        let letter = self.random.lowercase().to_string();
        letter.repeat(self.random.usize(..=max_bytes))
    }

    fn put(&mut self, key: String, value: String) -> Result<(), String> {
        let response = send(&self.store, "PUT", &key, &format!("value={value}"));
        if response.status == 503 && response.text().contains("disk") {
            return Err(response.text());
        }
        assert!(response.status < 300, "{}", response.text());
        self.values.insert(key, value);
        Ok(())
    }

    fn delete_down_to(&mut self, bytes: usize) {
        while self.v2_bytes() > bytes {
            let key = self.random.choice(self.values.keys()).unwrap().clone();
            let response = send(&self.store, "DELETE", &key, "");
            assert_eq!(response.status, 200, "{}\n{}", response.text(), self.store.log());
            self.values.remove(&key);
        }
    }

    /// Writes `total` bytes, while the keys stay within `planned`. No write may fail.
    fn write_within(&mut self, planned: usize, total: usize) {
        let max_bytes = self.random.usize(MAX_VALUE_BYTES / 8..=MAX_VALUE_BYTES);
        let mut written = 0;
        while written < total {
            let value = self.random_value(max_bytes);
            let bytes = MIN_KEY_BYTES + value.len();
            written += bytes;

            if self.random.u8(..8) == 0 {
                self.put_v3(&value, planned / 4);
                continue;
            }
            self.delete_down_to(planned.saturating_sub(self.v3_bytes + bytes));
            let key = format!("k{}", self.random.u8(..));
            if let Err(error) = self.put(key, value) {
                panic!("after {written} bytes: {error}\n{}", self.store.log());
            }
        }
    }

    /// Writes the v3 key, and compacts its history once that exceeds `max_bytes`.
    fn put_v3(&mut self, value: &str, max_bytes: usize) {
        let client = V3JsonClient::new(self.store.address());
        let value = &value[..value.len().min(max_bytes / 2)];
        let revision = client
            .put("key", value)
            .unwrap_or_else(|error| panic!("{error}\n{}", self.store.log()));

        self.v3_bytes += MIN_KEY_BYTES + value.len();
        if self.v3_bytes > max_bytes / 2 {
            client.ok("kv/compaction", &json!({"revision": revision}));
            self.v3_bytes = MIN_KEY_BYTES + value.len();
        }
    }

    /// Adds keys until the disk has no space for them.
    fn overfill(&mut self, disk_bytes: usize) {
        loop {
            let (key, value) = (
                format!("extra{}", self.random.u64(..)),
                self.random_value(MAX_VALUE_BYTES),
            );
            if self.put(key, value).is_err() {
                return;
            }
            assert!(self.v2_bytes() < disk_bytes, "more was accepted than the disk holds");
        }
    }

    fn maybe_crash(&mut self) {
        if self.random.bool() {
            self.store.kill();
            self.store.restart();
        }
    }

    fn assert_has_all_values(&self) {
        let listing = send(&self.store, "GET", "", "").json();
        let nodes = listing["node"]["nodes"].as_array().cloned().unwrap_or_default();
        assert_eq!(nodes.len(), self.values.len());
        for node in nodes {
            let key = &node["key"].as_str().unwrap()[1..];
            assert!(node["value"] == self.values[key], "{key} has another value");
        }
    }
}

#[test]
fn values_of_random_sizes_never_need_a_person_once_the_keys_fit() {
    need_root();
    let first_seed = choose_random_seed(1);
    for seed in first_seed..first_seed + short_or_full(2, 6) {
        let mut random = fastrand::Rng::with_seed(seed);
        let planned = random.usize(2 << 20..short_or_full(12 << 20, 64 << 20));
        let mebibytes = planned_mebibytes(planned);
        println!("seed {seed}: {planned} bytes of keys on {mebibytes} MiB");

        let scratch = Scratch::new();
        let disk = SmallDisk::mount_tmpfs(&scratch.join("disk"), mebibytes);
        let mut client = Client {
            store: Store::start_in(&berth(), &disk.0, &[]),
            random,
            values: BTreeMap::new(),
            v3_bytes: 0,
        };
        for _ in 0..short_or_full(1, 3) {
            client.write_within(planned, mebibytes << 20);
            client.maybe_crash();
            client.overfill(mebibytes << 20);
            client.maybe_crash();
            client.delete_down_to(planned - client.v3_bytes - MIN_KEY_BYTES);
            client.maybe_crash();
            until("a write once the keys fit", TIMEOUT, || {
                client.put("k0".to_owned(), String::new()).ok()
            });
        }

        client.write_within(planned, mebibytes << 20);
        client.store.kill();
        client.store.restart();
        client.assert_has_all_values();
    }
}

#[test]
fn a_start_compacts_a_log_that_has_filled_the_disk() {
    need_root();
    let scratch = Scratch::new();
    let disk = SmallDisk::mount_tmpfs(&scratch.join("disk"), 1_024);
    let mut store = Store::start_in(&berth(), &disk.0, &["--memory-budget", "16g"]);
    let body = format!("value={}", "x".repeat(1 << 20));
    for _ in 0..60 {
        assert!(send(&store, "PUT", "key", &body).status < 300);
    }
    store.stop();

    // This is how 0.3.0 leaves a small disk: no snapshot, and an event history that is too large for one.
    assert_eq!(std::fs::read_dir(disk.0.join("snapshots")).unwrap().count(), 0);
    let size = format!("remount,size={}m", planned_mebibytes(1 << 20));
    run(Command::new("mount").args(["-o", &size]).arg(&disk.0), TIMEOUT).ok();
    store.restart();
    for _ in 0..60 {
        let response = send(&store, "PUT", "key", &body);
        assert_eq!(response.status, 200, "{}\n{}", response.text(), store.log());
    }

    // The snapshot lacks the old events, and a watch says so instead of skipping them.
    store.kill();
    store.restart();
    let watch = send(&store, "GET", "key?wait=true&waitIndex=10", "");
    assert_eq!(watch.json()["errorCode"], 401);
}

#[test]
fn a_follower_on_a_small_disk_keeps_up_and_takes_a_snapshot_of_a_larger_history() {
    const SMALL: usize = 2;
    need_root();
    let scratch = Scratch::new();
    let _disk = SmallDisk::mount_tmpfs(&scratch.join("m2"), planned_mebibytes(1 << 20));
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &["--election-timeout", "3000"]);
    cluster.wait_all_healthy();
    cluster.stop(SMALL);
    let leader = cluster.leader();
    cluster.restart(SMALL);

    let body = format!("value={}", "x".repeat(1 << 20));
    let write = |cluster: &Cluster, mebibytes: usize, mark: &str| {
        for _ in 0..mebibytes {
            assert!(cluster.request(leader, "PUT", "/v2/keys/key", &body).unwrap().status < 300);
        }
        assert_eq!(cluster.request(leader, "PUT", mark, "value=1").unwrap().status, 201);
    };
    let wait_for = |cluster: &Cluster, mark: &str| {
        until("the follower to catch up", TIMEOUT, || {
            (cluster.request(SMALL, "GET", mark, "").ok()?.status == 200).then_some(())
        });
    };
    write(&cluster, 110, "/v2/keys/first");
    wait_for(&cluster, "/v2/keys/first");

    cluster.stop(SMALL);
    cluster.wait_given_up(SMALL);
    // Failed comparisons lengthen the log beyond what the leader keeps, without adding to its history.
    for _ in 0..150 {
        let response = cluster.request(leader, "PUT", "/v2/keys/key?prevIndex=1", &body);
        assert_eq!(response.unwrap().status, 412);
    }
    write(&cluster, 0, "/v2/keys/second");
    cluster.restart(SMALL);
    wait_for(&cluster, "/v2/keys/second");
    assert!(cluster.log(SMALL).contains("snapshot received"));
    cluster.wait_healthy(SMALL);
}

#[test]
fn the_v3_history_is_compacted_when_it_fills_the_disk() {
    need_root();
    let scratch = Scratch::new();
    let disk = SmallDisk::mount_tmpfs(&scratch.join("disk"), planned_mebibytes(1 << 20));
    let store = Store::start_in(&berth(), &disk.0, &[]);
    let client = V3JsonClient::new(store.address());
    let put = json!({"key": base64("key"), "value": base64("x".repeat(1 << 20))});

    for _ in 0..short_or_full(40, 200) {
        until("an accepted put", TIMEOUT, || client.call("kv/put", &put).ok());
    }
    let first = client.call("kv/range", &json!({"key": base64("key"), "revision": 2}));
    assert!(first.is_err_and(|error| error.contains("compacted")));
}
