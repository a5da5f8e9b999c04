//! Tests that all service registration keys of an engine share one lease. If the store is not Berth, each key
//! has its own TTL instead.

use std::time::Duration;

use berth_harness::{Etcd, Scratch, Store, request, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::registration::{get_keys_recursively, start_registering_engine, start_store_and_engine};
use crate::registration_services::collect_key_values;
use crate::{TestBench, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

fn run_service_container(bench: &TestBench, name: &str) -> (String, String) {
    let id = bench
        .docker
        .ok(&["run", "-d", "--name", name, "--expose", "80", "app", "sleep", "1000"]);
    (id[..12].to_owned(), format!("{}:80", bench.container_address(name)))
}

/// Waits until the service `web` has exactly these keys.
fn wait_for_web_keys(store: &Store, expected: &[(String, &str)]) {
    let expected: Vec<(String, String)> = expected
        .iter()
        .map(|(key, value)| (format!("/services/web/{key}"), (*value).to_owned()))
        .collect();
    until(&format!("{expected:?}"), TIMEOUT, || {
        let found = get_keys_recursively(store, "/services/web").unwrap_or_default();
        (collect_key_values(&found["node"]) == expected).then_some(())
    });
}

#[test]
fn host_returning_after_lease_expiry_registers_alongside_its_replacement() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, late) = start_store_and_engine(&scratch);
    let (id, first) = run_service_container(&late, "web");
    wait_for_web_keys(&store, &[("80-tcp".to_owned(), &first)]);
    let engine = Pid::from_raw(i32::try_from(late.engine.id()).unwrap());
    // Simulate a host that stalls until its service registrations expire.
    kill(engine, Signal::SIGSTOP).unwrap();
    wait_for_web_keys(&store, &[]);
    let replacement = start_registering_engine(&store, &[]);
    let (_, second) = run_service_container(&replacement, "web");
    wait_for_web_keys(&store, &[("80-tcp".to_owned(), &second)]);
    kill(engine, Signal::SIGCONT).unwrap();
    wait_for_web_keys(
        &store,
        &[("80-tcp".to_owned(), &second), (format!("80-tcp.{id}"), &first)],
    );
    replacement.docker.ok(&["rm", "-f", "web"]);
    wait_for_web_keys(&store, &[("80-tcp".to_owned(), &first)]);
    late.finish();
    replacement.finish();
}

#[test]
fn registration_in_etcd_uses_per_key_ttls() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let url = format!("http://{}", etcd.address());
    let mut bench = TestBench::start(&["--store", &url, "--ttl", "3"], |clients| {
        clients.into_iter().next().unwrap()
    });
    let get = |path: &str| -> Option<Value> {
        let response = request(etcd.address(), "GET", &format!("/v2/keys{path}"), &[], b"").ok()?;
        (response.status == 200).then(|| response.json()["node"].clone())
    };
    let wait = |value: Option<&str>| {
        until(&format!("{value:?}"), TIMEOUT, || {
            let found = get("/services/web/80-tcp").map(|node| node["value"].clone());
            (found.as_ref().and_then(Value::as_str) == value).then_some(())
        });
    };
    let (_, address) = run_service_container(&bench, "web");
    wait(Some(&address));
    let ttl = get("/services/web/80-tcp").unwrap()["ttl"].as_i64().unwrap();
    assert!((1..=3).contains(&ttl), "{ttl}");
    assert_eq!(get("/_berth"), None);
    assert_eq!(get("/services/_instances"), None);
    // The restarted engine takes over its existing service registration keys and keeps them up to date.
    bench.engine.kill();
    bench.engine.restart();
    bench.docker.ok(&["restart", "-t", "0", "web"]);
    wait(Some(&format!("{}:80", bench.container_address("web"))));
    bench.docker.ok(&["stop", "-t", "0", "web"]);
    wait(None);
    bench.finish();
}
