//! Tests migration from etcd to Berth and back, using snapshots and `berth import --etcd`.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_harness::{Berth, CommandOutput, Process, Scratch, Store, request, run, short_or_full, until};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::network::run_in_new_netns;
use crate::programs::{
    LONG_TIMEOUT, SHORT_TIMEOUT, command_with_clean_env, install_once, require_package, source_path,
};

const ROOT_USER_ARGS: [&str; 2] = ["--user", "root:secret"];

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// The binaries of one etcd release.
struct EtcdRelease {
    dir: PathBuf,
    /// The program that restores snapshots.
    restore_tool: &'static str,
}

impl EtcdRelease {
    fn system_installed() -> Self {
        require_package("/usr/bin/etcd", "etcd-server");
        require_package("/usr/bin/etcdctl", "etcd-client");
        Self {
            dir: "/usr/bin".into(),
            restore_tool: "etcdctl",
        }
    }

    /// etcd 3.5, with etcdutl.
    fn debian_13() -> Self {
        let unpacked = etcd_3_5_dir();
        Self {
            dir: unpacked.join("usr/bin"),
            restore_tool: "etcdutl",
        }
    }

    /// Starts etcd with the data directory `data`, which may be new. The peer port is `port + 1`.
    fn start(&self, data: &Path, port: u16) -> (Process, Client) {
        let mut etcd = command_with_clean_env(self.dir.join("etcd"), data.parent().unwrap());
        let url = format!("http://127.0.0.1:{port}");
        etcd.args(["--heartbeat-interval=20", "--election-timeout=200", "--bcrypt-cost=4"])
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .arg(format!("--listen-peer-urls=http://127.0.0.1:{}", port + 1))
            .arg("--data-dir")
            .arg(data);
        let mut process = Process::start(&mut etcd, &data.with_extension("log"));
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        until("etcd's health", LONG_TIMEOUT, || {
            assert!(process.exit_status().is_none(), "etcd exited: {}", process.output());
            let response = request(address, "GET", "/health", &[], b"").ok()?;
            response.text().contains("true").then_some(())
        });
        (process, self.client(address))
    }

    fn client(&self, address: SocketAddr) -> Client {
        Client {
            etcdctl: self.dir.join("etcdctl"),
            address,
        }
    }

    /// Verifies a snapshot's bbolt pages and restores it into a data directory.
    fn restore(&self, snapshot: &Path, data: &Path) {
        let tool = |args: &[&str]| {
            let mut tool = command_with_clean_env(self.dir.join(self.restore_tool), data.parent().unwrap());
            run(tool.arg("snapshot").args(args).arg(snapshot), LONG_TIMEOUT).ok();
        };
        tool(&["status"]);
        tool(&["restore", "--data-dir", path_str(data)]);
    }
}

/// A client that uses etcdctl, and the JSON gateway for bulk operations.
struct Client {
    etcdctl: PathBuf,
    address: SocketAddr,
}

impl Client {
    fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    fn run(&self, user: &[&str], args: &str) -> CommandOutput {
        let mut etcdctl = command_with_clean_env(&self.etcdctl, Path::new("/"));
        etcdctl.args(["--endpoints", &self.url()]).args(user);
        run(etcdctl.args(args.split(' ')), LONG_TIMEOUT)
    }

    fn run_ok(&self, args: &str) {
        self.run(&[], args).ok();
    }

    /// Posts to the JSON gateway and returns the response without its `header` field.
    fn post(&self, path: &str, body: &Value) -> Value {
        let mut response = self.post_raw(path, body);
        response.as_object_mut().unwrap().remove("header");
        response
    }

    fn post_raw(&self, path: &str, body: &Value) -> Value {
        let headers = [("Content-Type", "application/json")];
        let body = body.to_string();
        let response = request(self.address, "POST", &format!("/v3/{path}"), &headers, body.as_bytes()).unwrap();
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json()
    }

    fn revision(&self) -> i64 {
        let response = self.post_raw("kv/range", &json!({"key": "AA=="}));
        response["header"]["revision"].as_str().unwrap().parse().unwrap()
    }

    fn keys_at_revision(&self, revision: i64) -> Value {
        self.post(
            "kv/range",
            &json!({"key": "AA==", "range_end": "AA==", "revision": revision}),
        )
    }

    /// Keys with their values and leases, without revisions.
    fn keys_without_revisions(&self) -> Vec<[Value; 3]> {
        let keys = self.keys_at_revision(0)["kvs"].as_array().cloned().unwrap_or_default();
        keys.iter()
            .map(|kv| ["key", "value", "lease"].map(|name| kv[name].clone()))
            .collect()
    }

    /// The `hashkv` hash and compact revision at several revisions, starting at `first`.
    fn hashes(&self, first: i64) -> Vec<[Value; 2]> {
        let last = self.revision();
        let hash = |at: i64| {
            let output = self.run(&[], &format!("endpoint hashkv --rev {at} -w json"));
            let response: Value = serde_json::from_str(output.ok()).unwrap();
            let response = &response[0]["HashKV"];
            assert!(response["hash"].is_u64(), "{response}");
            ["hash", "compact_revision"].map(|name| response[name].clone())
        };
        let revisions = [first, first + 3].into_iter().filter(|at| *at < last);
        revisions.chain([0]).map(hash).collect()
    }

    /// Runs random put and delete transactions over a few hundred keys. Some values span several bbolt pages.
    fn run_random_transactions(&self, seed: u64, transactions: usize) {
        let mut random = fastrand::Rng::with_seed(seed);
        for _ in 0..transactions {
            let keys = random.choose_multiple(0..300_u16, 30);
            let operations = keys.iter().map(|number| {
                let key = STANDARD.encode([&b"k\xff\0"[..], &number.to_be_bytes()].concat());
                let length = *random.choice(&[0, 5, 5, 5, 60, 60, 700, 9000]).unwrap();
                let value = STANDARD.encode(vec![random.u8(..); length]);
                match random.u8(..6) {
                    0 => json!({"request_delete_range": {"key": key}}),
                    1 => json!({"request_put": {"key": key, "value": value, "lease": "7"}}),
                    _ => json!({"request_put": {"key": key, "value": value}}),
                }
            });
            self.post("kv/txn", &json!({"success": operations.collect::<Vec<_>>()}));
        }
    }

    fn grant_lease(&self, id: u8, ttl: u32) {
        self.post("lease/grant", &json!({"ID": id, "TTL": ttl}));
    }

    fn granted_ttl(&self, id: u8) -> Value {
        self.post("lease/timetolive", &json!({"ID": id}))["grantedTTL"].clone()
    }

    fn compact(&self, revision: i64) {
        self.post("kv/compaction", &json!({"revision": revision, "physical": true}));
    }

    fn enable_auth(&self) {
        self.run_ok("user add root:secret");
        self.run_ok("user grant-role root root");
        self.run_ok("auth enable");
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn run_berth_restore(file: &Path, data: &Path, flags: &[&str]) -> CommandOutput {
    berth().run(&[&["restore", path_str(file), "--data-dir", path_str(data)], flags].concat())
}

/// Saves a snapshot, and starts a store from it.
fn migrate_by_snapshot(from: &Client, user: &[&str], data: &Path) -> Store {
    let file = data.with_extension("db");
    from.run(user, &format!("snapshot save {}", path_str(&file))).ok();
    run_berth_restore(&file, data, &[]).ok();
    Store::start_in(&berth(), data, &[])
}

fn assert_same_keys_and_hashes(one: &Client, other: &Client, first: i64) {
    assert_eq!(one.revision(), other.revision());
    assert_eq!(one.hashes(first), other.hashes(first));
    for revision in [first, 0] {
        assert!(
            one.keys_at_revision(revision) == other.keys_at_revision(revision),
            "the keys differ at {revision}"
        );
    }
    assert_eq!([7, 8].map(|id| other.granted_ttl(id)), ["600", "700"]);
}

fn assert_round_trip(release: &EtcdRelease) {
    let scratch = Scratch::new();
    let (_process, etcd) = release.start(&scratch.join("old"), 2379);
    etcd.grant_lease(7, 600);
    etcd.grant_lease(8, 700);
    etcd.run_random_transactions(1, short_or_full(20, 400));
    let uncompacted = migrate_by_snapshot(&etcd, &[], &scratch.join("whole"));
    let uncompacted = release.client(uncompacted.address());
    assert_same_keys_and_hashes(&etcd, &uncompacted, 1);

    // After identical writes and compaction, etcd and Berth must report the same hashes.
    let compacted = etcd.revision() - 5;
    for side in [&etcd, &uncompacted] {
        side.run_random_transactions(2, 5);
        side.compact(compacted);
    }
    assert_same_keys_and_hashes(&etcd, &uncompacted, compacted + 1);

    let store = migrate_by_snapshot(&etcd, &[], &scratch.join("compacted"));
    let ours = release.client(store.address());
    assert_same_keys_and_hashes(&etcd, &ours, compacted + 1);
    assert!(etcd.keys_at_revision(compacted) == ours.keys_at_revision(compacted));
    ours.run(&[], &format!("get k --rev {}", compacted - 1))
        .assert_fails("has been compacted");
    ours.run(&[], &format!("endpoint hashkv --rev {}", compacted - 1))
        .assert_fails("has been compacted");
    ours.run(&[], "endpoint hashkv --rev 99999")
        .assert_fails("future revision");

    ours.run_random_transactions(3, 10);
    let compacted = ours.revision() - 4;
    ours.compact(compacted);
    let file = scratch.join("back.db");
    ours.run_ok(&format!("snapshot save {}", path_str(&file)));
    release.restore(&file, &scratch.join("new"));
    let (_process, back) = release.start(&scratch.join("new"), 2479);
    assert_same_keys_and_hashes(&ours, &back, compacted + 1);

    // Make etcd split and merge the bbolt pages that Berth wrote, and check that keys are still attached to
    // their lease.
    for side in [&ours, &back] {
        side.run_random_transactions(4, 5);
        side.run_ok("lease revoke 7");
        side.grant_lease(7, 600);
        side.compact(side.revision() - 1);
    }
    assert_same_keys_and_hashes(&ours, &back, ours.revision());
    // Also compare the hashes after deleting all keys, because etcd hashes an empty keyspace as a special case.
    for side in [&ours, &back] {
        side.post("kv/deleterange", &json!({"key": "AA==", "range_end": "AA=="}));
    }
    assert_same_keys_and_hashes(&ours, &back, ours.revision() - 1);
}

#[test]
fn snapshot_round_trip_with_etcd_3_4_preserves_hashes() {
    let release = EtcdRelease::system_installed();
    run_in_new_netns(|| assert_round_trip(&release));
}

#[test]
fn snapshot_round_trip_with_etcd_3_5_preserves_hashes() {
    let release = EtcdRelease::debian_13();
    run_in_new_netns(|| assert_round_trip(&release));
}

fn assert_auth_enforced(client: &Client) {
    let app = ["--user", "app:word"];
    client.run(&[], "get app/a").assert_fails("user name is empty");
    client
        .run(&["--user", "app:wrong"], "get app/a")
        .assert_fails("authentication failed");
    assert_eq!(client.run(&app, "get app/a --print-value-only").ok(), "1");
    client.run(&app, "put app/a 2").assert_fails("permission denied");
    client.run(&app, "put inbox 2").ok();
    client.run(&app, "get other").assert_fails("permission denied");
    client.run(&app, "endpoint hashkv").assert_fails("permission denied");
    assert!(client.run(&ROOT_USER_ARGS, "user get cert").ok().contains("reader"));
}

#[test]
fn auth_survives_snapshot_round_trip_and_backup() {
    let release = EtcdRelease::system_installed();
    run_in_new_netns(|| {
        let scratch = Scratch::new();
        let (_process, etcd) = release.start(&scratch.join("old"), 2379);
        for args in [
            "put app/a 1",
            "role add reader",
            "role grant-permission reader --prefix read app/",
            "role grant-permission reader write inbox",
            "user add app:word",
            "user grant-role app reader",
            "user add cert --no-password",
            "user grant-role cert reader",
        ] {
            etcd.run_ok(args);
        }
        etcd.enable_auth();
        let store = migrate_by_snapshot(&etcd, &ROOT_USER_ARGS, &scratch.join("store"));
        let ours = release.client(store.address());
        assert_auth_enforced(&ours);
        for method in ["GET", "PUT"] {
            let response = request(store.address(), method, "/v2/keys/a", &[], b"").unwrap();
            assert_eq!(response.status, 401, "{}", response.text());
        }
        // etcd must accept a password hash generated by Berth.
        for args in ["user delete app", "user add app:word", "user grant-role app reader"] {
            ours.run(&ROOT_USER_ARGS, args).ok();
        }
        let file = scratch.join("back.db");
        let save = format!("snapshot save {}", path_str(&file));
        ours.run(&["--user", "app:word"], &save)
            .assert_fails("permission denied");
        ours.run(&ROOT_USER_ARGS, &save).ok();
        release.restore(&file, &scratch.join("new"));
        let (_process, back) = release.start(&scratch.join("new"), 2479);
        assert_auth_enforced(&back);

        let backup = scratch.join("backup");
        berth()
            .run(&[
                "--endpoints",
                &store.url(),
                "-u",
                ROOT_USER_ARGS[1],
                "backup",
                path_str(&backup),
            ])
            .ok();
        run_berth_restore(&backup, &scratch.join("restored"), &[]).ok();
        let restored = Store::start_in(&berth(), &scratch.join("restored"), &[]);
        assert_auth_enforced(&release.client(restored.address()));
    });
}

#[test]
fn backup_includes_v3_history_and_leases() {
    let (release, scratch) = (EtcdRelease::system_installed(), Scratch::new());
    let store = Store::start(&berth(), &scratch);
    let ours = release.client(store.address());
    ours.grant_lease(7, 600);
    ours.grant_lease(8, 700);
    ours.run_random_transactions(1, 12);
    ours.compact(6);
    let backup = scratch.join("backup");
    berth()
        .run(&["--endpoints", &store.url(), "backup", path_str(&backup)])
        .ok();
    run_berth_restore(&backup, &scratch.join("restored"), &[]).ok();
    let restored = Store::start_in(&berth(), &scratch.join("restored"), &[]);
    let restored = release.client(restored.address());
    assert_same_keys_and_hashes(&ours, &restored, 6);
    let hash = |side: &Client| side.post("maintenance/hash", &json!({}));
    let before = hash(&ours);
    assert_eq!(hash(&restored), before);
    for side in [&ours, &restored] {
        side.run_ok("lease revoke 7");
    }
    assert!(ours.keys_at_revision(0) == restored.keys_at_revision(0));
    assert_ne!(hash(&ours), before);
}

#[test]
fn corrupt_snapshot_is_rejected_and_leaves_no_data_dir() {
    let scratch = Scratch::new();
    let valid = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus/bolt/etcd_3_5");
    let valid = fs::read(valid).unwrap();
    let (file, data) = (scratch.join("snapshot.db"), scratch.join("data"));
    let mut changed = valid.clone();
    changed[9000] ^= 1;
    let without_checksum = &valid[..valid.len() - 32];
    for (bytes, message) in [
        (&changed[..], "the checksum at its end does not match"),
        (&valid[..10_000], "the file is truncated"),
        (without_checksum, "--skip-hash-check"),
    ] {
        fs::write(&file, bytes).unwrap();
        run_berth_restore(&file, &data, &[]).assert_fails(message);
        assert!(!data.exists());
    }
    let output = run_berth_restore(&file, &data, &["--skip-hash-check"]);
    assert!(output.ok().contains("6 keys of v3 at revision 13"), "{}", output.stdout);
}

#[test]
fn import_copies_a_running_etcd_and_follows_it() {
    let release = EtcdRelease::system_installed();
    run_in_new_netns(|| {
        let scratch = Scratch::new();
        let (mut process, etcd) = release.start(&scratch.join("old"), 2379);
        let store = Store::start(&berth(), &scratch);
        let (ours, from, to) = (release.client(store.address()), etcd.url(), store.url());
        let import = ["--endpoints", &to, "import", "--etcd", &from];
        etcd.grant_lease(7, 600);
        etcd.grant_lease(8, 700);
        etcd.run_random_transactions(1, 20);
        berth().run(&import).ok();
        assert!(
            ours.keys_without_revisions() == etcd.keys_without_revisions() && ours.keys_without_revisions().len() > 150
        );
        assert_eq!([7, 8].map(|id| ours.granted_ttl(id)), ["600", "700"]);
        berth()
            .run(&["--endpoints", &to, "import", "--etcd", &to])
            .assert_fails("the same cluster");

        let mut following = berth().command(&[&import[..], &["--follow"]].concat());
        let mut following = Process::start(&mut following, &scratch.join("import.log"));
        until("the first copy", SHORT_TIMEOUT, || {
            following.output().contains("following").then_some(())
        });
        etcd.run_random_transactions(2, 5);
        process.kill();
        let (_process, etcd) = release.start(&scratch.join("old"), 2379);
        assert_imported_lease_is_kept_alive(&etcd, &ours);
        etcd.run_random_transactions(3, 5);
        etcd.run_ok("lease revoke 7");
        following.signal(Signal::SIGINT);
        assert!(following.wait(SHORT_TIMEOUT).success(), "{}", following.output());
        assert!(ours.keys_without_revisions() == etcd.keys_without_revisions());

        etcd.enable_auth();
        berth().run(&import).assert_fails("without --etcd-user");
        let import = [&import[..], &["--etcd-user", ROOT_USER_ARGS[1]]].concat();
        berth().run(&import).assert_fails("anyone could read the keys here");
        ours.enable_auth();
        let mut following = berth().command(&[&["-u", ROOT_USER_ARGS[1]], &import[..], &["--follow"]].concat());
        let mut following = Process::start(&mut following, &scratch.join("guarded.log"));
        until("the first copy", SHORT_TIMEOUT, || {
            following.output().contains("following").then_some(())
        });
        etcd.run(&ROOT_USER_ARGS, "put late 1").ok();
        assert!(following.stop().success(), "{}", following.output());
        assert_eq!(ours.run(&ROOT_USER_ARGS, "get late --print-value-only").ok(), "1");
    });
}

/// Checks that renewing a lease in etcd keeps its imported copy in Berth alive: it must outlive a newer,
/// unrenewed Berth lease with the same TTL.
fn assert_imported_lease_is_kept_alive(etcd: &Client, ours: &Client) {
    let renew = || etcd.post("lease/keepalive", &json!({"ID": 9}));
    etcd.grant_lease(9, 2);
    etcd.post("kv/put", &json!({"key": "bG9jaw==", "lease": 9}));
    let key_exists = || ours.post("kv/range", &json!({"key": "bG9jaw=="}))["count"] == "1";
    until("the leased key", SHORT_TIMEOUT, || {
        renew();
        key_exists().then_some(())
    });
    ours.grant_lease(10, 2);
    until("the other lease to expire", SHORT_TIMEOUT, || {
        renew();
        ours.granted_ttl(10).is_null().then_some(())
    });
    assert!(key_exists());
    etcd.run_ok("lease revoke 9");
}

/// The unpacked packages of etcd 3.5.
pub(crate) fn etcd_3_5_dir() -> PathBuf {
    install_once("etcd-debian-13", |dir| {
        let mut script = Command::new(source_path("debian13.sh"));
        script.arg(dir).args(["etcd-server", "etcd-client"]);
        script
    })
}
