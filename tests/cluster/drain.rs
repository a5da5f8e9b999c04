//! Drain and rebalance: containers on a healthy host move only at an operator's request.

use berth_harness::{Hosts, need_root, until};

use crate::{
    TIMEOUT, berth, cluster_docker_cli, container_host_index, containers_running_on, expect_berth_why_contains,
    host_list, registered_addresses, run_sleep_container,
};

/// moby/moby#24103: new or returning hosts stayed empty, so users scripted service restarts.
#[test]
fn a_drained_host_is_emptied_and_a_rebalance_fills_it() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    let docker = cluster_docker_cli(&hosts, 0);
    docker.ok(&["node", "update", "--availability", "pause", "host0"]);
    docker.ok(&["network", "create", "shop"]);
    run_sleep_container(&docker, "front", "--restart always --network shop").ok();
    run_sleep_container(&docker, "back", "--network shop").ok();
    run_sleep_container(&docker, "plain", "").ok();
    run_sleep_container(&docker, "db", "--restart always -v data:/data").ok();
    run_sleep_container(&docker, "web", "--restart always -p 8080:80").ok();
    hosts.run_berth(0, &["drain", "--undo", "host0"]).ok();
    let drained = hosts.run_berth(0, &["drain", "host1"]);
    assert!(
        drained.code == 1 && drained.stdout.contains("db stays: volume data"),
        "{drained:?}"
    );
    assert!(drained.stdout.contains("web moved to host0"), "{drained:?}");
    until("the containers that have moved", TIMEOUT, || {
        (containers_running_on(&hosts, 0).len() == 4).then_some(())
    });
    assert_eq!(containers_running_on(&hosts, 1), ["db"]);
    docker.ok(&["exec", "front", "ping", "-c", "1", "back"]);
    until("web's address", TIMEOUT, || {
        (registered_addresses(&hosts, 1, "web") == ["192.0.2.1:8080"]).then_some(())
    });
    expect_berth_why_contains(&hosts, 1, "web", "moved from host1, which was drained");
    assert!(hosts.run_berth(0, &["hosts"]).ok().contains("drained"));
    docker.ok(&["stop", "db"]);
    hosts.run_berth(0, &["drain", "host1"]).ok();
    assert!(
        hosts
            .run_berth(0, &["drain", "nobody"])
            .stderr
            .contains("nobody not found")
    );

    hosts.run_berth(0, &["drain", "--undo", "host1"]).ok();
    let planned = hosts.run_berth(0, &["rebalance", "--dry-run"]).ok().to_owned();
    assert!(
        planned
            .lines()
            .nth(1)
            .unwrap()
            .split_whitespace()
            .eq(["web", "host0", "host1"]),
        "{planned}"
    );
    assert_eq!(containers_running_on(&hosts, 1), [""; 0], "nothing moves by itself");
    hosts.run_berth(0, &["rebalance"]).ok();
    assert_eq!(container_host_index(&docker, "web"), 1);
    until("web's address", TIMEOUT, || {
        (registered_addresses(&hosts, 0, "web") == ["192.0.2.2:8080"]).then_some(())
    });
    assert!(hosts.run_berth(0, &["rebalance"]).stderr.contains("no move"));

    // A host that leaves keeps its containers, and the cluster does not start duplicates of them.
    hosts.run_berth(1, &["leave"]).ok();
    until("one host", TIMEOUT, || (host_list(&hosts, 0).len() == 1).then_some(()));
    run_sleep_container(&docker, "web", "-p 8080:80").ok();
    assert_eq!(containers_running_on(&hosts, 1), ["web"]);
}

#[test]
fn a_drain_fails_while_a_container_is_new_paused_or_restarting() {
    let hosts = crate::start_cluster(2);
    let docker = &hosts.docker(1)[0];
    let drain = || hosts.run_berth(0, &["drain", "host1"]);
    run_sleep_container(docker, "own", "").ok();
    drain().assert_fails("still runs 1 container");
    docker.ok(&["pause", "own"]);
    drain().assert_fails("still runs 1 container");
    docker.ok(&["rm", "-f", "own"]);
    docker.ok(&["run", "-d", "--name=own", "--restart=always", "app", "false"]);
    drain().assert_fails("still runs 1 container");
    docker.ok(&["rm", "-f", "own"]);
    let drained = drain();
    assert!(
        drained.code == 0 && drained.stderr.contains("no container runs on host1."),
        "{drained:?}"
    );
}

#[test]
fn container_moved_back_is_not_killed_by_its_earlier_stop_timeout() {
    let hosts = crate::start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    crate::schedule_only_on(&hosts, 1, || run_sleep_container(&docker, "web", "--stop-timeout 10")).ok();
    crate::expect_recorded_as_running(&hosts, "web");
    hosts.run_berth(0, &["drain", "host1"]).ok();
    let stopped = std::time::Instant::now();
    hosts.run_berth(0, &["drain", "--undo", "host1"]).ok();
    hosts.run_berth(0, &["drain", "host0"]).ok();
    until("the stop timeout to elapse", TIMEOUT, || {
        (stopped.elapsed().as_secs() > 10).then_some(())
    });
    assert_eq!(containers_running_on(&hosts, 1), ["web"]);
}

#[test]
fn a_change_of_labels_does_not_repeat_a_drain() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    let docker = cluster_docker_cli(&hosts, 0);
    crate::schedule_only_on(&hosts, 1, || run_sleep_container(&docker, "web", "")).ok();
    crate::expect_recorded_as_running(&hosts, "web");
    docker.ok(&["kill", "web"]);
    hosts.run_berth(0, &["drain", "host1"]);
    docker.ok(&["start", "web"]);
    docker.ok(&["node", "update", "--label-add", "rack=7", "host1"]);
    docker.ok(&["node", "update", "--label-add", "rack=7", "host1"]);
    hosts.run_berth(0, &["hosts", "label", "host1", "row=2"]).ok();
    // `berth why` shows only scheduler decisions made after the latest change, so this also waits for the
    // scheduler to see the new labels.
    expect_berth_why_contains(&hosts, 0, "web", "it was started after the drain");
    assert_eq!(containers_running_on(&hosts, 1), ["web"]);
    hosts.run_berth(0, &["drain", "host1"]).ok();
    assert_eq!(containers_running_on(&hosts, 0), ["web"]);
}

#[test]
fn a_restart_does_not_start_the_instance_that_a_move_is_stopping() {
    let hosts = crate::start_cluster(2);
    let local_docker = &hosts.docker(1)[0];
    let script = "trap 'echo stopping' TERM; echo ready; while :; do sleep 1000 & wait; done";
    let run = [
        "run",
        "-d",
        "--name=web",
        "--restart=always",
        "--stop-timeout=25",
        "app",
        "sh",
        "-c",
        script,
    ];
    let expect_log = |line: &str| {
        until(line, TIMEOUT, || {
            local_docker.ok(&["logs", "web"]).contains(line).then_some(())
        })
    };
    crate::schedule_only_on(&hosts, 1, || cluster_docker_cli(&hosts, 0).ok(&run));
    expect_log("ready");
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| hosts.run_berth(0, &["drain", "host1"]));
        expect_log("stopping");
        local_docker
            .run(&["restart", "-t", "0", "web"])
            .assert_fails("is moving to another host");
        // Check only for running containers: the old instance on the drained host may be listed as restarting
        // until it is removed.
        assert_eq!(local_docker.ok(&["ps", "-q", "--filter", "status=running"]), "");
        drain.join().unwrap().ok();
    });
    assert_eq!(containers_running_on(&hosts, 0), ["web"]);
    hosts.docker(0)[0].ok(&["rm", "-f", "web"]);
}
