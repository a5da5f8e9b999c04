//! Containers are registered under user-defined service names.

use std::time::Duration;

use berth_harness::{Scratch, Store, until};
use serde_json::Value;

use crate::registration::{get_keys_recursively, start_store_and_engine};
use crate::{TestBench, berth, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns all keys under a v2 node with their values, sorted.
pub(crate) fn collect_key_values(node: &Value) -> Vec<(String, String)> {
    let text = |name: &str| Some(node[name].as_str()?.to_owned());
    let own = text("key").zip(text("value"));
    let descendants = node["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(collect_key_values);
    own.into_iter().chain(descendants).collect()
}

/// Waits until `/services` contains exactly these keys.
fn wait_for_service_keys(store: &Store, expected: &[(String, String)]) {
    let mut expected = expected.to_vec();
    expected.sort();
    until(&format!("{expected:?}"), TIMEOUT, || {
        let found = get_keys_recursively(store, "/services").unwrap_or_default();
        (collect_key_values(&found["node"]) == expected).then_some(())
    });
}

/// Runs a container that exposes port 80 and returns its short ID and address.
fn run_service_container(bench: &TestBench, name: &str, flags: &[&str]) -> (String, String) {
    let args = [
        &["run", "-d", "--name", name, "--expose", "80"],
        flags,
        &["app", "sleep", "1000"],
    ];
    let id = bench.docker.ok(&args.concat());
    (id[..12].to_owned(), format!("{}:80", bench.container_address(name)))
}

/// Waits until `berth lookup` prints these addresses.
fn wait_for_lookup_result(store: &Store, name: &str, addresses: &[&str]) {
    let expected = addresses.join("\n");
    until(&format!("{name} at {expected}"), TIMEOUT, || {
        let found = berth().run(&["--endpoints", &store.url(), "lookup", name]);
        (found.code == 0 && found.ok() == expected).then_some(())
    });
}

fn service_entry(path: &str, value: &str) -> (String, String) {
    (format!("/services/{path}"), value.to_owned())
}

#[test]
fn containers_are_registered_under_their_service_name() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    let (_, one) = run_service_container(&bench, "one", &["-e", "SERVICE_NAME=api"]);
    wait_for_service_keys(
        &store,
        &[service_entry("api/80-tcp", &one), service_entry("one/80-tcp", &one)],
    );
    let (id, two) = run_service_container(&bench, "two", &["-l", "com.docker.compose.service=api"]);
    wait_for_service_keys(
        &store,
        &[
            service_entry("api/80-tcp", &one),
            service_entry(&format!("api/80-tcp.{id}"), &two),
            service_entry("one/80-tcp", &one),
            service_entry("two/80-tcp", &two),
        ],
    );
    wait_for_lookup_result(&store, "api", &[&one, &two]);
    bench.docker.ok(&["stop", "-t", "0", "one"]);
    wait_for_service_keys(
        &store,
        &[service_entry("api/80-tcp", &two), service_entry("two/80-tcp", &two)],
    );
    // If the service name equals the container name, the container is registered under one key instead of two.
    bench.docker.ok(&["rm", "-f", "two"]);
    let (_, same) = run_service_container(&bench, "api", &["-l", "berth.service=api"]);
    wait_for_service_keys(&store, &[service_entry("api/80-tcp", &same)]);
    bench.docker.ok(&["rm", "-f", "api"]);
    wait_for_service_keys(&store, &[]);
    bench.finish();
}

#[test]
fn compose_project_tag_distinguishes_same_named_services() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    let run_in_project = |project: &str| {
        let labels = format!("com.docker.compose.project={project}");
        let flags = ["-l", "com.docker.compose.service=db", "-l", &labels];
        run_service_container(&bench, &format!("{project}-db-1"), &flags).1
    };
    let (shop, blog) = (run_in_project("shop"), run_in_project("blog"));
    wait_for_lookup_result(&store, "db", &[&shop, &blog]);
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
    let (store, bench) = start_store_and_engine(&scratch);
    let ignored = ["-e", "SERVICE_81_IGNORE=yes", "--expose", "81"];
    let (_, one) = run_service_container(
        &bench,
        "one",
        &[&["-e", "SERVICE_NAME=../config"][..], &ignored].concat(),
    );
    let (_, two) = run_service_container(&bench, "two", &["-l", "berth.service=a?dir=true&b#%2F "]);
    run_service_container(&bench, "three", &["-e", "SERVICE_IGNORE=1"]);
    wait_for_service_keys(
        &store,
        &[
            service_entry("a?dir=true&b#%2F /80-tcp", &two),
            service_entry("one/80-tcp", &one),
            service_entry("two/80-tcp", &two),
        ],
    );
    let warning_count = || bench.engine.log().matches("../config").count();
    until("the invalid name to be logged", TIMEOUT, || {
        (warning_count() > 0).then_some(())
    });
    bench.docker.ok(&["restart", "-t", "0", "one"]);
    let one = format!("{}:80", bench.container_address("one"));
    wait_for_service_keys(
        &store,
        &[
            service_entry("a?dir=true&b#%2F /80-tcp", &two),
            service_entry("one/80-tcp", &one),
            service_entry("two/80-tcp", &two),
        ],
    );
    wait_for_lookup_result(&store, "a?dir=true&b#%2F ", &[&two]);
    assert_eq!(warning_count(), 1);
    bench.finish();
}
