//! Failover: a lost host's containers start on other hosts, and no other container is started or stopped.

use std::process::Command;
use std::time::Instant;

use berth_harness::{DockerCli, Hosts, need_root, run, short_or_full, until};

use crate::{
    TIMEOUT, berth, cluster_docker_cli, container_host_index, containers_running_on, expect_berth_why_contains,
    expect_voters, registered_addresses, run_sleep_container, wait_until_ps_contains,
};

/// Starts three hosts and pauses scheduling on all but `first`, so that containers are placed there until
/// [`resume_scheduling_on_all`] is called.
fn start_cluster_scheduling_on(first: u8) -> Hosts {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    for host_index in (0..3).filter(|host_index| *host_index != first) {
        cluster_docker_cli(&hosts, first).ok(&[
            "node",
            "update",
            "--availability",
            "pause",
            &format!("host{host_index}"),
        ]);
    }
    hosts
}

fn resume_scheduling_on_all(hosts: &Hosts) {
    for host_index in 0..3 {
        hosts
            .run_berth(0, &["drain", "--undo", &format!("host{host_index}")])
            .ok();
    }
}

/// Waits until a second host has fetched the container's image in preparation for a failover.
fn wait_for_image_on_standby(hosts: &Hosts, name: &str) {
    let docker = cluster_docker_cli(hosts, 0);
    let (image, current_host) = (
        docker.ok(&["inspect", "-f", "{{.Image}}", name]),
        container_host_index(&docker, name),
    );
    expect_berth_why_contains(hosts, 0, name, "keeps its image ready");
    until(&format!("the image of {name} on another host"), TIMEOUT, || {
        (0..3).find(|host_index| {
            *host_index != current_host && hosts.docker(*host_index)[0].run(&["image", "inspect", &image]).code == 0
        })
    });
}

fn running_state_and_start_time(docker: &DockerCli, name: &str) -> String {
    docker.ok(&["inspect", "-f", "{{.State.Running}} {{.State.StartedAt}}", name])
}

/// Waits until a container runs on a host other than `lost`, which is not queried.
fn expect_running_on_another_host(hosts: &Hosts, lost: u8, name: &str) -> u8 {
    until(&format!("{name} on another host"), TIMEOUT, || {
        (0..3).find(|host_index| {
            *host_index != lost
                && containers_running_on(hosts, *host_index)
                    .iter()
                    .any(|running| running == name)
        })
    })
}

/// Runs a group of three containers that fails over together, and four containers that do not fail over.
fn run_failover_test_containers(docker: &DockerCli) {
    docker.ok(&["network", "create", "shop"]);
    run_sleep_container(docker, "front", "--restart unless-stopped --network shop").ok();
    run_sleep_container(
        docker,
        "side",
        "-e reschedule:on-node-failure --network container:front",
    )
    .ok();
    run_sleep_container(docker, "back", "--restart on-failure").ok();
    docker.ok(&["network", "connect", "--alias", "api", "shop", "back"]);
    run_sleep_container(docker, "db", "--restart always -v data:/data").ok();
    run_sleep_container(docker, "pinned", "--restart always -e reschedule:no").ok();
    run_sleep_container(docker, "job", "").ok();
    run_sleep_container(docker, "unwanted", "--restart always -v data:/data").ok();
}

/// Regression test for classicswarm#2569 (failover with a private image), swarmkit#2373 (empty volume on the
/// new host) and moby/moby#30327 (a dead container shown as running).
#[test]
fn restartable_containers_fail_over_and_the_rest_wait_for_their_host() {
    let mut hosts = start_cluster_scheduling_on(0);
    let docker = cluster_docker_cli(&hosts, 0);
    // No registry and no other host has this image.
    hosts.docker(0)[0].ok(&["create", "--name", "base", "app", "true"]);
    hosts.docker(0)[0].ok(&["commit", "base", "private"]);
    let text = "run -d --stop-signal KILL --name old -p 8080:80 -p 81 private sleep 10000";
    let id = docker.ok(&text.split(' ').collect::<Vec<_>>());
    docker.ok(&["rename", "old", "web"]);
    docker.ok(&["update", "--restart", "always", "--pids-limit", "77", "web"]);
    let assigned_port = |docker: &DockerCli| docker.ok(&["port", "web", "81"]).lines().next().unwrap().to_owned();
    let port = assigned_port(&docker);
    run_failover_test_containers(&docker);
    resume_scheduling_on_all(&hosts);
    wait_for_image_on_standby(&hosts, "web");
    wait_for_image_on_standby(&hosts, "back");
    crate::expect_reported_running(&hosts, 1, 0, 8);
    hosts.power_off(0);

    let docker = cluster_docker_cli(&hosts, 1);
    let host_index = expect_running_on_another_host(&hosts, 0, "web");
    let inspected = docker.ok(&[
        "inspect",
        "-f",
        "{{.Id}} {{.Config.Image}} {{.HostConfig.PidsLimit}}",
        "web",
    ]);
    assert_eq!(inspected, format!("{id} private 77"));
    assert_eq!(assigned_port(&docker), port, "the port that the engine chose");
    let address = format!("192.0.2.{}:8080", host_index + 1);
    until("web's new address", TIMEOUT, || {
        let addresses = registered_addresses(&hosts, 1, "web");
        assert!(!addresses.contains(&"192.0.2.1:8080".to_owned()), "{addresses:?}");
        addresses.contains(&address).then_some(())
    });
    let group = ["front", "side", "back"].map(|name| expect_running_on_another_host(&hosts, 0, name));
    assert_eq!(group, [group[0]; 3]);
    docker.ok(&["exec", "side", "ping", "-c", "1", "api"]);
    expect_berth_why_contains(&hosts, 1, "db", "it waits for host host0: volume data");
    let text = [
        "; waits for host host0: volume data)",
        ": reschedule:no)",
        ": no restart policy)",
        "web Up ",
    ];
    let rows = wait_until_ps_contains(&docker, &["--format", "{{.Names}} {{.Status}}"], &text);
    assert_eq!(rows.lines().count(), 8, "each once: {rows}");
    assert!(docker.run(&["rm", "unwanted"]).stderr.contains("rm -f"));
    docker.ok(&["rm", "-f", "unwanted"]);
    assert_eq!(
        run_sleep_container(&docker, "lost", "-v data:/data").code,
        125,
        "no second volume of that name"
    );

    check_lost_host_returns(&mut hosts, host_index);
}

/// Restarts the lost host while it is still partitioned: only containers that cannot fail over may start.
/// `web` has moved to host `web_host`.
fn check_lost_host_returns(hosts: &mut Hosts, web_host: u8) {
    let docker = cluster_docker_cli(hosts, 1);
    hosts.start_host(0, "host0");
    until("the host-bound containers to start", TIMEOUT, || {
        (containers_running_on(hosts, 0).len() >= 3).then_some(())
    });
    assert_eq!(containers_running_on(hosts, 0), ["db", "pinned", "unwanted"]);
    hosts.lan.heal();
    until("the replaced containers to be removed", TIMEOUT, || {
        let names = hosts.docker(0)[0].ok(&["ps", "-a", "--format", "{{.Names}}"]);
        let networks = hosts.docker(0)[0].ok(&["network", "ls", "-q", "--filter", "type=custom"]);
        (names.lines().count() == 4 && networks.is_empty()).then_some(())
    });
    assert_eq!(containers_running_on(hosts, 0), ["db", "pinned"]);
    wait_until_ps_contains(&docker, &["-a", "--format", "{{.Names}} {{.Status}}"], &["job Exited"]);
    assert_eq!(
        (
            container_host_index(&docker, "web"),
            registered_addresses(hosts, 1, "web").len()
        ),
        (web_host, 2)
    );
}

/// Covers coreos/fleet#1289 (a new leader stopped everything), moby/moby#32416 (a brief network outage
/// stopped a service permanently) and moby/moby#39028 (a replaced task kept running after a partition).
#[test]
fn partitioned_host_keeps_running_and_stops_replaced_containers_after_healing() {
    let hosts = start_cluster_scheduling_on(0);
    let (minority, majority) = (cluster_docker_cli(&hosts, 0), cluster_docker_cli(&hosts, 1));
    run_sleep_container(&minority, "web", "--restart always -p 8080:80").ok();
    run_sleep_container(
        &minority,
        "stuck",
        "--restart always -p 8081:80 -e constraint:node==host0",
    )
    .ok();
    resume_scheduling_on_all(&hosts);
    run_sleep_container(&minority, "other", "--restart always -e constraint:node!=host0").ok();
    wait_for_image_on_standby(&hosts, "web");
    let before = ["stuck", "other"].map(|name| running_state_and_start_time(&minority, name));
    // Partition host0, which is the Raft leader and runs the scheduler.
    hosts.lan.isolate(0);
    let refused = run_sleep_container(&minority, "new", "");
    assert!(refused.stderr.contains("it needs host1 or host2 back"), "{refused:?}");
    run_sleep_container(&majority, "meanwhile", "").ok();
    let host_index = expect_running_on_another_host(&hosts, 0, "web");
    expect_berth_why_contains(
        &hosts,
        1,
        "stuck",
        "waits: no host fits: node==host0: not host1, host2; answers: not host0",
    );
    assert_eq!(
        containers_running_on(&hosts, 0),
        ["stuck", "web"],
        "a partition stops no containers"
    );
    hosts.lan.heal();
    let address = [format!("192.0.2.{}:8080", host_index + 1)];
    until("the partitioned host to catch up", TIMEOUT, || {
        let addresses = registered_addresses(&hosts, 1, "web");
        assert!(
            addresses.is_empty() || addresses == address,
            "the old container is registered: {addresses:?}"
        );
        (containers_running_on(&hosts, 0) == ["stuck"]
            && addresses == address
            && !registered_addresses(&hosts, 1, "stuck").is_empty())
        .then_some(())
    });
    assert_eq!(
        ["stuck", "other"].map(|name| running_state_and_start_time(&minority, name)),
        before
    );
}

#[test]
fn drain_does_not_report_a_partitioned_host_as_empty() {
    let hosts = start_cluster_scheduling_on(2);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "web", "--restart always").ok();
    resume_scheduling_on_all(&hosts);
    wait_for_image_on_standby(&hosts, "web");
    hosts.lan.isolate(2);
    expect_running_on_another_host(&hosts, 2, "web");
    let drained = hosts.run_berth(0, &["drain", "host2"]);
    drained.assert_fails("may still run containers");
    assert_eq!(containers_running_on(&hosts, 2), ["web"]);
}

/// Restoring a store backup must not stop containers, although the backup lacks newer containers and still
/// lists removed ones.
#[test]
fn store_restore_and_upgrade_stop_no_containers() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let docker = cluster_docker_cli(&hosts, 0);
    let mut restart_with = |from: &str, to: &str| {
        assert!(hosts.process(0).stop().success());
        drop(std::fs::remove_dir_all(hosts.path(0, to)));
        run(
            Command::new("cp")
                .arg("-a")
                .arg(hosts.path(0, from))
                .arg(hosts.path(0, to)),
            TIMEOUT,
        )
        .ok();
        hosts.start_host(0, "host0");
    };
    run_sleep_container(&docker, "old", "--restart always").ok();
    run_sleep_container(&docker, "removed", "--restart always").ok();
    restart_with("data/store", "backup");
    docker.ok(&["rm", "-f", "removed"]);
    run_sleep_container(&docker, "young", "--restart always -p 8080:80").ok();
    let before = ["old", "young"].map(|name| running_state_and_start_time(&docker, name));
    restart_with("backup", "data/store");
    expect_berth_why_contains(&hosts, 0, "young", "its host had it when the store did not");
    until("young's address", TIMEOUT, || {
        (registered_addresses(&hosts, 0, "young") == ["192.0.2.1:8080"]).then_some(())
    });
    assert_eq!(containers_running_on(&hosts, 0), ["old", "young"]);
    assert_eq!(
        ["old", "young"].map(|name| running_state_and_start_time(&docker, name)),
        before
    );
    run_sleep_container(&docker, "removed", "").ok();
}

/// Also prints the time from a host's loss until its container is running and registered on another host.
#[test]
fn container_fails_over_after_each_power_loss() {
    let mut hosts = start_cluster_scheduling_on(0);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "web", "--restart always -p 8080:80").ok();
    resume_scheduling_on_all(&hosts);
    let (mut host_index, mut times) = (0, Vec::new());
    for _ in 0..short_or_full(1, 50) {
        wait_for_image_on_standby(&hosts, "web");
        let (lost, started) = (host_index, Instant::now());
        hosts.power_off(lost);
        host_index = until("web's new address", TIMEOUT, || {
            let addresses = registered_addresses(&hosts, (lost + 1) % 3, "web");
            (0..3).find(|host_index| *host_index != lost && addresses == [format!("192.0.2.{}:8080", host_index + 1)])
        });
        times.push(started.elapsed());
        assert_eq!(containers_running_on(&hosts, host_index), ["web"]);
        hosts.lan.heal();
        hosts.start_host(lost, &format!("host{lost}"));
        until("the old container to be removed", TIMEOUT, || {
            assert_eq!(
                containers_running_on(&hosts, lost),
                [""; 0],
                "the old container has started"
            );
            hosts.docker(lost)[0].ok(&["ps", "-aq"]).is_empty().then_some(())
        });
    }
    times.sort();
    let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{} losses: median {median:?}, worst {worst:?}", times.len());
}
