//! The scheduler takes host-local failures into account, and containers run again after an outage.

use berth_harness::{Hosts, need_root, until};

use crate::processes::{host_cgroup_patterns, kill_process, sleep_processes};
use crate::{
    TIMEOUT, berth, cluster_docker_cli, container_host_index, containers_running_on, expect_berth_why_contains,
    expect_voters, run_shell_on_host, run_sleep_container, schedule_only_on, start_cluster, store_request,
    wait_until_host_is_lost,
};

#[test]
fn host_without_space_for_the_image_is_not_chosen_as_standby() {
    need_root();
    let hosts = Hosts::start_with_disks(&berth(), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    hosts.run_berth(1, &["rmi", "app"]).ok();
    hosts.run_berth(2, &["rmi", "app"]).ok();
    // Leave 900 MiB of disk space, less than the 1 GiB that the engine reserves, so that the host cannot
    // store the image.
    hosts.set_free_space(1, 900);
    let docker = cluster_docker_cli(&hosts, 0);
    schedule_only_on(&hosts, 0, || run_sleep_container(&docker, "web", "--restart always")).ok();
    expect_berth_why_contains(&hosts, 0, "web", "host2 keeps its image ready");
}

#[test]
fn a_host_that_the_others_cannot_reach_gets_no_container() {
    let hosts = start_cluster(3);
    run_shell_on_host(&hosts, 2, "iptables -A INPUT -p tcp --dport 2377 -j DROP");
    let docker = cluster_docker_cli(&hosts, 0);
    for name in ["old1", "old2", "old3"] {
        run_sleep_container(&docker, name, "--restart always -e constraint:node==~host0").ok();
    }
    let planned = hosts.run_berth(0, &["rebalance", "--dry-run"]);
    assert!(
        planned.ok().contains("host1") && !planned.ok().contains("host2"),
        "{planned:?}"
    );
    assert!(planned.stderr.contains("skipped host host2"), "{planned:?}");
    for name in ["1", "2", "3", "4"].map(|number| format!("web{number}")) {
        run_sleep_container(&docker, &name, "").ok();
        assert_ne!(container_host_index(&docker, &name), 2);
    }
    until("no container on host2", TIMEOUT, || {
        hosts.docker(2)[0].ok(&["ps", "-aq"]).is_empty().then_some(())
    });
}

#[test]
fn singleton_container_dies_with_its_keeper() {
    let mut hosts = start_cluster(1);
    run_sleep_container(
        &cluster_docker_cli(&hosts, 0),
        "one",
        "--user app --restart always -l berth.single=true",
    )
    .ok();
    let cgroups = host_cgroup_patterns(&hosts, 1);
    let keeper = sleep_processes(&cgroups)[0].keeper_pid().unwrap();
    hosts.process(0).kill();
    kill_process(keeper);
    until("the container to exit", TIMEOUT, || {
        sleep_processes(&cgroups).is_empty().then_some(())
    });
}

fn expect_running(hosts: &Hosts, host_index: u8, names: &[&str]) {
    until(&format!("{names:?}"), TIMEOUT, || {
        (containers_running_on(hosts, host_index) == names).then_some(())
    });
}

#[test]
fn failover_containers_restart_after_an_outage_regardless_of_restart_policy() {
    let mut hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    schedule_only_on(&hosts, 1, || {
        run_sleep_container(&docker, "moves", "-e reschedule:on-node-failure").ok();
        run_sleep_container(&docker, "plain", "").ok();
        run_sleep_container(&docker, "single", "--restart on-failure:1 -l berth.single=true").ok();
    });
    expect_berth_why_contains(&hosts, 0, "single", "keeps its image ready");
    docker.ok(&["node", "update", "--availability", "pause", "host0"]);
    hosts.lan.isolate(1);
    let cgroups = host_cgroup_patterns(&hosts, 2);
    until("the kill at the fencing deadline", TIMEOUT, || {
        (sleep_processes(&cgroups).len() == 2).then_some(())
    });
    wait_until_host_is_lost(&hosts, 0, 1);
    hosts.lan.heal();
    until("the singleton container to restart", TIMEOUT, || {
        (sleep_processes(&cgroups).len() == 3).then_some(())
    });
    hosts.power_off(1);
    hosts.lan.heal();
    hosts.start_host_with(1, "host1", &["--stop-containers"]);
    expect_running(&hosts, 1, &["moves", "single"]);
    assert!(hosts.process(1).stop().success());
    hosts.start_host(1, "host1");
    expect_running(&hosts, 1, &["moves", "single"]);
}

#[test]
fn a_container_that_waits_to_resume_is_not_forgotten_by_a_shutdown() {
    let mut hosts = start_cluster(1);
    let docker = cluster_docker_cli(&hosts, 0);
    let service = "-e reschedule:on-node-failure -l com.docker.compose.project=shop -l com.docker.compose.service";
    let check = "--health-cmd=cat</tmp/ready --health-interval 200ms --health-retries 1000";
    run_sleep_container(&docker, "db", &format!("{service}=db {check}")).ok();
    let order = "-l com.docker.compose.depends_on=db:service_healthy:false";
    run_sleep_container(&docker, "web", &format!("{service}=web {order}")).ok();
    hosts.power_off(0);
    hosts.lan.heal();
    for flags in [&["--stop-containers"][..], &[]] {
        hosts.start_host_with(0, "host0", flags);
        expect_running(&hosts, 0, &["db"]);
        assert!(hosts.process(0).stop().success());
    }
    hosts.start_host(0, "host0");
    expect_running(&hosts, 0, &["db"]);
    hosts.docker(0)[0].ok(&["exec", "db", "sh", "-c", ": > /tmp/ready"]);
    expect_running(&hosts, 0, &["db", "web"]);
}

#[test]
fn announced_shutdown_fails_over_without_the_upgrade_grace_period() {
    need_root();
    // Give this thread a private `/run` for the shutdown marker file.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    let mut mount = std::process::Command::new("sh");
    berth_harness::run(
        mount.args(["-ec", "mount --make-rprivate /; mount -t tmpfs run /run"]),
        TIMEOUT,
    )
    .ok();
    let mut hosts = start_cluster(2);
    schedule_only_on(&hosts, 1, || {
        run_sleep_container(&cluster_docker_cli(&hosts, 0), "web", "--restart always")
    })
    .ok();
    expect_berth_why_contains(&hosts, 0, "web", "keeps its image ready");
    std::fs::write("/run/berth-shutdown", "").unwrap();
    assert!(hosts.process(1).stop().success());
    until("web on host0", TIMEOUT, || {
        (containers_running_on(&hosts, 0) == ["web"]).then_some(())
    });
}

#[test]
fn why_reports_that_failover_is_impossible_without_quorum() {
    let hosts = start_cluster(2);
    schedule_only_on(&hosts, 0, || {
        run_sleep_container(&cluster_docker_cli(&hosts, 0), "web", "--restart always")
    })
    .ok();
    expect_berth_why_contains(&hosts, 1, "web", "without it the store has no majority");
}

#[test]
fn stale_container_of_a_rejoined_host_is_listed_and_removable() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    docker.ok(&["network", "create", "site"]);
    schedule_only_on(&hosts, 1, || {
        run_sleep_container(&docker, "web", "--restart always --network site")
    })
    .ok();
    expect_berth_why_contains(&hosts, 0, "web", "keeps its image ready");
    hosts.lan.isolate(1);
    until("the fail-over", TIMEOUT, || {
        (containers_running_on(&hosts, 0) == ["web"]).then_some(())
    });
    hosts.run_berth(0, &["hosts", "rm", "host1"]).ok();
    hosts.run_berth(1, &["leave", "--force"]).ok();
    hosts.lan.heal();
    hosts.join_all();
    crate::wait_until_ps_contains(&docker, &["--format", "{{.Names}}"], &["web.host1"]);
    until("a drain that skips host1", TIMEOUT, || {
        let drained = hosts.run_berth(0, &["drain", "host0"]);
        drained
            .stdout
            .contains("has no old copy of it: not host1")
            .then_some(())
    });
    docker.ok(&["node", "update", "--availability", "active", "host0"]);
    docker
        .run(&["rm", "-f", &docker.inspect("web", "/Id")])
        .assert_fails("an old copy of it on host1");
    docker
        .run(&["stop", &docker.inspect("web", "/Id")])
        .assert_fails("an old copy of it on host1");
    let id = docker.inspect("web", "/Id");
    docker
        .run(&["network", "disconnect", "site", &id])
        .assert_fails("an old copy of it on host1");
    docker.ok(&["network", "disconnect", "site", "web.host1"]);
    assert_eq!(hosts.docker(1)[0].inspect("web", "/NetworkSettings/Networks"), "{}");
    docker.ok(&["network", "connect", "site", "web.host1"]);
    hosts.docker(0)[0].ok(&["create", "--name", &id[..2], "app", "true"]);
    docker.ok(&["rm", &id[..2]]);
    docker.ok(&["rename", "web.host1", "old"]);
    hosts.docker(1)[0].ok(&["rename", "old", "web"]);
    // The old container left on host1 is still treated as a stale duplicate after host1's lease in the store expires.
    crate::run_shell_on_host(&hosts, 1, crate::BLOCK_PEER_PORT_SCRIPT);
    crate::wait_until_host_is_lost(&hosts, 0, 1);
    until("the removal", TIMEOUT, || {
        (docker.run(&["rm", "-f", "web.host1"]).code == 0 && containers_running_on(&hosts, 1).is_empty()).then_some(())
    });
    assert_eq!(containers_running_on(&hosts, 0), ["web"]);
    docker.ok(&["rm", "-f", "web"]);
    docker.ok(&["network", "rm", "site"]);
    hosts.docker(1)[0]
        .run(&["network", "inspect", "site"])
        .assert_fails("not found");
}

#[test]
fn etcdctl_names_a_member_that_is_down() {
    let mut hosts = start_cluster(3);
    hosts.power_off(2);
    until("an unhealthy endpoint", TIMEOUT, || {
        let mut etcdctl = std::process::Command::new("etcdctl");
        etcdctl
            .env("ETCDCTL_API", "3")
            .args(["--command-timeout=2s", "endpoint", "health", "--cluster"]);
        let health = hosts.lan.on_host(0, || berth_harness::run(&mut etcdctl, TIMEOUT));
        (health.code != 0 && health.stderr.contains("http://192.0.2.3:2379 is unhealthy")).then_some(())
    });
}

#[test]
fn run_during_leader_failure_does_not_report_lost_quorum() {
    let mut hosts = start_cluster(3);
    let is_leader = |host_index: &u8| {
        store_request(&hosts, *host_index, "GET", "/v2/stats/self", "")
            .is_some_and(|stats| stats["state"] == "StateLeader")
    };
    let leader = until("a leader", TIMEOUT, || (0..3).find(is_leader));
    let docker = cluster_docker_cli(&hosts, (leader + 1) % 3);
    run_sleep_container(&docker, "before", "").ok();
    hosts.power_off(leader);
    let run = run_sleep_container(&docker, "web", "");
    assert!(!run.stderr.contains(&format!("needs host{leader} back")), "{run:?}");
}
