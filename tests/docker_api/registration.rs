//! Service registration: while a container runs, looking up its name returns its current address.

use std::time::Duration;

use berth_harness::{Engine, Scratch, Store, request, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::{TestBench, berth, skip_on_reference};

/// TTL of registration keys in these tests, in seconds.
const REGISTRATION_TTL_SECS: &str = "3";

pub(crate) fn get_keys_recursively(store: &Store, path: &str) -> Option<Value> {
    let response = request(
        store.address(),
        "GET",
        &format!("/v2/keys{path}?recursive=true&sorted=true"),
        &[],
        b"",
    )
    .ok()?;
    (response.status == 200).then(|| response.json())
}

/// Returns the key, value and TTL of a service's only registration.
fn single_registration(store: &Store, name: &str) -> Option<(String, String, i64)> {
    let found = get_keys_recursively(store, &format!("/services/{name}"))?;
    let nodes = found["node"]["nodes"].as_array()?.clone();
    let [node] = nodes.as_slice() else {
        panic!("one key expected: {found}")
    };
    Some((
        node["key"].as_str()?.to_owned(),
        node["value"].as_str()?.to_owned(),
        node["ttl"].as_i64()?,
    ))
}

fn wait_for_value(store: &Store, value: &str) {
    until(&format!("the key with {value}"), Duration::from_secs(5), || {
        single_registration(store, "web")
            .filter(|(_, actual, _)| actual == value)
            .map(|_| ())
    });
}

fn wait_for_deregistration(store: &Store, timeout: Duration) {
    until("the key to be removed", timeout, || {
        get_web_service_keys(store).is_none().then_some(())
    });
}

fn get_web_service_keys(store: &Store) -> Option<Value> {
    let found = get_keys_recursively(store, "/services/web")?;
    found["node"]["nodes"]
        .as_array()
        .filter(|nodes| !nodes.is_empty())
        .map(|_| found.clone())
}

pub(crate) fn start_store_and_engine(scratch: &Scratch) -> (Store, TestBench) {
    let store = Store::start(&berth(), scratch);
    let bench = start_registering_engine(&store, &[]);
    (store, bench)
}

/// Starts another engine that registers its containers in the store.
pub(crate) fn start_registering_engine(store: &Store, extra: &[&str]) -> TestBench {
    let url = store.url();
    let flags = [&["--store", &url, "--ttl", REGISTRATION_TTL_SECS], extra].concat();
    TestBench::start(&flags, |clients| clients.into_iter().next().unwrap())
}

/// Returns all keys under `/services/web/`, without that prefix, and their values.
fn registered_web_instances(store: &Store) -> Vec<(String, String)> {
    let found = get_keys_recursively(store, "/services/web").unwrap_or_default();
    let nodes = found["node"]["nodes"].as_array().cloned().unwrap_or_default();
    let text = |node: &Value, name: &str| node[name].as_str().unwrap_or_default().to_owned();
    nodes
        .iter()
        .map(|node| (text(node, "key").replace("/services/web/", ""), text(node, "value")))
        .collect()
}

fn wait_for_web_instances(store: &Store, expected: &[(&str, &str)]) {
    let mut actual = Vec::new();
    until(&format!("{expected:?}"), Duration::from_secs(20), || {
        actual = registered_web_instances(store);
        let actual = actual.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        actual.eq(expected.iter().copied()).then_some(())
    });
}

fn store_index(store: &Store) -> u64 {
    let response = request(store.address(), "GET", "/v2/keys/", &[], b"").unwrap();
    response.header("x-etcd-index").unwrap().parse().unwrap()
}

/// Watches the service's key from `index` until its value is `last`. Returns every value seen, with `None`
/// for a deletion.
fn watched_values_since(store: &Store, mut index: u64, last: &str) -> Vec<Option<String>> {
    let mut values: Vec<Option<String>> = Vec::new();
    while values.last().is_none_or(|value| value.as_deref() != Some(last)) {
        let target = format!("/v2/keys/services/web/80-tcp?wait=true&waitIndex={}", index + 1);
        let event = request(store.address(), "GET", &target, &[], b"").unwrap().json();
        index = event["node"]["modifiedIndex"].as_u64().unwrap();
        values.push(event["node"]["value"].as_str().map(str::to_owned));
    }
    values
}

#[test]
fn registration_follows_container_lifecycle() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    let docker = &bench.docker;
    docker.ok(&[
        "run", "-d", "--name", "web", "-p", "80", "app", "httpd", "-f", "-p", "80",
    ]);
    let first = format!("{}:80", bench.container_address("web"));
    wait_for_value(&store, &first);
    let (key, _, ttl) = single_registration(&store, "web").unwrap();
    assert_eq!(key, "/services/web/80-tcp");
    assert!((1..=3).contains(&ttl), "ttl {ttl}");
    docker.ok(&["restart", "-t", "1", "web"]);
    let second = format!("{}:80", bench.container_address("web"));
    assert_ne!(first, second);
    wait_for_value(&store, &second);
    docker.ok(&["stop", "-t", "1", "web"]);
    wait_for_deregistration(&store, Duration::from_secs(2));
    bench.finish();
}

#[test]
fn running_engine_refreshes_registration_ttl() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    bench
        .docker
        .ok(&["run", "-d", "--name", "web", "-p", "80", "app", "sleep", "1000"]);
    let value = format!("{}:80", bench.container_address("web"));
    wait_for_value(&store, &value);
    // Wait for twice the registration TTL, using an expiring key as a timer. The registration must still
    // exist, because the engine refreshes it.
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    request(store.address(), "PUT", "/v2/keys/clock", &form, b"ttl=7").unwrap();
    until("the timer key to expire", Duration::from_secs(12), || {
        get_keys_recursively(&store, "/clock").is_none().then_some(())
    });
    assert_eq!(single_registration(&store, "web").unwrap().1, value);
    bench.finish();
}

#[test]
fn registrations_expire_after_engine_kill_and_return_on_restart() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, mut bench) = start_store_and_engine(&scratch);
    bench.docker.ok(&[
        "run", "-d", "--name", "web", "-p", "80", "app", "httpd", "-f", "-p", "80",
    ]);
    let value = format!("{}:80", bench.container_address("web"));
    wait_for_value(&store, &value);
    bench.engine.kill();
    wait_for_deregistration(&store, Duration::from_secs(6));
    bench.engine.restart();
    wait_for_value(&store, &value);
    assert_eq!(bench.docker.ok(&["ps", "--format", "{{.Names}}"]), "web");
    bench.finish();
}

#[test]
fn registration_is_retried_until_store_is_available() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (mut store, bench) = start_store_and_engine(&scratch);
    store.kill();
    bench
        .docker
        .ok(&["run", "-d", "--name", "web", "-p", "80", "app", "sleep", "1000"]);
    store.restart();
    let value = format!("{}:80", bench.container_address("web"));
    until("the key after the store came back", Duration::from_secs(15), || {
        get_web_service_keys(&store)
            .filter(|found| found.to_string().contains(&value))
            .map(|_| ())
    });
    bench.finish();
}

#[test]
fn engine_removes_only_its_own_stale_keys() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, mut bench) = start_store_and_engine(&scratch);
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    request(
        store.address(),
        "PUT",
        "/v2/keys/services/other/80-tcp",
        &form,
        b"value=192.0.2.1:80",
    )
    .unwrap();
    bench
        .docker
        .ok(&["run", "-d", "--name", "web", "-p", "80", "app", "sleep", "1000"]);
    wait_for_value(&store, &format!("{}:80", bench.container_address("web")));
    request(
        store.address(),
        "PUT",
        "/v2/keys/services/web/99-tcp",
        &form,
        b"value=192.0.2.2:99",
    )
    .unwrap();
    bench.engine.kill();
    bench.engine.restart();
    bench.docker.ok(&["rm", "-f", "web"]);
    until("the removal of its own key", Duration::from_secs(5), || {
        let found = get_keys_recursively(&store, "/services/web")?.to_string();
        (!found.contains("80-tcp")).then_some(())
    });
    assert!(
        get_keys_recursively(&store, "/services/web/99-tcp").is_some(),
        "a foreign key under the same service"
    );
    assert!(
        get_keys_recursively(&store, "/services/other/80-tcp").is_some(),
        "a foreign service"
    );
    bench.finish();
}

#[test]
fn graceful_engine_restart_keeps_container_and_reregisters_it() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, mut bench) = start_store_and_engine(&scratch);
    bench
        .docker
        .ok(&["run", "-d", "--name", "web", "-p", "80", "app", "sleep", "1000"]);
    wait_for_value(&store, &format!("{}:80", bench.container_address("web")));
    bench.engine.stop();
    bench.engine.restart();
    assert_eq!(bench.docker.ok(&["ps", "--format", "{{.Names}}"]), "web");
    wait_for_value(&store, &format!("{}:80", bench.container_address("web")));
    let _: &Engine = &bench.engine;
    bench.finish();
}

#[test]
fn a_restart_deletes_the_key_and_sets_the_new_address() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    let docker = &bench.docker;
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "--restart",
        "always",
        "-p",
        "80",
        "app",
        "sleep",
        "1000",
    ]);
    wait_for_value(&store, &format!("{}:80", bench.container_address("web")));
    for by_policy in [false, true] {
        let (before, address) = (store_index(&store), bench.container_address("web"));
        if by_policy {
            // Kill the process directly rather than through the API, so that the restart policy applies.
            let pid = docker.inspect("web", "/State/Pid");
            kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL).unwrap();
        } else {
            docker.ok(&["restart", "-t", "0", "web"]);
        }
        let after = until("the next address", Duration::from_secs(20), || {
            let now = bench.container_address("web");
            (!now.is_empty() && now != address).then(|| format!("{now}:80"))
        });
        wait_for_value(&store, &after);
        let mut values = watched_values_since(&store, before, &after);
        // The key's empty directory may be deleted too.
        values.dedup();
        assert_eq!(values, [None, Some(after)]);
    }
    docker.ok(&["stop", "-t", "0", "web"]);
    wait_for_deregistration(&store, Duration::from_secs(2));
    bench.finish();
}

#[test]
fn instances_on_two_hosts_share_a_name() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, one) = start_store_and_engine(&scratch);
    let mut two = start_registering_engine(&store, &[]);
    let run = |bench: &TestBench| {
        let id = bench
            .docker
            .ok(&["run", "-d", "--name", "web", "-p", "80", "app", "sleep", "1000"]);
        (
            format!("80-tcp.{}", &id[..12]),
            format!("{}:80", bench.container_address("web")),
        )
    };
    let (suffixed_key_one, first) = run(&one);
    wait_for_value(&store, &first);
    let (suffixed_key_two, second) = run(&two);
    wait_for_web_instances(&store, &[("80-tcp", &first), (&suffixed_key_two, &second)]);
    let before = store_index(&store);
    one.docker.ok(&["stop", "-t", "0", "web"]);
    wait_for_web_instances(&store, &[("80-tcp", &second)]);
    assert_eq!(watched_values_since(&store, before, &second), [Some(second.clone())]);
    one.docker.ok(&["start", "web"]);
    let first = format!("{}:80", one.container_address("web"));
    wait_for_web_instances(&store, &[("80-tcp", &second), (&suffixed_key_one, &first)]);
    // Simulate the loss of the second host.
    two.engine.kill();
    wait_for_web_instances(&store, &[("80-tcp", &first)]);
    two.engine.restart();
    wait_for_web_instances(&store, &[("80-tcp", &first), (&suffixed_key_two, &second)]);
    one.finish();
    two.finish();
}

#[test]
fn unhealthy_or_paused_container_is_deregistered() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    let docker = &bench.docker;
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "-p",
        "80",
        "--health-cmd",
        "test ! -e /ill",
        "--health-interval",
        "100ms",
        "--health-retries",
        "1",
        "app",
        "sleep",
        "1000",
    ]);
    let value = format!("{}:80", bench.container_address("web"));
    wait_for_value(&store, &value);
    docker.ok(&["exec", "web", "touch", "/ill"]);
    wait_for_deregistration(&store, Duration::from_secs(10));
    docker.ok(&["exec", "web", "busybox", "rm", "/ill"]);
    wait_for_value(&store, &value);
    docker.ok(&["pause", "web"]);
    wait_for_deregistration(&store, Duration::from_secs(10));
    docker.ok(&["unpause", "web"]);
    wait_for_value(&store, &value);
    bench.finish();
}

#[test]
fn published_ports_are_registered_at_the_advertised_host() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let bench = start_registering_engine(&store, &["--advertise-host", "192.0.2.7"]);
    let docker = &bench.docker;
    docker.ok(&["run", "-d", "--name", "web", "-p", "80", "app", "sleep", "1000"]);
    let port = docker.ok(&["port", "web", "80/tcp"]);
    let port = port
        .lines()
        .next()
        .and_then(|line| line.rsplit(':').next())
        .unwrap()
        .to_owned();
    wait_for_value(&store, &format!("192.0.2.7:{port}"));
    docker.ok(&["rm", "-f", "web"]);
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "--network",
        "host",
        "--expose",
        "99",
        "app",
        "sleep",
        "1000",
    ]);
    wait_for_value(&store, "192.0.2.7:99");
    bench.finish();
}
