//! Many clients at once at one container: every request is answered, what is told of it is true, and nothing stays.
#![allow(
    clippy::print_stdout,
    reason = "what a run went through is worth a line in its log"
)]

use std::collections::BTreeMap;
use std::time::Duration;

use berth_harness::{request_unix_within, rounds, until};
use serde_json::Value;

use crate::Bench;
use crate::kills::Api;
use crate::stress::Host;

/// Clients at once.
const CLIENTS: u64 = 8;

/// Operations of all of them when `BERTH_STORM_OPERATIONS` does not say it.
const OPERATIONS: u64 = 64;
const OPERATIONS_IN_FULL: u64 = 200;

/// Longest wait for one answer, on a machine that is busy: no operation takes more than a few runs.
const PATIENCE: Duration = Duration::from_secs(120);

/// What a client may ask for, and the answers that can be true.
const ASKED: [(&str, &[u16]); 8] = [
    ("start", &[204, 304, 409]),
    ("start", &[204, 304, 409]),
    ("stop?t=0", &[204, 304]),
    ("stop?t=1", &[204, 304]),
    ("restart?t=0", &[204]),
    ("kill", &[204, 409]),
    ("kill?signal=USR1", &[204, 409]),
    ("pause", &[204, 409, 500]),
];

fn operations() -> u64 {
    let text = std::env::var("BERTH_STORM_OPERATIONS");
    text.map_or(rounds(OPERATIONS, OPERATIONS_IN_FULL), |text| {
        text.parse().expect("BERTH_STORM_OPERATIONS is a number")
    })
}

fn state(api: &Api, name: &str) -> Value {
    let document = api.must("GET", &format!("/containers/{name}/json"), "", 200);
    document.json()["State"].clone()
}

/// One client's part. Gives what it was told, counted.
fn rage(bench: &Bench, seed: u64, count: u64) -> BTreeMap<(&'static str, u16), u64> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut told = BTreeMap::new();
    for _ in 0..count {
        let (asked, answers) = ASKED[random.usize(..ASKED.len())];
        let mut ask = |asked: &'static str, answers: &[u16]| {
            let target = format!("/containers/box/{asked}");
            let answer = request_unix_within(&bench.engine.socket(), "POST", &target, &[], b"", PATIENCE)
                .unwrap_or_else(|error| panic!("{asked} was not answered: {error}"));
            assert!(
                answers.contains(&answer.status),
                "{asked}: {} {}",
                answer.status,
                answer.text()
            );
            *told.entry((asked, answer.status)).or_default() += 1;
        };
        ask(asked, answers);
        if asked == "pause" {
            ask("unpause", &[204, 409, 500]);
        }
    }
    told
}

/// What an inspect says is so: a process that is said to run does, and nothing runs of one that is said not to.
fn expect_truth(api: &Api, cgroup: &str) {
    let found = state(api, "box");
    let running = found["Running"] == true;
    let pid = found["Pid"].as_u64().unwrap();
    assert_eq!(running, pid != 0, "{found}");
    let alive = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    assert_eq!(running, alive.contains(cgroup), "{found}: {alive}");
}

fn storm(flags: &[&str]) {
    let bench = Bench::new();
    let api = Api::of(&bench);
    bench
        .docker
        .ok(&["run", "--rm", "-p", "127.0.0.1::80", "app", "true"]);
    let before = until("the first container to be gone", PATIENCE, || {
        let host = Host::of(&bench);
        host.ports.is_empty().then_some(host)
    });
    let script = "trap : USR1; trap 'exit 3' TERM; while true; do sleep 0.1; done";
    let create = [
        &["create", "--name", "box", "-p", "127.0.0.1::80", "-v", "/data"],
        flags,
        &["app", "sh", "-c", script],
    ];
    let id = bench.docker.ok(&create.concat());
    let count = operations() / CLIENTS;
    let told = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|seed| {
                let bench = &bench;
                scope.spawn(move || rage(bench, seed, count))
            })
            .collect();
        let told = clients.into_iter().flat_map(|client| client.join().unwrap());
        told.collect::<Vec<_>>()
    });
    println!("{flags:?}: {told:?}");
    // A policy may be about to start it again: then it is neither running nor at rest for a moment.
    until("the container to be at rest", PATIENCE, || {
        let found = state(&api, "box");
        (found["Restarting"] == false).then_some(())
    });
    if flags.is_empty() {
        expect_truth(&api, &id);
    }
    // It can be used as if nothing had happened.
    drop(api.ask("POST", "/containers/box/unpause", ""));
    bench.docker.ok(&["restart", "-t", "0", "box"]);
    assert_eq!(bench.docker.ok(&["exec", "box", "echo", "there"]), "there");
    expect_truth(&api, &id);
    bench.docker.ok(&["stop", "-t", "0", "box"]);
    expect_truth(&api, &id);
    bench.docker.ok(&["start", "box"]);
    bench.docker.ok(&["rm", "-f", "-v", "box"]);
    assert_eq!(bench.docker.ok(&["ps", "-aq"]), "");
    assert_eq!(bench.docker.ok(&["volume", "ls", "-q"]), "");
    until("the host to be as before", PATIENCE, || {
        (Host::of(&bench) == before).then_some(())
    });
    bench.finish();
}

#[test]
fn a_storm_on_one_container_ends_in_peace() {
    if crate::skipped("what Berth's own process holds") {
        return;
    }
    storm(&[]);
}

#[test]
fn a_storm_on_a_container_with_a_policy_ends_in_peace() {
    if crate::skipped("what Berth's own process holds") {
        return;
    }
    storm(&["--restart", "always"]);
}
