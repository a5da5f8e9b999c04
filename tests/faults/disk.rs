//! Full disk: writes fail with 503, reads still work, no acknowledged write is lost, and the store recovers
//! once space is freed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use berth_harness::{Scratch, Store, V3JsonClient, is_full_run, need_root, request, run, until};
use serde_json::{Value, json};

use crate::berth;

/// How long a file system may take to reclaim the space of deleted files; btrfs does so every 30 s.
const SPACE_RECLAIM_TIMEOUT: Duration = Duration::from_secs(90);

/// A small dedicated file system, unmounted on drop.
pub(crate) struct SmallDisk(pub(crate) PathBuf);

impl SmallDisk {
    pub(crate) fn mount_tmpfs(dir: &Path, megabytes: usize) -> Self {
        let size = format!("size={megabytes}m");
        Self::mount(
            dir,
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "berth-test"]),
        )
    }

    /// Mounts a tmpfs with the given inode limit.
    fn with_inodes(dir: &Path, inodes: u32) -> Self {
        let inodes = format!("nr_inodes={inodes}");
        Self::mount(
            dir,
            Command::new("mount").args(["-t", "tmpfs", "-o", &inodes, "berth-test"]),
        )
    }

    /// Fills the remaining space with a ballast file and returns its path.
    fn fill(&self) -> PathBuf {
        let ballast = self.0.join("ballast");
        run(
            Command::new("dd")
                .args(["if=/dev/zero", "bs=64k"])
                .arg(format!("of={}", ballast.display())),
            Duration::from_secs(30),
        );
        ballast
    }

    /// Mounts a btrfs file system, where copy-on-write means that overwrites usually need free space too.
    fn mount_btrfs(dir: &Path, megabytes: u64) -> Self {
        let image = dir.with_extension("image");
        let file = std::fs::File::create(&image).unwrap();
        file.set_len(megabytes << 20).unwrap();
        run(
            Command::new("mkfs.btrfs").arg("-q").arg(&image),
            Duration::from_secs(30),
        )
        .ok();
        Self::mount(dir, Command::new("mount").args(["-o", "loop"]).arg(&image))
    }

    fn mount(dir: &Path, mount: &mut Command) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        run(mount.arg(dir), Duration::from_secs(30)).ok();
        Self(dir.to_path_buf())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn health_status_code(store: &Store) -> u16 {
    let response = request(store.address(), "GET", "/health", &[], b"");
    response.unwrap().status
}

fn assert_reports_full_disk(store: &Store) {
    assert_eq!(
        health_status_code(store),
        503,
        "a member that rejects writes is not healthy"
    );
    let metrics = request(store.address(), "GET", "/metrics", &[], b"").unwrap().text();
    assert!(metrics.contains("berth_disk_has_room 0\n"), "{metrics}");
    assert!(
        metrics.contains("berth_health_failures_total{reason=\"disk_full\"} 1\n"),
        "{metrics}"
    );

    let client = V3JsonClient::new(store.address());
    let disarmed = client.ok("maintenance/alarm", &json!({"action": "DEACTIVATE"}));
    assert_eq!(disarmed["alarms"], Value::Null, "only free space ends the alarm");
    assert_eq!(alarms(store)[0]["alarm"], "NOSPACE");
    let status = client.ok("maintenance/status", &json!({}));
    assert!(status["errors"].to_string().contains("alarm:NOSPACE"), "{status}");
}

fn alarms(store: &Store) -> Value {
    V3JsonClient::new(store.address()).ok("maintenance/alarm", &json!({}))["alarms"].clone()
}

#[test]
fn full_disk_rejects_writes_and_serves_reads() {
    need_root();
    let scratch = Scratch::new();
    check_full_disk_and_recovery(&SmallDisk::mount_tmpfs(&scratch.join("disk"), 96));
}

#[test]
fn full_btrfs_disk_rejects_writes_and_serves_reads() {
    need_root();
    let scratch = Scratch::new();
    check_full_disk_and_recovery(&SmallDisk::mount_btrfs(&scratch.join("disk"), 256));
}

fn check_full_disk_and_recovery(disk: &SmallDisk) {
    let mut store = Store::start_in(&berth(), &disk.0.join("store"), &[]);
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let value = format!("value={}", "x".repeat(512 * 1024));
    let ballast = disk.0.join("ballast");
    let mut acknowledged = 0;
    let refused = until("a refused write", Duration::from_secs(60), || {
        if acknowledged == 4 {
            // Simulate another program filling the disk.
            disk.fill();
        }
        let target = format!("/v2/keys/big/{acknowledged}");
        let response = request(store.address(), "PUT", &target, &form, value.as_bytes()).unwrap();
        if response.status == 201 {
            acknowledged += 1;
            return None;
        }
        Some(response)
    });
    assert_eq!(refused.status, 503, "{}", refused.text());
    assert!(refused.text().contains("disk"), "{}", refused.text());
    let read = request(store.address(), "GET", "/v2/keys/big/0", &[], b"").unwrap();
    assert_eq!(read.status, 200, "reads still work");
    assert_reports_full_disk(&store);
    std::fs::remove_file(&ballast).unwrap();
    until("a write after space is freed", SPACE_RECLAIM_TIMEOUT, || {
        let response = request(store.address(), "PUT", "/v2/keys/after", &form, b"value=1").unwrap();
        matches!(response.status, 200 | 201).then_some(())
    });
    until("a healthy member", Duration::from_secs(20), || {
        (health_status_code(&store) == 200).then_some(())
    });
    until("the end of the alarm", Duration::from_secs(20), || {
        alarms(&store).is_null().then_some(())
    });
    store.kill();
    store.restart();
    for number in 0..acknowledged {
        let response = request(store.address(), "GET", &format!("/v2/keys/big/{number}"), &[], b"").unwrap();
        assert_eq!(
            response.status, 200,
            "write {number} of {acknowledged} was acknowledged"
        );
    }
    store.stop();
}

/// A client of a store whose disk is full.
struct FullDiskStoreClient<'a>(&'a Store);

impl FullDiskStoreClient<'_> {
    fn put(&self, key: &str, form: &str) -> u16 {
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        let target = format!("/v2/keys{key}");
        let response = request(self.0.address(), "PUT", &target, &headers, form.as_bytes());
        response.unwrap().status
    }

    fn has_key(&self, key: &str) -> bool {
        let target = format!("/v2/keys{key}");
        let response = request(self.0.address(), "GET", &target, &[], b"");
        response.unwrap().status == 200
    }

    /// Uses up the disk space that the store keeps for TTL renewals, by rewriting `key` in large transactions
    /// until they are rejected. Meanwhile refreshes the TTL of the key `kept`.
    fn exhaust_renewal_space(&self, key: &str, kept: &str) {
        let write = format!(
            r#"{{"action":"set","key":"{key}","ttl":100,"value":"{}"}}"#,
            "x".repeat(4 << 10)
        );
        let document = format!(r#"{{"writes":[{}]}}"#, vec![write; 100].join(","));
        let headers = [("Content-Type", "application/json")];
        until("a refused renewal", Duration::from_secs(60), || {
            self.put(kept, "refresh=true&ttl=2&prevExist=true");
            let address = self.0.address();
            let response = request(address, "POST", "/berth/transaction", &headers, document.as_bytes()).unwrap();
            (response.status == 503).then_some(())
        });
    }
}

#[test]
fn refreshed_keys_survive_a_full_disk() {
    need_root();
    let scratch = Scratch::new();
    let disk = SmallDisk::mount_tmpfs(&scratch.join("disk"), 96);
    let store = Store::start_in(&berth(), &disk.0.join("store"), &[]);
    let client = FullDiskStoreClient(&store);
    for key in ["/kept", "/left"] {
        assert_eq!(client.put(key, "value=1&ttl=2"), 201);
    }
    assert_eq!(client.put("/renewed-by-all", "value=1&ttl=100"), 201);
    let ballast = disk.fill();
    until("a refused write", Duration::from_secs(20), || {
        client.put("/kept", "refresh=true&ttl=2&prevExist=true");
        (client.put("/plain", "value=1") == 503).then_some(())
    });
    // Even with a full disk, keys whose TTL is refreshed stay and the others expire.
    until("an unrefreshed key to expire", Duration::from_secs(20), || {
        assert_eq!(client.put("/kept", "refresh=true&ttl=2&prevExist=true"), 200);
        (!client.has_key("/left")).then_some(())
    });
    // Once the disk has no space even for TTL renewals, the store stops expiring keys. Filling the Raft log
    // is slow, so only full test runs check this.
    if is_full_run() {
        client.exhaust_renewal_space("/renewed-by-all", "/kept");
        let started = std::time::Instant::now();
        until("the key's TTL to elapse", Duration::from_secs(20), || {
            assert!(client.has_key("/kept"), "{}", store.log());
            (started.elapsed() > Duration::from_secs(4)).then_some(())
        });
        assert_eq!(client.put("/kept", "refresh=true&ttl=2&prevExist=true"), 503);
    }
    std::fs::remove_file(ballast).unwrap();
    until("a renewal after space is freed", SPACE_RECLAIM_TIMEOUT, || {
        (client.put("/kept", "refresh=true&ttl=2&prevExist=true") == 200).then_some(())
    });
    until("an unrefreshed key to expire", Duration::from_secs(20), || {
        (!client.has_key("/kept")).then_some(())
    });
}

#[test]
fn inode_exhaustion_has_its_own_error_message() {
    need_root();
    let scratch = Scratch::new();
    let disk = SmallDisk::with_inodes(&scratch.join("disk"), 4);
    let data = disk.0.join("store").display().to_string();
    let expected = format!("no free inodes on {}, see df -i", disk.0.display());
    let listen = ["--listen-client", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"];
    let args = [&["store", "--data-dir", &data], &listen[..]].concat();
    berth().run(&args).assert_fails(&expected);
}

#[test]
fn a_lost_log_directory_is_not_taken_for_a_full_disk() {
    let scratch = Scratch::new();
    let data = scratch.join("store");
    let store = Store::start_in(&berth(), &data, &[]);

    std::fs::rename(data.join("log"), scratch.join("gone")).unwrap();
    until("the store's exit with the cause", Duration::from_secs(60), || {
        let log = store.log();
        (log.contains("exiting") && log.contains("no such file or directory")).then_some(())
    });
}
