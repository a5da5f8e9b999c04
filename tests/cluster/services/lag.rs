//! Services on a host whose member or view falls behind.

use std::process::Command;

use berth_harness::{Disk, Hosts, Swarm, run};

use super::*;
use crate::{berth_on_cluster_socket, put_key, start_cluster};

/// Longer than the TTL of a host's lease.
const FREEZE_PERIOD: Duration = Duration::from_secs(11);

/// Restarts a host with its member on a file system of its own. The stop hands over any leadership.
fn add_store_disk(hosts: &mut Hosts, index: u8) -> Disk {
    assert!(hosts.process(index).stop().success());
    let (store, saved) = (hosts.path(index, "data/store"), hosts.path(index, "data/saved"));
    std::fs::rename(&store, &saved).unwrap();
    let disk = Disk::new(hosts.path(index, "store.img"), store.clone(), 2_048);
    run(Command::new("cp").arg("-aT").arg(saved).arg(store), TIMEOUT).ok();
    hosts.start_host(index, &format!("host{index}"));
    put_key(hosts, index, "restarted", "yes");
    disk
}

#[test]
fn host_keeps_its_tasks_and_starts_new_ones_while_the_disk_of_its_member_hangs() {
    let mut cluster = Fixture::start_berth();
    cluster.docker("network create -d overlay net").ok();
    let pinned = format!("--network net --constraint node.hostname==host2 {IDLE}");
    let before = cluster.run_service("before", 1, &pinned);
    let disk = add_store_disk(cluster.swarm.hosts(), 2);

    disk.freeze();
    let frozen = Instant::now();
    let during = cluster.run_service("during", 1, &pinned);
    until("the end of a lease", TIMEOUT, || {
        (frozen.elapsed() > FREEZE_PERIOD).then_some(())
    });
    assert_eq!(cluster.expect_tasks("before", |_| true), before);
    assert_eq!(cluster.expect_tasks("during", |_| true), during);

    disk.unfreeze();
    put_key(cluster.hosts(), 2, "recovered", "yes");
    cluster.swarm.power_off(2);
}

const COMPOSE_FILE: &str = "
services:
  web:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    environment: [SOURCE=file]
    deploy: {placement: {constraints: [node.hostname==host0]}, update_config: {monitor: 1s}}
";

#[test]
fn gateway_that_is_behind_is_reported_and_deploys_against_the_current_state() {
    const WARNING: &str = "receives changes late";
    // A busy machine may not write faster than the link.
    if !berth_harness::is_full_run() {
        return berth_harness::report_skip("a gateway on a slow link, without BERTH_TEST_FULL=1");
    }
    let cluster = Fixture::new(Swarm::berth(start_cluster(4)));
    let (hosts, file) = (cluster.hosts(), cluster.write_file("compose.yaml", COMPOSE_FILE));
    let up = |index| berth_on_cluster_socket(hosts, index, &["compose", "-p", "site", "-f", &file, "up", "-d"]);
    let is_reported = || {
        let info = cluster.docker("info");
        let mut lines = info.ok().lines().chain(info.stderr.lines());
        lines.any(|line| line.contains("host3") && line.contains(WARNING))
    };
    up(0).ok();
    cluster.docker_on(3, "service inspect site_web").ok();

    // These take the gateway about a minute.
    hosts.lan.throttle_ingress(3, 1_000);
    for number in 0..14 {
        cluster
            .create_data("config", &format!("large{number}"), &"x".repeat(400_000))
            .ok();
    }
    cluster.update("site_web", "-d --env-add SOURCE=command").ok();
    until("the warning", 2 * TIMEOUT, || {
        let warnings = cluster.get("/info").json()["Warnings"].to_string();
        (warnings.contains(WARNING) && is_reported()).then_some(())
    });
    let engine = hosts.docker(3).remove(0);
    for count in 1..=2_u64 {
        engine.ok(&["create", "app", "true"]);
        until("the gateway's status", 4 * TIMEOUT, || {
            (crate::fetch_json_list(hosts, 0, "/berth/hosts").get(3)?["containers"] == count).then_some(())
        });
    }

    let output = std::thread::scope(|scope| {
        let (deploy, started) = (scope.spawn(|| up(3)), Instant::now());
        until("the time for a plan from the old view", TIMEOUT, || {
            (deploy.is_finished() || started.elapsed() > 3 * QUIET_PERIOD).then_some(())
        });
        hosts.lan.throttle_ingress(3, 1_000_000);
        deploy.join().unwrap()
    });
    assert!(!format!("{output:?}").contains("Unchanged"), "{output:?}");
    expect_that(is_reported, |is_reported| !is_reported);
    // The command may give up on a link that drops packets, but must not claim success.
    if output.code != 0 {
        up(3).ok();
    }
    let service = cluster.inspect("site_web");
    assert_eq!(
        service["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"],
        json!(["SOURCE=file"])
    );
}
