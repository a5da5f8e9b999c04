//! Containers are registered under user-defined service names.

use std::time::Duration;

use berth_harness::{Scratch, Store, until};
use serde_json::Value;

use crate::registration::{lookup, start};
use crate::{TestBench, berth, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns all keys under a v2 node with their values, sorted.
pub(crate) fn keys(node: &Value) -> Vec<(String, String)> {
    let text = |name: &str| Some(node[name].as_str()?.to_owned());
    let own = text("key").zip(text("value"));
    let descendants = node["nodes"].as_array().into_iter().flatten().flat_map(keys);
    own.into_iter().chain(descendants).collect()
}

/// Waits until `/services` contains exactly these keys.
fn wait_keys(store: &Store, expected: &[(String, String)]) {
    let mut expected = expected.to_vec();
    expected.sort();
    until(&format!("{expected:?}"), TIMEOUT, || {
        let found = lookup(store, "/services").unwrap_or_default();
        (keys(&found["node"]) == expected).then_some(())
    });
}

/// Runs a container that exposes port 80 and returns its short ID and address.
fn run(bench: &TestBench, name: &str, flags: &[&str]) -> (String, String) {
    let args = [
        &["run", "-d", "--name", name, "--expose", "80"],
        flags,
        &["app", "sleep", "1000"],
    ];
    let id = bench.docker.ok(&args.concat());
    (id[..12].to_owned(), format!("{}:80", bench.address(name)))
}

/// Waits until `berth lookup` prints these addresses.
fn wait_lookup(store: &Store, name: &str, addresses: &[&str]) {
    let expected = addresses.join("\n");
    until(&format!("{name} at {expected}"), TIMEOUT, || {
        let found = berth().run(&["--endpoints", &store.url(), "lookup", name]);
        (found.code == 0 && found.ok() == expected).then_some(())
    });
}

fn key(path: &str, value: &str) -> (String, String) {
    (format!("/services/{path}"), value.to_owned())
}

#[test]
fn containers_are_registered_under_their_service_name() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start(&scratch);
    let (_, one) = run(&bench, "one", &["-e", "SERVICE_NAME=api"]);
    wait_keys(&store, &[key("api/80-tcp", &one), key("one/80-tcp", &one)]);
    let (id, two) = run(&bench, "two", &["-l", "com.docker.compose.service=api"]);
    wait_keys(
        &store,
        &[
            key("api/80-tcp", &one),
            key(&format!("api/80-tcp.{id}"), &two),
            key("one/80-tcp", &one),
            key("two/80-tcp", &two),
        ],
    );
    wait_lookup(&store, "api", &[&one, &two]);
    bench.docker.ok(&["stop", "-t", "0", "one"]);
    wait_keys(&store, &[key("api/80-tcp", &two), key("two/80-tcp", &two)]);
    // A service name equal to the container name yields a single key.
    bench.docker.ok(&["rm", "-f", "two"]);
    let (_, same) = run(&bench, "api", &["-l", "berth.service=api"]);
    wait_keys(&store, &[key("api/80-tcp", &same)]);
    bench.docker.ok(&["rm", "-f", "api"]);
    wait_keys(&store, &[]);
    bench.finish();
}

#[test]
fn compose_project_tag_distinguishes_same_named_services() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start(&scratch);
    let run_in_project = |project: &str| {
        let labels = format!("com.docker.compose.project={project}");
        let flags = ["-l", "com.docker.compose.service=db", "-l", &labels];
        run(&bench, &format!("{project}-db-1"), &flags).1
    };
    let (shop, blog) = (run_in_project("shop"), run_in_project("blog"));
    wait_lookup(&store, "db", &[&shop, &blog]);
    for (project, address) in [("shop", &shop), ("blog", &blog)] {
        let args = ["--endpoints", &store.url(), "lookup", "db", "--tag", project];
        assert_eq!(berth().run(&args).ok(), address);
        let host = address.trim_end_matches(":80");
        let name = format!("{project}.db.berth");
        // The DNS resolver learns about the container asynchronously.
        until(&format!("{name} at {host}"), TIMEOUT, || {
            let args = ["exec", "shop-db-1", "busybox", "ping", "-c", "1", &name];
            bench.docker.run(&args).stdout.contains(host).then_some(())
        });
    }
    bench.remove_all_containers();
    bench.finish();
}

#[test]
fn service_names_cannot_escape_their_key_prefix() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start(&scratch);
    let ignored = ["-e", "SERVICE_81_IGNORE=yes", "--expose", "81"];
    let (_, one) = run(
        &bench,
        "one",
        &[&["-e", "SERVICE_NAME=../config"][..], &ignored].concat(),
    );
    let (_, two) = run(&bench, "two", &["-l", "berth.service=a?dir=true&b#%2F "]);
    run(&bench, "three", &["-e", "SERVICE_IGNORE=1"]);
    wait_keys(
        &store,
        &[
            key("a?dir=true&b#%2F /80-tcp", &two),
            key("one/80-tcp", &one),
            key("two/80-tcp", &two),
        ],
    );
    let warning_count = || bench.engine.log().matches("../config").count();
    until("the invalid name to be logged", TIMEOUT, || {
        (warning_count() > 0).then_some(())
    });
    bench.docker.ok(&["restart", "-t", "0", "one"]);
    let one = format!("{}:80", bench.address("one"));
    wait_keys(
        &store,
        &[
            key("a?dir=true&b#%2F /80-tcp", &two),
            key("one/80-tcp", &one),
            key("two/80-tcp", &two),
        ],
    );
    wait_lookup(&store, "a?dir=true&b#%2F ", &[&two]);
    assert_eq!(warning_count(), 1);
    bench.finish();
}
