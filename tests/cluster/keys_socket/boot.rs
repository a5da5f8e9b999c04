//! Containers that start with their host.

use berth_harness::until;

use crate::{TIMEOUT, cluster_docker_cli, run_sleep_container, start_cluster};

/// Runs alone, because a host that is too busy to reach its cluster in 3 s responds with what it knows.
#[test]
fn first_lookup_after_a_power_cut_finds_a_container_of_another_host() {
    let mut hosts = start_cluster(3);
    run_sleep_container(
        &cluster_docker_cli(&hosts, 0),
        "db",
        "-e constraint:node==host0 --expose 80",
    )
    .ok();
    let docker = hosts.docker(2).remove(0);
    let lookup = "busybox wget -qO- http://keys.berth.internal:2379/v2/keys/services/db/80-tcp 2>&1";
    let script = format!(
        "if [ -e /ran ]; then {lookup}; else until {lookup} >/ran; do sleep 0.1; done >/dev/null; echo ready; fi; sleep 999"
    );
    docker.ok(&[
        "run",
        "-d",
        "--name=app",
        "--restart=always",
        "--stop-timeout=0",
        "app",
        "sh",
        "-c",
        &script,
    ]);
    let line = |number: usize| {
        until("a line of the app", TIMEOUT, || {
            docker.ok(&["logs", "app"]).lines().nth(number).map(str::to_owned)
        })
    };
    assert_eq!(line(0), "ready");
    hosts.power_off(2);
    hosts.lan.heal();

    hosts.start_host(2, "host2");
    let response = line(1);
    assert!(response.contains(":80"), "{response}");
}
