//! A member restored from an old backup while the others kept running forms a separate cluster, and must not
//! be mistaken for one of their members.

use std::time::Duration;

use berth_harness::{Cluster, Process, Scratch, free_port, request, until};

use crate::workload::put_key;
use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn restored_member_is_not_mistaken_for_part_of_old_cluster() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let url = |cluster: &Cluster, at: usize| format!("http://{}", cluster.client(at));
    assert!(put_key(cluster.client(0), "/k", "old").is_some());
    let backup = scratch.join("backup").display().to_string();
    let endpoint = url(&cluster, 0);
    let on_first = |args: &[&str]| berth().run(&[&["--endpoints", &endpoint], args].concat());
    on_first(&["backup", &backup]).ok();
    assert!(put_key(cluster.client(0), "/k", "new").is_some());
    // Poll, because `cluster-health` needs each member's client URLs, which are published shortly after it starts.
    until("a healthy cluster", TIMEOUT, || {
        let health = on_first(&["cluster-health"]).stdout;
        health.ends_with("cluster is healthy\n").then_some(())
    });

    cluster.stop(2);
    let data = cluster.members()[2].data.clone();
    std::fs::remove_dir_all(&data).unwrap();
    let data = data.display().to_string();
    berth()
        .run(&["restore", &backup, "--data-dir", &data, "--name", "m2"])
        .ok();
    cluster.restart(2);
    // The restored member rejects even the very first request, because it contacts its old peers before
    // serving clients.
    assert_rejects_requests(&cluster);
    until("an unhealthy member", TIMEOUT, || {
        let response = request(cluster.client(2), "GET", "/health", &[], b"").ok()?;
        let metrics = request(cluster.client(2), "GET", "/metrics", &[], b"").ok()?.text();
        let reported = metrics.contains("berth_health_failures_total{reason=\"other_cluster\"}");
        (response.status == 503 && reported).then_some(())
    });
    // After a restart, the restored member remembers that it does not belong to its old peers' cluster, even
    // if no peer is reachable.
    cluster.stop(2);
    for other in [0, 1] {
        cluster.pause(other);
    }
    cluster.restart(2);
    assert_rejects_requests(&cluster);
    for other in [0, 1] {
        cluster.resume(other);
    }
    // A client with several endpoints fails over to the next one.
    let both = [2, 0].map(|at| url(&cluster, at)).join(",");
    assert_eq!(berth().run(&["--endpoints", &both, "get", "/k"]).ok(), "new");
    let health = on_first(&["cluster-health"]);
    assert_ne!(health.code, 0);
    assert!(health.stdout.contains("answers for another cluster"), "{health:?}");
    assert!(health.stdout.ends_with("cluster is degraded\n"), "{health:?}");

    assert_gateway_skips_restored_member(&cluster, &scratch);

    run_recovery_commands(&mut cluster);
    let read = request(cluster.client(2), "GET", "/v2/keys/k?quorum=true", &[], b"").unwrap();
    assert_eq!(read.json()["node"]["value"], "new");
    until("a healthy cluster", TIMEOUT, || {
        let health = on_first(&["cluster-health"]).stdout;
        health.ends_with("cluster is healthy\n").then_some(())
    });
}

/// Checks that `berth proxy` skips the member restored from a backup, whichever member it tries first.
fn assert_gateway_skips_restored_member(cluster: &Cluster, scratch: &Scratch) {
    let at = std::net::SocketAddr::from(([127, 0, 0, 1], free_port()));
    let endpoints = [0, 1].map(|at| format!("http://{}", cluster.client(at))).join(",");
    let mut gateway = berth().command(&["proxy", "--endpoints", &endpoints, "--refresh-interval", "100"]);
    gateway.args(["--failure-wait", "1", "--listen-client", &at.to_string()]);
    let _gateway = Process::start(&mut gateway, &scratch.join("gateway.log"));
    let read = || {
        let response = request(at, "GET", "/v2/keys/k", &[], b"").ok()?;
        Some(response.json()["node"]["value"].as_str()?.to_owned())
    };
    until("a gateway that knows all members", TIMEOUT, || {
        let response = request(at, "GET", "/v2/config/local/proxy", &[], b"").ok()?;
        let known = response.json()["endpoints"].as_array()?.len();
        (known == 3 && read().is_some()).then_some(())
    });
    for _ in 0..20 {
        assert_eq!(read().as_deref(), Some("new"));
    }
}

/// Waits for the restored member to respond, and checks that it rejects all reads and writes.
fn assert_rejects_requests(cluster: &Cluster) {
    let send = |method: &str, target: &str| request(cluster.client(2), method, target, &[], b"");
    let first = until("a response", TIMEOUT, || send("GET", "/v2/keys/k").ok());
    assert_eq!(first.status, 503, "{}", first.text());
    assert_eq!(first.json()["errorCode"], 300);
    assert!(first.text().contains("old data"), "{}", first.text());
    for (method, target) in [
        ("GET", "/v2/keys/?recursive=true&quorum=true"),
        ("GET", "/v2/keys/k?wait=true"),
        ("PUT", "/v2/keys/k?value=lost"),
        ("DELETE", "/v2/keys/k"),
        ("GET", "/v2/members"),
        ("POST", "/mod/v2/lock/l?ttl=5"),
        ("GET", "/berth/backup"),
    ] {
        let response = send(method, target).unwrap();
        assert_eq!(response.status, 503, "{method} {target}: {}", response.text());
    }
}

/// Runs the exact recovery commands that the restored member logs.
fn run_recovery_commands(cluster: &mut Cluster) {
    let log = cluster.log(2);
    let commands = log.lines().rfind(|line| line.contains("no client is served")).unwrap();
    let commands = commands.split(['"', '\\']).filter(|part| part.starts_with("berth "));
    let commands: Vec<Vec<&str>> = commands.map(|line| line.split(' ').skip(1).collect()).collect();
    assert_eq!(commands.len(), 2, "{log}");
    cluster.stop(2);
    let printed: Vec<String> = commands.iter().map(|args| berth().run(args).ok().to_owned()).collect();
    std::fs::remove_dir_all(&cluster.members()[2].data).unwrap();
    let mut args = printed[1].split_whitespace();
    args.find(|arg| *arg == "--initial-cluster").unwrap();
    let list = args.next().unwrap().to_owned();
    cluster.start_joining(2, &list, &[]);
    cluster.wait_healthy(2);
}
