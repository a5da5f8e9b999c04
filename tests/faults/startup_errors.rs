//! Startup failures and their error messages, which must name the cause.

use std::net::TcpListener;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use berth_harness::{Berth, Process, Scratch, Store, request, until};

use crate::berth;

fn assert_start_fails(arguments: &[&str], fragments: &[&str]) {
    let finished = berth().run(arguments);
    assert_ne!(finished.code, 0, "{arguments:?} was not refused");
    for fragment in fragments {
        assert!(
            finished.stderr.contains(fragment),
            "{fragment:?} is missing in {}",
            finished.stderr
        );
    }
}

#[test]
fn a_second_store_on_the_same_data_is_refused() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let data = scratch.join("store").to_string_lossy().into_owned();
    let args = [
        "store",
        "--data-dir",
        &data,
        "--listen-client",
        "127.0.0.1:0",
        "--listen-peer",
        "127.0.0.1:0",
    ];
    let holder = format!("in use by process {} (berth)", store.id());
    assert_start_fails(&args, &["--data-dir: ", &data, &holder]);
}

#[test]
fn port_in_use_error_names_the_flag_and_process() {
    let scratch = Scratch::new();
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let data = scratch.join("store").to_string_lossy().into_owned();
    let address = holder.local_addr().unwrap().to_string();
    let store = ["store", "--data-dir", &data];
    let gateway = ["proxy", "--endpoints", "http://127.0.0.1:1"];
    let free = "127.0.0.1:0";
    for (command, [clients, peers]) in [(&store, [&*address, free]), (&store, [free, &*address])] {
        let args = [&command[..], &["--listen-client", clients, "--listen-peer", peers]].concat();
        let flag = if peers == free {
            "--listen-client"
        } else {
            "--listen-peer"
        };
        let expected = format!("{flag} {address}: in use by process {} (", std::process::id());
        assert_start_fails(&args, &[&expected, "Address already in use"]);
    }
    let expected = format!("--listen-client {address}: in use by process {} (", std::process::id());
    assert_start_fails(&[&gateway[..], &["--listen-client", &address]].concat(), &[&expected]);
    // When invoked as `etcd`, the binary uses etcd's flag names.
    let etcd = scratch.join("etcd");
    std::os::unix::fs::symlink(berth().program(), &etcd).unwrap();
    let url = format!("http://{address}");
    let clients = ["--listen-client-urls", &url, "--advertise-client-urls", &url];
    let peers = ["--data-dir", &data, "--listen-peer-urls", "http://127.0.0.1:0"];
    Berth::new(etcd)
        .run(&[clients, peers].concat())
        .assert_fails(&format!("--listen-client-urls {address}: in use by process "));
    drop(holder);
}

#[test]
fn an_unknown_record_version_is_refused() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    store.stop();
    let member = scratch.join("store").join("member");
    let text = std::fs::read_to_string(&member).unwrap();
    let (first, rest) = text.split_once('\n').unwrap();
    let (name, _) = first.split_once(' ').unwrap();
    std::fs::write(&member, format!("{name} 99\n{rest}")).unwrap();
    let data = scratch.join("store").to_string_lossy().into_owned();
    assert_start_fails(
        &[
            "store",
            "--data-dir",
            &data,
            "--listen-client",
            "127.0.0.1:0",
            "--listen-peer",
            "127.0.0.1:0",
        ],
        &["99"],
    );
}

#[test]
fn a_bit_flip_in_the_log_is_found_and_never_served() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    for number in 0..50 {
        let value = format!("value=marked-{number}");
        request(
            store.address(),
            "PUT",
            &format!("/v2/keys/k{number}"),
            &form,
            value.as_bytes(),
        )
        .unwrap();
    }
    store.kill();
    // Corrupt the first acknowledged value.
    let mut damaged = 0;
    let mut dirs = vec![scratch.join("store")];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_dir() {
                dirs.push(entry.path());
                continue;
            }
            let mut bytes = std::fs::read(entry.path()).unwrap();
            let position = bytes.windows(8).position(|window| window == b"marked-0");
            if let Some(offset) = position {
                bytes[offset + 7] ^= 1;
                std::fs::write(entry.path(), bytes).unwrap();
                damaged += 1;
            }
        }
    }
    assert!(damaged > 0, "the value is nowhere on the disk");
    let data = scratch.join("store").to_string_lossy().into_owned();
    assert_start_fails(
        &[
            "store",
            "--data-dir",
            &data,
            "--listen-client",
            "127.0.0.1:0",
            "--listen-peer",
            "127.0.0.1:0",
        ],
        &["log"],
    );
}

#[test]
fn a_damaged_last_write_is_refused_until_the_log_is_cut() {
    let scratch = Scratch::new();
    let data = scratch.join("store");
    let mut store = Store::start_in(&berth(), &data, &[]);
    let last = "x".repeat(2_000);
    for value in ["former", &last] {
        let target = format!("/v2/keys/key?value={value}");
        assert!(request(store.address(), "PUT", &target, &[], b"").unwrap().status < 300);
    }

    // Beyond the rest of the value's batch, only its confirmation can follow.
    const MAX_REST_OF_BATCH_BYTES: usize = 128;
    let segment = data.join("log/0000000000000001.wal");
    let start = until("the confirmation of the last write", Duration::from_secs(60), || {
        let bytes = std::fs::read(&segment).unwrap();
        let start = bytes.windows(last.len()).position(|window| window == last.as_bytes())?;
        let after = &bytes[start + last.len() + MAX_REST_OF_BATCH_BYTES..];
        after[..64].iter().any(|byte| *byte != 0).then_some(start)
    });
    store.kill();

    // Without the confirmation, these zeros would pass for sectors that a power cut has lost.
    let file = std::fs::File::options().write(true).open(&segment).unwrap();
    file.write_all_at(&vec![0; last.len()], start as u64).unwrap();
    let listen = ["--listen-client", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"];
    let refused = berth().run(&[&["store", "--data-dir", data.to_str().unwrap()], &listen[..]].concat());
    refused.assert_fails("restore a backup");

    // The manual's last resort gives up the damaged write, and keeps the others.
    let (_, rest) = refused.stderr.split_once("is damaged at byte ").unwrap();
    file.set_len(rest.split_once(':').unwrap().0.parse().unwrap()).unwrap();
    store.restart();
    let read = request(store.address(), "GET", "/v2/keys/key", &[], b"").unwrap();
    assert_eq!(read.json()["node"]["value"], "former");
}

#[test]
fn corrupt_data_directory_error_suggests_a_remedy() {
    let scratch = Scratch::new();
    let mut store = Store::start(&berth(), &scratch);
    store.stop();
    let data = scratch.join("store");
    std::fs::write(data.join("member"), "berth-member 1\n").unwrap();
    let listen = ["--listen-client", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"];
    assert_start_fails(
        &[&["store", "--data-dir", data.to_str().unwrap()], &listen[..]].concat(),
        &["remove this member and add it again, or restore a backup", "is damaged"],
    );
}

#[test]
fn a_start_logs_its_fallback_to_the_older_snapshot() {
    let scratch = Scratch::new();
    let data = scratch.join("store");
    let mut store = Store::start_in(&berth(), &data, &["--snapshot-count", "10"]);
    let snapshots = || {
        let entries = std::fs::read_dir(data.join("snapshots")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        Vec::from_iter(paths.filter(|path| path.extension().is_none()))
    };
    let mut written = 0;
    until("two snapshots", Duration::from_secs(60), || {
        for _ in 0..10 {
            written += 1;
            request(
                store.address(),
                "PUT",
                &format!("/v2/keys/key?value={written}"),
                &[],
                b"",
            )
            .unwrap();
        }
        (snapshots().len() >= 2).then_some(())
    });
    store.stop();

    let newest = snapshots().into_iter().max().unwrap();
    std::fs::write(newest.join("image/chunks"), "damaged").unwrap();
    store.restart();
    assert!(
        store.log().contains("falling back to an older snapshot"),
        "{}",
        store.log()
    );
    let read = request(store.address(), "GET", "/v2/keys/key", &[], b"").unwrap();
    assert_eq!(read.json()["node"]["value"], written.to_string());
}

#[test]
fn sigterm_ends_a_store_that_still_reads_its_flags() {
    for (name, arguments) in [("berth", &["store", "--config"][..]), ("etcd", &["--config-file"])] {
        // Nothing is written to this file, so the store stays at the very beginning of its start.
        let scratch = Scratch::new();
        let config = scratch.join("config");
        nix::unistd::mkfifo(&config, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let mut process = Process::start(berth().command(arguments).arg0(name).arg(&config), &scratch.join("log"));
        let _writer = until("a reader of the configuration", Duration::from_secs(30), || {
            let mut options = std::fs::File::options();
            options
                .write(true)
                .custom_flags(nix::libc::O_NONBLOCK)
                .open(&config)
                .ok()
        });

        let status = process.stop();
        assert!(status.success(), "{name} ended with {status}: {}", process.output());
    }
}
