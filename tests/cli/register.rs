//! Tests `berth register`, which makes non-container processes discoverable while they are running and healthy.

use std::fs;
use std::time::Duration;

use berth_harness::{Process, Scratch, Store, until};
use nix::sys::signal::Signal;

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Number of signals that `berth register` must forward to its child command while it spawns health checks.
const SIGNAL_COUNT: usize = 200;

fn register(store: &Store, scratch: &Scratch, args: &[&str]) -> Process {
    let url = store.url();
    let args = [&["--endpoints", &url, "register"], args].concat();
    Process::start(&mut berth().command(&args), &scratch.join("register.log"))
}

/// Waits until the service resolves to exactly these addresses.
fn wait_for_addresses(store: &Store, service: &str, expected: &str) {
    until(&format!("{service} at {expected:?}"), TIMEOUT, || {
        let found = berth().run(&["--endpoints", &store.url(), "lookup", service]);
        let mut found: Vec<&str> = found.stdout.lines().collect();
        found.sort_unstable();
        (found.join(" ") == expected).then_some(())
    });
}

#[test]
fn process_is_registered_while_healthy() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = "10.0.0.5:5432";
    let healthy_marker = scratch.join("works");
    let check = format!("script:test -e {}", healthy_marker.display());
    let last = scratch.join("last");
    // On SIGTERM, this script dumps the service's keys from the store to a file. It also exits if its parent,
    // `berth register`, is killed.
    let script = format!(
        "trap 'curl -s {}/v2/keys/services/db > {}; exit 7' TERM; while kill -0 $PPID; do sleep 0.05; done",
        store.url(),
        last.display()
    );
    let args = [
        "--name",
        "db",
        "--addr",
        address,
        "--check",
        &check,
        "--interval",
        "50ms",
        "--retries",
        "2",
    ];
    let mut process = register(&store, &scratch, &[&args[..], &["--", "sh", "-c", &script]].concat());
    fs::write(&healthy_marker, "").unwrap();
    wait_for_addresses(&store, "db", address);
    fs::remove_file(&healthy_marker).unwrap();
    wait_for_addresses(&store, "db", "");
    fs::write(&healthy_marker, "").unwrap();
    wait_for_addresses(&store, "db", address);
    process.signal(Signal::SIGTERM);
    assert_eq!(process.wait(TIMEOUT).code(), Some(7), "{}", process.output());
    let last = fs::read_to_string(&last).unwrap();
    assert!(
        last.contains("\"errorCode\":100"),
        "keys must be deleted before the signal is forwarded: {last}"
    );
}

#[test]
fn signals_are_forwarded_while_a_check_is_spawning() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let got = scratch.join("got");
    let script = format!(
        "trap 'echo >> {}' USR1; trap 'exit 0' TERM; echo >> {0}; while kill -0 $PPID; do sleep 0.01; done",
        got.display()
    );
    // Use a very short health check interval, so that signals arrive while a check is being spawned.
    let args = [
        "--name",
        "db",
        "--addr",
        "10.0.0.5:5432",
        "--check",
        "script:true",
        "--interval",
        "10ms",
        "--",
        "sh",
        "-c",
        &script,
    ];
    let mut process = register(&store, &scratch, &args);
    let lines = || fs::read(&got).map_or(0, |lines| lines.len());
    for signals in 1..=SIGNAL_COUNT {
        until("the signal to be forwarded", TIMEOUT, || {
            (lines() >= signals).then_some(())
        });
        process.signal(Signal::SIGUSR1);
    }
    process.signal(Signal::SIGTERM);
    assert!(process.wait(TIMEOUT).success(), "{}", process.output());
}

#[test]
fn registers_services_from_a_file_and_reloads_it() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let file = scratch.join("services.yaml");
    let path = file.display().to_string();
    let save = |text: &str| fs::write(&file, text).unwrap();
    save("db:\n  addr: x\n");
    let refused = berth().run(&["register", "--file", &path]);
    refused.assert_fails("services.yaml line 2: db: invalid value 'x'");
    let two = "db:\n  addr: [10.0.0.5:5432, 10.0.0.6:5432]\nweb:\n  addr: 10.0.0.5:80\n  check: 'script:test -e ";
    let marker = scratch.join("works").display().to_string();
    save(&format!("\u{feff}{two}{marker}'\n").replace('\n', "\r\n"));
    let mut process = register(&store, &scratch, &["--file", &path]);
    wait_for_addresses(&store, "db", "10.0.0.5:5432 10.0.0.6:5432");
    wait_for_addresses(&store, "web", "");
    fs::write(&marker, "").unwrap();
    wait_for_addresses(&store, "web", "10.0.0.5:80");
    save("db:\n  port: 1\n");
    until("the error to be logged", TIMEOUT, || {
        let logged = "keeping the current services: ";
        let logged =
            process.output().contains(logged) && process.output().contains("line 2: db: there is no setting port");
        logged.then_some(())
    });
    wait_for_addresses(&store, "web", "10.0.0.5:80");
    save("db:\n  addr: 10.0.0.6:5432\n");
    process.signal(Signal::SIGHUP);
    wait_for_addresses(&store, "web", "");
    wait_for_addresses(&store, "db", "10.0.0.6:5432");
    assert!(process.stop().success());
    wait_for_addresses(&store, "db", "");
}

#[test]
fn initially_failing_check_is_reported() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let closed = berth_harness::free_port();
    let url = |port: u16, path: &str| format!("http://127.0.0.1:{port}/{path}");
    let start = |name: &str, check: &str| {
        let args = [
            "--name",
            name,
            "--addr",
            "10.0.0.5:80",
            "--check",
            check,
            "--interval",
            "50ms",
        ];
        let url = store.url();
        let args = [&["--endpoints", &url, "register"], &args[..]].concat();
        Process::start(&mut berth().command(&args), &scratch.join(&format!("{name}.log")))
    };
    // As in Consul, the check can be a full URL on a server other than the registered one.
    let _works = start("works", &url(store.address().port(), "health"));
    wait_for_addresses(&store, "works", "10.0.0.5:80");
    let fails = start("fails", &url(closed, "health"));
    until("the reason on standard error", TIMEOUT, || {
        let output = fails.output();
        let is_reported = output.contains("not discoverable until its check succeeds") && output.contains("refused");
        is_reported.then_some(())
    });
    let why = until("the reason by berth why", TIMEOUT, || {
        let nowhere = ["--endpoints", &store.url(), "--host", "unix:///nowhere/berth.sock"];
        let why = berth().run(&[&nowhere[..], &["why", "fails"]].concat());
        why.stdout.contains("unhealthy").then_some(why)
    });
    assert!(why.code == 1 && why.stdout.contains("refused"), "{}", why.stdout);
    wait_for_addresses(&store, "fails", "");
}

#[test]
fn a_process_that_is_killed_leaves_no_files() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let dir = scratch.join("temporary");
    fs::create_dir(&dir).unwrap();
    let url = store.url();
    let args = [
        "--endpoints",
        &url,
        "register",
        "--name",
        "db",
        "--addr",
        "10.0.0.5:5432",
    ];
    let mut command = berth().command(&args);
    command.env("TMPDIR", &dir);
    let mut process = Process::start(&mut command, &scratch.join("register.log"));
    wait_for_addresses(&store, "db", "10.0.0.5:5432");
    process.kill();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}
