//! `berth backup` of a live store and `berth restore` into a new cluster.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Cluster, CommandOutput, Process, Scratch, Store, free_port, request, run, until};

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

fn put(store: SocketAddr, key: &str, form: &str) -> u64 {
    let kind = [("Content-Type", "application/x-www-form-urlencoded")];
    let response = request(store, "PUT", &format!("/v2/keys{key}"), &kind, form.as_bytes()).unwrap();
    assert!(matches!(response.status, 200 | 201), "{key}: {}", response.text());
    response.json()["node"]["modifiedIndex"].as_u64().unwrap()
}

fn get(store: SocketAddr, target: &str) -> serde_json::Value {
    request(store, "GET", &format!("/v2/keys{target}"), &[], b"")
        .unwrap()
        .json()
}

fn cluster_id(store: SocketAddr) -> String {
    let response = request(store, "GET", "/v2/members", &[], b"").unwrap();
    response.header("x-etcd-cluster-id").unwrap().to_owned()
}

/// Checks that both the restore and `berth serve` advise running `berth store` on the restored directory.
/// `berth serve` cannot use it: it expects the store in a subdirectory and would start empty.
fn assert_next_step_hint(restored: &CommandOutput, to: &str) {
    let next = format!("berth store --data-dir {to}");
    assert!(restored.stdout.contains(&next), "{}", restored.stdout);
    let dev = berth().run(&["serve", "--data-dir", to]);
    assert!(dev.code == 1 && dev.stderr.contains(&next), "{}", dev.stderr);
}

#[test]
fn restore_preserves_indexes_ttls_and_history() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    let at = store.address();
    put(at, "/a", "value=1");
    let changed = put(at, "/a", "value=2");
    put(at, "/dir/_hidden", "value=h");
    put(at, "/lease", "value=l&ttl=300");
    for number in 0..200 {
        put(at, &format!("/many/{number}"), &format!("value={}", "x".repeat(3_000)));
    }
    let file = scratch.join("backup");
    let name = file.to_str().unwrap();
    let url = store.url();
    let run = |args: &[&str]| berth().run(&[&["--endpoint", &url], args].concat());
    let taken = run(&["backup", name]);
    assert!(taken.ok().contains("keys and directories at index"), "{}", taken.stdout);
    let again = run(&["backup", name]);
    assert_eq!(again.code, 1);
    assert!(again.stderr.contains("already exists"), "{}", again.stderr);
    put(at, "/after", "value=no");
    let everything = |at| {
        let mut tree = get(at, "/?recursive=true&sorted=true");
        remove_ttl_fields(&mut tree);
        tree
    };
    request(at, "DELETE", "/v2/keys/after", &[], b"").unwrap();
    let (before, old) = (everything(at), cluster_id(at));
    store.stop();
    let data = scratch.join("restored");
    let to = data.to_str().unwrap();
    let restored = berth().run(&["restore", name, "--data-dir", to, "--name", "fresh"]);
    assert!(restored.ok().contains("of the new cluster"), "{}", restored.stdout);
    assert_next_step_hint(&restored, to);
    let twice = berth().run(&["restore", name, "--data-dir", to]);
    assert!(
        twice.code == 1 && twice.stderr.contains("the directory is not empty"),
        "{}",
        twice.stderr
    );
    let mut fresh = Store::start_in(&berth(), &data, &["--name", "fresh"]);
    let at = fresh.address();
    assert_eq!(everything(at), before);
    assert_ne!(cluster_id(at), old);
    assert_eq!(get(at, "/dir/_hidden")["node"]["value"], "h");
    let ttl = get(at, "/lease")["node"]["ttl"].as_u64().unwrap();
    assert!((1..=300).contains(&ttl), "{ttl}");
    let event = get(at, &format!("/a?wait=true&waitIndex={changed}"));
    assert_eq!(
        (event["action"].as_str(), event["node"]["value"].as_str()),
        (Some("set"), Some("2"))
    );
    assert!(put(at, "/a", "value=3") > changed);
    fresh.kill();
    fresh.restart();
    assert_eq!(get(at, "/a")["node"]["value"], "3");
}

/// Removes TTL fields, which count down while the test runs.
fn remove_ttl_fields(node: &mut serde_json::Value) {
    match node {
        serde_json::Value::Object(fields) => {
            fields.remove("ttl");
            fields.remove("expiration");
            fields.values_mut().for_each(remove_ttl_fields);
        }
        serde_json::Value::Array(list) => list.iter_mut().for_each(remove_ttl_fields),
        serde_json::Value::Null
        | serde_json::Value::Bool(_)
        | serde_json::Value::Number(_)
        | serde_json::Value::String(_) => {}
    }
}

#[test]
fn corrupt_backup_is_rejected_with_a_reason_and_leaves_no_files() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    for number in 0..50 {
        put(
            store.address(),
            &format!("/k{number}"),
            &format!("value={}", "y".repeat(2_000)),
        );
    }
    let file = scratch.join("backup");
    berth()
        .run(&["--endpoint", &store.url(), "backup", file.to_str().unwrap()])
        .ok();
    let valid = fs::read(&file).unwrap();
    let mut flipped = valid.clone();
    flipped[valid.len() / 2] ^= 4;
    let truncated = valid[..valid.len() - 10].to_vec();
    for (bytes, message) in [
        (truncated, format!("the file is truncated at byte {}", valid.len() - 10)),
        (flipped, "the file is damaged at byte".to_owned()),
        (b"not one".to_vec(), "the file is not a berth backup".to_owned()),
    ] {
        let (bad, data) = (scratch.join("bad"), scratch.join("data"));
        fs::write(&bad, bytes).unwrap();
        let failed = berth().run(&["restore", bad.to_str().unwrap(), "--data-dir", data.to_str().unwrap()]);
        assert_eq!(failed.code, 1);
        assert!(failed.stderr.contains(&message), "{message}: {}", failed.stderr);
        assert!(!data.exists());
    }
    let dead_endpoint = format!("http://127.0.0.1:{}", free_port());
    let gone = scratch.join("gone");
    let failed = berth().run(&["--endpoint", &dead_endpoint, "backup", gone.to_str().unwrap()]);
    assert!(
        failed.code != 0 && failed.stderr.contains(&dead_endpoint[7..]),
        "{}",
        failed.stderr
    );
    let bad_query = request(store.address(), "GET", "/berth/backup?fast=1", &[], b"").unwrap();
    assert_eq!(bad_query.status, 400);
    let left = fs::read_dir(scratch.path()).unwrap();
    let left = left.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(left.into_iter().all(|name| !name.contains("tmp") && name != "gone"));
}

/// Restores three members' data directories from one backup.
fn restore_all_members(file: &str, list: &str, fresh: &Scratch) {
    for at in 0..3 {
        let name = format!("m{at}");
        let data = fresh.join(&name);
        let args = [
            "restore",
            file,
            "--name",
            &name,
            "--initial-cluster",
            list,
            "--data-dir",
        ];
        berth().run(&[&args[..], &[data.to_str().unwrap()]].concat()).ok();
    }
}

/// Starts member `m2` of the original cluster with its data from before the restore.
fn start_old_cluster_member(scratch: &Scratch, list: &str, client: SocketAddr, peer: SocketAddr) -> Process {
    let mut command = berth().command(&["store", "--name", "m2", "--initial-cluster", list]);
    command
        .args(["--listen-client", &client.to_string()])
        .args(["--listen-peer", &peer.to_string()])
        .arg("--data-dir")
        .arg(scratch.join("m2"));
    Process::start(&mut command, &scratch.join("old.log"))
}

#[test]
fn three_members_restored_from_one_file_are_a_cluster_that_old_ones_cannot_join() {
    let (scratch, fresh) = (Scratch::new(), Scratch::new());
    let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let mut addresses = Vec::new();
    for _ in 0..3 {
        addresses.push((None, local(free_port()), local(free_port())));
    }
    let mut old = Cluster::start_at(&berth(), &scratch, addresses.clone(), &[]);
    old.wait_all_healthy();
    put(old.client(0), "/k", "value=kept");
    let file = scratch.join("backup");
    let file = file.to_str().unwrap();
    let urls: Vec<String> = old.clients().iter().map(|at| format!("http://{at}")).collect();
    berth().run(&["--endpoints", &urls.join(","), "backup", file]).ok();
    put(old.client(0), "/k", "value=later");
    until("the write on every member", TIMEOUT, || {
        let shown = |at: &SocketAddr| get(*at, "/k")["node"]["value"] == "later";
        old.clients().iter().all(shown).then_some(())
    });
    let before = cluster_id(old.client(0));
    // Without a quorum, only a stale backup from a single member is possible.
    old.kill(0);
    old.kill(1);
    let stale = scratch.join("stale");
    let stale = stale.to_str().unwrap();
    until("no quorum", TIMEOUT, || {
        let failed = berth().run(&["--endpoint", &urls[2], "backup", stale]);
        (failed.code != 0 && failed.stderr.contains(": there is no quorum.")).then_some(())
    });
    berth().run(&["--endpoint", &urls[2], "backup", "--stale", stale]).ok();
    old.kill(2);
    let list: Vec<String> = addresses
        .iter()
        .enumerate()
        .map(|(at, (_, _, peer))| format!("m{at}=http://{peer}"))
        .collect();
    let list = list.join(",");
    restore_all_members(file, &list, &fresh);
    let mut new = Cluster::start_at(&berth(), &fresh, addresses.clone(), &[]);
    new.wait_all_healthy();
    for at in 0..3 {
        assert_eq!(get(new.client(at), "/k?quorum=true")["node"]["value"], "kept");
        assert_ne!(cluster_id(new.client(at)), before);
    }
    // Start a member of the original cluster, with its data, at the address of a member of the restored cluster.
    new.kill(2);
    let (_, client, peer) = addresses[2];
    let member = start_old_cluster_member(&scratch, &list, client, peer);
    until("the cluster mismatch error", TIMEOUT, || {
        member.output().contains("another cluster").then_some(())
    });
    put(new.client(0), "/k", "value=new");
    assert_ne!(get(client, "/k")["node"]["value"], "new");
    drop(member);
    new.restart(2);
    new.wait_healthy(2);
    assert_eq!(get(new.client(2), "/k?quorum=true")["node"]["value"], "new");
}

#[test]
fn killed_backup_leaves_no_file() {
    let (scratch, store) = (Scratch::new(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    store.set_nonblocking(true).unwrap();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_berth"));
    command.arg(format!("--endpoints=http://{}", store.local_addr().unwrap()));
    let mut backup = command.arg("backup").arg(scratch.join("file")).spawn().unwrap();
    // The command creates its file before it connects.
    let _connection = until("the backup request", TIMEOUT, || store.accept().ok());
    backup.kill().unwrap();
    backup.wait().unwrap();
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
}

#[test]
fn restored_members_find_each_other_with_the_printed_commands() {
    let scratch = Scratch::new();
    let old = Store::start(&berth(), &scratch);
    put(old.address(), "/k", "value=kept");
    let file = scratch.join("backup");
    let file = file.to_str().unwrap();
    berth().run(&["--endpoint", &old.url(), "backup", file]).ok();

    let list = ["a", "b"].map(|name| format!("{name}=http://127.0.0.2:{}", free_port()));
    let list = list.join(",");
    let members = ["a", "b"].map(|name| {
        let mut restore = berth().command(&["restore", file, "--name", name, "--initial-cluster", &list]);
        let restored = run(restore.arg("--data-dir").arg(scratch.join(name)), TIMEOUT);
        let (_, printed) = restored.ok().rsplit_once("berth store").unwrap();

        let client = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let mut start = berth().command(&["store", "--listen-client", &client.to_string()]);
        start.args(printed.split_whitespace());
        let log = scratch.join(name).with_extension("log");
        (Process::start(&mut start, &log), client)
    });

    for (_, client) in &members {
        until("a quorum read of the restored key", TIMEOUT, || {
            let response = request(*client, "GET", "/v2/keys/k?quorum=true", &[], b"").ok()?;
            response.text().contains("kept").then_some(())
        });
    }
}
