//! Status, health and events reported while other hosts are down, restarting or joining.

use berth_harness::{Hosts, Process, need_root, until};

use crate::{
    TIMEOUT, berth, cluster_docker_cli, expect_voters, host_list, registered_addresses, run_sleep_container,
    start_cluster, store_request, wait_until_host_is_lost,
};

#[test]
fn member_without_quorum_reports_unresponsive_hosts_and_lists_its_containers() {
    let mut hosts = start_cluster(3);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "web", "-e constraint:node==host0").ok();
    hosts.process(1).kill();
    hosts.process(2).kill();
    for is_restarted in [false, true] {
        if is_restarted {
            hosts.process(0).kill();
            hosts.start_host(0, "host0");
        }
        wait_until_host_is_lost(&hosts, 0, 1);
        wait_until_host_is_lost(&hosts, 0, 2);
        assert_eq!(host_list(&hosts, 0).len(), 3);
        let listed = hosts.run_berth(0, &["hosts"]);
        for part in ["no quorum", "cannot reach a majority"] {
            assert!(listed.stderr.contains(part), "{listed:?}");
        }
        assert_eq!(listed.ok().matches("silent for").count(), 3, "{listed:?}");
        assert_eq!(
            cluster_docker_cli(&hosts, 0).ok(&["ps", "--format", "{{.Names}}"]),
            "web"
        );
    }
    for command in [["volume", "create", "data"], ["rm", "-f", "elsewhere"]] {
        cluster_docker_cli(&hosts, 0)
            .run(&command)
            .assert_fails("has not reached a majority");
    }
    hosts.run_berth(0, &["cluster", "token"]).assert_fails("no quorum");
    assert_unloaded_state_is_unavailable(&hosts);
}

fn assert_unloaded_state_is_unavailable(hosts: &Hosts) {
    let paths = "/services /services/x /services/x/logs /tasks /tasks/x /secrets /secrets/x /configs /configs/x \
        /containers/x/json /images/x/json /exec/x/json /networks/x /volumes /volumes/x /system/df /berth/stacks \
        /berth/placements /berth/moves /berth/network /berth/drains/x /nodes/x";
    let socket = &hosts.path(0, "cluster.sock");
    let get = |path: &str| berth_harness::request_unix(socket, "GET", path, &[], b"").unwrap();
    std::thread::scope(|scope| {
        for path in paths.split_whitespace() {
            scope.spawn(move || assert_eq!(get(path).status, 503, "{path}"));
        }
    });
    assert_eq!(get("/images/app/json").status, 200);
    assert_ne!(get("/info").json()["Swarm"]["Error"], "");
}

#[test]
fn lost_member_is_unhealthy_and_its_services_are_deregistered() {
    let mut hosts = start_cluster(3);
    // Use a long TTL, so that host2's service registrations disappear only if the cluster actively removes them.
    assert!(hosts.process(2).stop().success());
    hosts.start_host_with(2, "host2", &["--ttl", "600"]);
    run_sleep_container(&hosts.docker(2)[0], "web", "-p 8000:80").ok();
    until("the container's registration", TIMEOUT, || {
        registered_addresses(&hosts, 0, "web").pop()
    });
    crate::expect_berth_why_contains(&hosts, 0, "web.host2", "found at");
    let id = hosts.docker(2)[0].ok(&["ps", "-q"]);
    assert_eq!(hosts.run_berth(2, &["why", &id[..2]]).code, 1, "too short for an id");
    hosts.run_berth(0, &["cluster-health"]).ok();
    crate::run_shell_on_host(&hosts, 2, "iptables -A INPUT -p tcp --syn --dport 2377 -j REJECT");
    let health = hosts.run_berth(0, &["cluster-health"]);
    assert!(
        health.code == 5 && health.stdout.contains("no result from host host2"),
        "{health:?}"
    );
    // Suspend host2's daemon. It stops responding, but its kernel still accepts TCP connections.
    hosts.process(2).signal(nix::sys::signal::Signal::SIGSTOP);
    until("no registration", TIMEOUT, || {
        registered_addresses(&hosts, 0, "web").is_empty().then_some(())
    });
    let health = hosts.run_berth(0, &["cluster-health"]);
    assert_eq!(
        (health.code, health.stdout.matches(" is healthy").count()),
        (5, 2),
        "{health:?}"
    );
}

#[test]
fn a_member_with_a_full_disk_is_unhealthy_on_every_host() {
    need_root();
    let hosts = Hosts::start_with_disks(&berth(), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    hosts.set_free_space(2, 0);
    let value = "x".repeat(200_000);
    for host_index in [0, 1] {
        until("one unhealthy member", TIMEOUT, || {
            store_request(&hosts, host_index, "PUT", "/v2/keys/large", &format!("value={value}"));
            let health = hosts.run_berth(host_index, &["cluster-health"]);
            let is_named = health.stdout.contains("got unhealthy result from host host2");
            (is_named && health.code == 5 && health.stdout.matches(" is healthy").count() == 2).then_some(())
        });
    }
}

#[test]
fn events_follow_hosts_that_restart_and_join() {
    follow_events("");
}

#[test]
fn events_with_future_until_follow_hosts_that_restart_and_join() {
    follow_events("2100-01-01");
}

fn follow_events(end: &str) {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    let line = hosts.join_command(0).ok().to_owned();
    let join: Vec<&str> = line.split(' ').skip(1).collect();
    hosts.run_berth(1, &join).ok();
    let format = "{{.Actor.Attributes.name}}";
    let mut events = cluster_docker_cli(&hosts, 0).command(&[
        "events",
        "--since",
        "1",
        "--until",
        end,
        "--filter",
        "event=start",
        "--format",
        format,
    ]);
    let events = Process::start(&mut events, &hosts.path(0, "events"));
    let mut expected = String::new();
    let mut expect_event = |hosts: &Hosts, host_index: u8, name: &str| {
        run_sleep_container(&hosts.docker(host_index)[0], name, "").ok();
        expected += &format!("{name}\n");
        until(&format!("only {expected:?}"), TIMEOUT, || {
            (events.output() == expected).then_some(())
        });
    };
    expect_event(&hosts, 1, "before");
    hosts.process(1).kill();
    hosts.start_host(1, "host1");
    expect_event(&hosts, 1, "restarted");
    hosts.run_berth(2, &join).ok();
    expect_event(&hosts, 2, "joined");
    hosts.run_berth(1, &["leave", "--force"]).ok();
    until("host1 to join again", TIMEOUT, || {
        (hosts.run_berth(1, &join).code == 0).then_some(())
    });
    expect_event(&hosts, 1, "rejoined");
}

#[test]
fn inspect_port_and_other_commands_give_accurate_responses() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    for docker in hosts.cluster_docker_clis(0).into_iter().chain(hosts.docker(0)) {
        let missing = docker.run(&["inspect", "nothing"]);
        assert!(missing.stderr.to_lowercase().contains("no such object"), "{missing:?}");
        assert_eq!(docker.ok(&["service", "ls", "-q"]), "");
    }
    run_sleep_container(&docker, "web", "-p 8000:80 -e constraint:node==host1").ok();
    assert_eq!(docker.ok(&["port", "web", "80"]), "192.0.2.2:8000");
    docker.ok(&["system", "prune", "-f", "--filter", "node=host1"]);
    let mut compose = berth().command(&["compose", "ls"]);
    compose.env("DOCKER_HOST", "unix:///run/berth/cluster.sock");
    compose.env(
        "BERTH_HOST",
        format!("unix://{}", hosts.path(0, "berth.sock").display()),
    );
    let listed = berth_harness::run(&mut compose, TIMEOUT);
    assert!(listed.stderr.contains("add -H cluster"), "{listed:?}");
}
