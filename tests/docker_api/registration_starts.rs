//! A container is registered by the time its start returns; a crash-looping container is not registered.

use std::time::{Duration, Instant};

use berth_harness::{Scratch, until, write_busybox_rootfs};

use crate::registration::{get_keys_recursively, start_store_and_engine};
use crate::{TestBench, berth, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time a container start waits for its service registration to be written. A very busy machine may exceed it.
const REGISTRATION_TIMEOUT: Duration = Duration::from_millis(500);

fn run_service_container(bench: &TestBench, name: &str, args: &[&str]) {
    bench
        .docker
        .ok(&[&["run", "-d", "--name", name, "--expose", "80"], args].concat());
}

#[test]
fn container_is_registered_when_start_returns() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (mut store, bench) = start_store_and_engine(&scratch);
    let assert_registered_after = |name: &str, request: &dyn Fn()| {
        let started = Instant::now();
        request();
        let time = started.elapsed();
        let key = format!("/services/{name}/80-tcp");
        let value = get_keys_recursively(&store, &key).map(|found| found["node"]["value"].clone());
        let expected = format!("{}:80", bench.container_address(name));
        let is_registered = value.is_some_and(|value| value == expected.as_str());
        assert!(is_registered || time >= REGISTRATION_TIMEOUT, "{name} after {time:?}");
    };
    for name in ["one", "two", "three"] {
        assert_registered_after(name, &|| run_service_container(&bench, name, &["app", "sleep", "1000"]));
    }
    assert_registered_after("one", &|| drop(bench.docker.ok(&["restart", "-t", "0", "one"])));
    bench.docker.ok(&["pause", "two"]);
    assert_registered_after("two", &|| drop(bench.docker.ok(&["unpause", "two"])));
    // A container start does not wait for registration if the container exits immediately or the store is
    // known to be unavailable.
    run_service_container(&bench, "short", &["app", "true"]);
    store.kill();
    until("the store outage to be logged", TIMEOUT, || {
        bench.engine.log().contains("the store is unreachable").then_some(())
    });
    run_service_container(&bench, "four", &["app", "sleep", "1000"]);
    bench.remove_all_containers();
    bench.finish();
}

#[test]
fn crash_looping_container_is_not_registered() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    run_service_container(&bench, "web", &["--restart", "always", "app", "sleep", "0.1"]);
    let why = || {
        let host = bench.engine.socket_url();
        let args = ["--endpoints", &store.url(), "--host", &host, "why", "web"];
        berth().run(&args).stdout
    };
    until("the crash loop to be detected", TIMEOUT, || {
        why().contains("it ended 5 times within a minute").then_some(())
    });
    // Further restarts must not cause any more writes to the store.
    let modified_index = || {
        let found = get_keys_recursively(&store, "/services/_instances/web");
        found.and_then(|found| found["node"]["nodes"][0]["modifiedIndex"].as_u64())
    };
    let restart_count = || -> u64 {
        let count = bench.docker.ok(&["inspect", "-f", "{{.RestartCount}}", "web"]);
        count.parse().unwrap()
    };
    let (count, before) = (restart_count(), modified_index());
    assert!(before.is_some());
    until("another start", TIMEOUT, || (restart_count() > count).then_some(()));
    assert_eq!(modified_index(), before);
    assert!(get_keys_recursively(&store, "/services/web").is_none());
    bench.remove_all_containers();
    bench.finish();
}

#[test]
fn container_sharing_a_network_namespace_is_registered() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    let docker = &bench.docker;
    let rootfs = write_busybox_rootfs(scratch.path());
    docker.ok(&["import", "-c", "EXPOSE 9100", &rootfs.to_string_lossy(), "exporter"]);
    run_service_container(&bench, "web", &["app", "sleep", "1000"]);
    let joined = [
        "run",
        "-d",
        "--name",
        "metrics",
        "--network",
        "container:web",
        "-l",
        "berth.check.tcp=9100",
    ];
    docker.ok(&[&joined[..], &["exporter", "httpd", "-f", "-p", "9100"]].concat());
    let found = || {
        Some(
            get_keys_recursively(&store, "/services/metrics/9100-tcp")?["node"]["value"]
                .as_str()?
                .to_owned(),
        )
    };
    let wait = |expected: Option<String>| {
        until(&format!("{expected:?}"), TIMEOUT, || {
            (found() == expected).then_some(())
        });
    };
    wait(Some(format!("{}:9100", bench.container_address("web"))));
    // Restarting `web` gives it a new network namespace. `metrics` stays in the old one, so it is deregistered.
    docker.ok(&["restart", "-t", "0", "web"]);
    wait(None);
    docker.ok(&["restart", "-t", "0", "metrics"]);
    wait(Some(format!("{}:9100", bench.container_address("web"))));
    docker.ok(&["stop", "-t", "0", "web"]);
    wait(None);
    let host = bench.engine.socket_url();
    let why = berth().run(&["--endpoints", &store.url(), "--host", &host, "why", "metrics"]);
    assert!(why.stdout.contains("whose network it has has ended"), "{}", why.stdout);
    bench.remove_all_containers();
    bench.finish();
}
