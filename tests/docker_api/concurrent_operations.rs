//! Many concurrent clients on one container: every request gets a response, the reported state is accurate,
//! and nothing leaks.
#![allow(clippy::print_stdout, reason = "diagnostics belong in the test log")]

use std::collections::BTreeMap;
use std::time::Duration;

use berth_harness::{request_unix_within, short_or_full, until};
use serde_json::Value;

use crate::TestBench;
use crate::kills::RawApiClient;
use crate::stress::HostResources;

/// Number of concurrent clients.
const CLIENT_COUNT: u64 = 8;

/// Total operations across all clients, unless `BERTH_STORM_OPERATIONS` is set.
const TOTAL_OPERATIONS: u64 = 64;
const FULL_RUN_TOTAL_OPERATIONS: u64 = 200;

/// Timeout for one response on a busy machine; no operation takes longer than a few container runs.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The actions a client may request, each with its valid status codes.
const ACTIONS_WITH_VALID_STATUSES: [(&str, &[u16]); 8] = [
    ("start", &[204, 304, 409]),
    ("start", &[204, 304, 409]),
    ("stop?t=0", &[204, 304]),
    ("stop?t=1", &[204, 304]),
    ("restart?t=0", &[204]),
    ("kill", &[204, 409]),
    ("kill?signal=USR1", &[204, 409]),
    ("pause", &[204, 409, 500]),
];

fn operation_count() -> u64 {
    let text = std::env::var("BERTH_STORM_OPERATIONS");
    text.map_or(short_or_full(TOTAL_OPERATIONS, FULL_RUN_TOTAL_OPERATIONS), |text| {
        text.parse().expect("BERTH_STORM_OPERATIONS is a number")
    })
}

fn container_state(api: &RawApiClient, name: &str) -> Value {
    let document = api.expect_status("GET", &format!("/containers/{name}/json"), "", 200);
    document.json()["State"].clone()
}

/// Runs one client's random operations. Returns the count for each action and status code.
fn run_random_client(bench: &TestBench, seed: u64, count: u64) -> BTreeMap<(&'static str, u16), u64> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut counts = BTreeMap::new();
    for _ in 0..count {
        let (action, valid_statuses) = ACTIONS_WITH_VALID_STATUSES[random.usize(..ACTIONS_WITH_VALID_STATUSES.len())];
        let mut send = |action: &'static str, valid_statuses: &[u16]| {
            let target = format!("/containers/box/{action}");
            let response = request_unix_within(&bench.engine.socket(), "POST", &target, &[], b"", TIMEOUT)
                .unwrap_or_else(|error| panic!("{action} got no response: {error}"));
            assert!(
                valid_statuses.contains(&response.status),
                "{action}: {} {}",
                response.status,
                response.text()
            );
            *counts.entry((action, response.status)).or_default() += 1;
        };
        send(action, valid_statuses);
        if action == "pause" {
            send("unpause", &[204, 409, 500]);
        }
    }
    counts
}

/// Asserts that inspect matches reality: the process exists in the container's cgroup exactly when it is
/// reported as running.
fn assert_state_matches_host(api: &RawApiClient, cgroup: &str) {
    let found = container_state(api, "box");
    let running = found["Running"] == true;
    let pid = found["Pid"].as_u64().unwrap();
    assert_eq!(running, pid != 0, "{found}");
    let alive = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    assert_eq!(running, alive.contains(cgroup), "{found}: {alive}");
}

fn run_concurrent_operations(flags: &[&str]) {
    let bench = TestBench::new();
    let api = RawApiClient::new(&bench);
    bench.docker.ok(&["run", "--rm", "-p", "127.0.0.1::80", "app", "true"]);
    let before = until("the first container to be gone", TIMEOUT, || {
        let host = HostResources::capture(&bench);
        host.bridge_ports.is_empty().then_some(host)
    });
    let script = "trap : USR1; trap 'exit 3' TERM; while true; do sleep 0.1; done";
    let create = [
        &["create", "--name", "box", "-p", "127.0.0.1::80", "-v", "/data"],
        flags,
        &["app", "sh", "-c", script],
    ];
    let id = bench.docker.ok(&create.concat());
    let count = operation_count() / CLIENT_COUNT;
    let counts = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENT_COUNT)
            .map(|seed| {
                let bench = &bench;
                scope.spawn(move || run_random_client(bench, seed, count))
            })
            .collect();
        let counts = clients.into_iter().flat_map(|client| client.join().unwrap());
        counts.collect::<Vec<_>>()
    });
    println!("{flags:?}: {counts:?}");
    // The restart policy may leave the container in the `restarting` state for a moment.
    until("the container to settle", TIMEOUT, || {
        let found = container_state(&api, "box");
        (found["Restarting"] == false).then_some(())
    });
    if flags.is_empty() {
        assert_state_matches_host(&api, &id);
    }
    // After the concurrent operations, the container must still work normally.
    drop(api.request("POST", "/containers/box/unpause", ""));
    bench.docker.ok(&["restart", "-t", "0", "box"]);
    assert_eq!(bench.docker.ok(&["exec", "box", "echo", "there"]), "there");
    assert_state_matches_host(&api, &id);
    bench.docker.ok(&["stop", "-t", "0", "box"]);
    assert_state_matches_host(&api, &id);
    bench.docker.ok(&["start", "box"]);
    bench.docker.ok(&["rm", "-f", "-v", "box"]);
    assert_eq!(bench.docker.ok(&["ps", "-aq"]), "");
    assert_eq!(bench.docker.ok(&["volume", "ls", "-q"]), "");
    until("the host to return to its baseline", TIMEOUT, || {
        (HostResources::capture(&bench) == before).then_some(())
    });
    bench.finish();
}

#[test]
fn concurrent_operations_leave_container_consistent() {
    if crate::skip_on_reference("resources held by the Berth process") {
        return;
    }
    run_concurrent_operations(&[]);
}

#[test]
fn concurrent_operations_with_restart_policy_leave_container_consistent() {
    if crate::skip_on_reference("resources held by the Berth process") {
        return;
    }
    run_concurrent_operations(&["--restart", "always"]);
}
