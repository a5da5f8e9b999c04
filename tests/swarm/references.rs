//! Links, `--volumes-from` and shared namespaces survive a move, even if their targets were renamed or removed.

use berth_harness::until;

use crate::{TIMEOUT, cluster, cluster_socket, expect_berth_why_contains, run_sleeper, running_on, schedule_only_on};

#[test]
fn references_keep_their_targets_in_a_move() {
    let hosts = cluster(2);
    let docker = cluster_socket(&hosts, 0);
    schedule_only_on(&hosts, 1, || {
        run_sleeper(&docker, "db", "-v /data").ok();
        docker.ok(&["create", "--name", "files", "-v", "/files", "app", "true"]);
    });
    run_sleeper(
        &docker,
        "web",
        "--link db --link db:dropped --volumes-from db:ro --volumes-from files",
    )
    .ok();
    run_sleeper(&docker, "side", "--network container:db").ok();
    docker.ok(&["rename", "db", "store"]);
    docker.ok(&[
        "create",
        "--name",
        "debug",
        "--pid",
        "container:files",
        "--volumes-from",
        "web",
        "app",
        "true",
    ]);
    docker.ok(&["rm", "files"]);
    docker.ok(&["rm", "--link", "/web/dropped"]);
    run_sleeper(&docker, "db", "-v /other --volumes-from web").ok();
    hosts.berth(0, &["drain", "host1"]).ok();
    assert_eq!(running_on(&hosts, 0), ["db", "side", "store", "web"]);
    let mounts = docker.ok(&["inspect", "-f", "{{range .Mounts}}{{.Destination}} {{end}}", "web"]);
    let mut mounts: Vec<&str> = mounts.split_whitespace().collect();
    mounts.sort_unstable();
    assert!(!docker.ok(&["exec", "web", "cat", "/etc/hosts"]).contains("dropped"));
    assert_eq!(crate::host_of(&docker, "debug"), 0);
    assert_eq!(mounts, ["/data", "/files"]);
    let address = docker.ok(&[
        "inspect",
        "-f",
        "{{.NetworkSettings.Networks.bridge.IPAddress}}",
        "store",
    ]);
    assert!(
        docker
            .ok(&["exec", "web", "grep", "-w", "db", "/etc/hosts"])
            .starts_with(&address)
    );
    assert!(docker.ok(&["exec", "side", "ip", "address"]).contains(&address));
}

#[test]
fn a_container_that_could_not_start_again_stays_on_its_host() {
    let hosts = cluster(2);
    let docker = cluster_socket(&hosts, 0);
    schedule_only_on(&hosts, 1, || run_sleeper(&docker, "db", "")).ok();
    run_sleeper(&docker, "web", "--restart always --link db").ok();
    docker.ok(&["stop", "db"]);
    expect_berth_why_contains(&hosts, 0, "web", "waits for that host: stopped container db");
    let drained = hosts.berth(0, &["drain", "host1"]);
    assert!(
        drained.code == 1 && drained.stdout.contains("web stays: stopped container db"),
        "{drained:?}"
    );
    docker.ok(&["start", "db"]);
    until("the move", TIMEOUT, || {
        (running_on(&hosts, 0) == ["db", "web"]).then_some(())
    });
}

#[test]
fn a_fail_over_starts_the_link_target_that_has_no_restart_policy() {
    let mut hosts = cluster(2);
    let docker = cluster_socket(&hosts, 0);
    schedule_only_on(&hosts, 1, || run_sleeper(&docker, "db", "")).ok();
    run_sleeper(&docker, "web", "--restart always --link db").ok();
    run_sleeper(&docker, "job", "--link db").ok();
    expect_berth_why_contains(&hosts, 0, "web", "keeps its image ready");
    // If the lost host returns before the failover, it starts the same containers that a failover would,
    // including the link target.
    docker.ok(&["node", "update", "--availability", "pause", "host0"]);
    hosts.power_off(1);
    hosts.lan.heal();
    hosts.start_host(1, "host1");
    until("the start after the outage", TIMEOUT, || {
        (running_on(&hosts, 1) == ["db", "web"]).then_some(())
    });
    docker.ok(&["node", "update", "--availability", "active", "host0"]);
    expect_berth_why_contains(&hosts, 0, "web", "keeps its image ready");
    hosts.power_off(1);
    until("the fail-over", TIMEOUT, || {
        (running_on(&hosts, 0) == ["db", "web"]).then_some(())
    });
}
