//! From a start on a container is found; one that ends again and again is not.

use std::time::{Duration, Instant};

use berth_harness::{Scratch, busybox_rootfs, until};

use crate::registration::{lookup, start};
use crate::{Bench, berth, skipped};

const PATIENCE: Duration = Duration::from_secs(30);

/// How long a start waits for the store at most. On a machine that is very busy that may be over before.
const LONGEST_WAIT: Duration = Duration::from_millis(500);

fn run(bench: &Bench, name: &str, words: &[&str]) {
    bench
        .docker
        .ok(&[&["run", "-d", "--name", name, "--expose", "80"], words].concat());
}

#[test]
fn the_key_is_there_when_the_start_has_answered() {
    if skipped("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (mut store, bench) = start(&scratch);
    let in_time = |name: &str, request: &dyn Fn()| {
        let begun = Instant::now();
        request();
        let time = begun.elapsed();
        let key = format!("/services/{name}/80-tcp");
        let value = lookup(&store, &key).map(|found| found["node"]["value"].clone());
        let wanted = format!("{}:80", bench.address(name));
        let is_there = value.is_some_and(|value| value == wanted.as_str());
        assert!(is_there || time >= LONGEST_WAIT, "{name} after {time:?}");
    };
    for name in ["one", "two", "three"] {
        in_time(name, &|| run(&bench, name, &["app", "sleep", "1000"]));
    }
    in_time("one", &|| drop(bench.docker.ok(&["restart", "-t", "0", "one"])));
    bench.docker.ok(&["pause", "two"]);
    in_time("two", &|| drop(bench.docker.ok(&["unpause", "two"])));
    // What ends at once is not waited for, and neither is a store that is known to be away.
    run(&bench, "short", &["app", "true"]);
    store.kill();
    until("a word about the store", PATIENCE, || {
        bench.engine.log().contains("the store is away").then_some(())
    });
    run(&bench, "four", &["app", "sleep", "1000"]);
    bench.clear();
    bench.finish();
}

#[test]
fn what_ends_again_and_again_is_not_found() {
    if skipped("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start(&scratch);
    run(&bench, "web", &["--restart", "always", "app", "sleep", "0.1"]);
    let why = || {
        let host = bench.engine.host();
        let words = ["--endpoints", &store.url(), "--host", &host, "why", "web"];
        berth().run(&words).stdout
    };
    until("an end of the changes", PATIENCE, || {
        why().contains("it ended 5 times within a minute").then_some(())
    });
    // From here on nothing is written about it, whatever becomes of it.
    let written = || {
        let found = lookup(&store, "/services/_instances/web");
        found.and_then(|found| found["node"]["nodes"][0]["modifiedIndex"].as_u64())
    };
    let starts = || -> u64 {
        let count = bench.docker.ok(&["inspect", "-f", "{{.RestartCount}}", "web"]);
        count.parse().unwrap()
    };
    let (count, before) = (starts(), written());
    assert!(before.is_some());
    until("another start", PATIENCE, || (starts() > count).then_some(()));
    assert_eq!(written(), before);
    assert!(lookup(&store, "/services/web").is_none());
    bench.clear();
    bench.finish();
}

#[test]
fn a_container_is_found_in_the_network_of_another_one() {
    if skipped("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start(&scratch);
    let docker = &bench.docker;
    let rootfs = busybox_rootfs(scratch.path());
    docker.ok(&[
        "import",
        "-c",
        "EXPOSE 9100",
        &rootfs.to_string_lossy(),
        "exporter",
    ]);
    run(&bench, "web", &["app", "sleep", "1000"]);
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
            lookup(&store, "/services/metrics/9100-tcp")?["node"]["value"]
                .as_str()?
                .to_owned(),
        )
    };
    let wait = |wanted: Option<String>| {
        until(&format!("{wanted:?}"), PATIENCE, || {
            (found() == wanted).then_some(())
        });
    };
    wait(Some(format!("{}:9100", bench.address("web"))));
    // The next run of the other one has another network.
    docker.ok(&["restart", "-t", "0", "web"]);
    wait(None);
    docker.ok(&["restart", "-t", "0", "metrics"]);
    wait(Some(format!("{}:9100", bench.address("web"))));
    docker.ok(&["stop", "-t", "0", "web"]);
    wait(None);
    let host = bench.engine.host();
    let why = berth().run(&["--endpoints", &store.url(), "--host", &host, "why", "metrics"]);
    assert!(
        why.stdout.contains("whose network it has has ended"),
        "{}",
        why.stdout
    );
    bench.clear();
    bench.finish();
}
