//! Singleton containers: a container labelled `berth.single` never runs on two hosts at once.

use std::time::Duration;

use berth_harness::{DockerCli, Hosts, is_full_run, need_root, until};
use nix::sys::signal::Signal;

use crate::{
    TIMEOUT, berth, cluster_docker_cli, containers_running_on, expect_berth_why_contains, expect_voters,
    run_sleep_container,
};

const SINGLETON_FLAGS: &str = "--label berth.single=true --restart always";

fn container_pid(docker: &DockerCli, name: &str) -> String {
    docker.inspect(name, "/State/Pid")
}

fn is_alive(pid: &str) -> bool {
    std::fs::read_link(format!("/proc/{pid}/exe")).is_ok()
}

/// Waits until another host runs the container `one`, and asserts that its old process has exited by then.
fn expect_failover(hosts: &Hosts, lost: u8, old_pid: &str) -> u8 {
    until("the container on another host", TIMEOUT, || {
        let had_exited = !is_alive(old_pid);
        let new = (0..3).find(|host_index| {
            *host_index != lost
                && containers_running_on(hosts, *host_index)
                    .iter()
                    .any(|name| name == "one")
        })?;
        assert!(had_exited || !is_alive(old_pid), "two instances are running");
        Some(new)
    })
}

#[test]
fn singleton_is_killed_before_another_host_starts_it() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    let (docker, local_docker) = (cluster_docker_cli(&hosts, 0), hosts.docker(2).remove(0));
    run_sleep_container(&docker, "odd", "--label berth.single=yes").assert_fails("write true or false");
    crate::schedule_only_on(&hosts, 2, || {
        run_sleep_container(&docker, "one", SINGLETON_FLAGS).ok();
        run_sleep_container(&docker, "usual", "--restart always").ok();
    });
    let (one, usual) = (
        container_pid(&local_docker, "one"),
        container_pid(&local_docker, "usual"),
    );
    expect_berth_why_contains(&hosts, 0, "one", "keeps its image ready");
    // Freeze the host's daemon, so that only the separate keeper can kill the
    // singleton container.
    hosts.process(2).signal(Signal::SIGSTOP);
    let second = expect_failover(&hosts, 2, &one);
    assert!(is_alive(&usual), "a container without the label keeps running");
    hosts.process(2).signal(Signal::SIGCONT);
    until("the old containers to be removed", TIMEOUT, || {
        let all = local_docker.ok(&["ps", "-a", "--format", "{{.Names}} {{.Status}}"]);
        let inspected = local_docker.run(&["inspect", "-f", "{{.State.Pid}}", "one"]);
        assert!(
            !is_alive(inspected.stdout.trim()),
            "the old host has started it again: {all}"
        );
        all.is_empty().then_some(())
    });
    if is_full_run() {
        let one = container_pid(&hosts.docker(second)[0], "one");
        hosts.lan.isolate(second);
        expect_failover(&hosts, second, &one);
    }
}

/// Asserts that a process stays alive for the given time.
fn expect_alive_for(pid: &str, time: Duration) {
    let started = std::time::Instant::now();
    until("the time to pass", TIMEOUT, || {
        assert!(is_alive(pid), "the process was killed after {:?}", started.elapsed());
        (started.elapsed() > time).then_some(())
    });
}

#[test]
fn singleton_survives_an_upgrade_and_restarts_after_fencing() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let local_docker = hosts.docker(0).remove(0);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "one", SINGLETON_FLAGS).ok();
    let first = container_pid(&local_docker, "one");
    assert!(hosts.process(0).stop().success());
    hosts.start_host(0, "host0");
    expect_alive_for(&first, Duration::from_secs(9));
    if !is_full_run() {
        return;
    }
    hosts.process(0).kill();
    until("the fencing deadline", TIMEOUT, || (!is_alive(&first)).then_some(()));
    hosts.start_host(0, "host0");
    let second = until("the container to restart", TIMEOUT, || {
        Some(container_pid(&local_docker, "one")).filter(|pid| is_alive(pid))
    });
    hosts.run_berth(0, &["leave"]).ok();
    expect_alive_for(&second, Duration::from_secs(9));
}

#[test]
fn just_started_singleton_survives_a_leave() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let local_docker = hosts.docker(0).remove(0);
    cluster_docker_cli(&hosts, 0).ok(&[
        "run",
        "-d",
        "--name",
        "one",
        "--label",
        "berth.single=true",
        "app",
        "sleep",
        "12",
    ]);
    hosts.run_berth(0, &["leave"]).ok();
    assert_eq!(local_docker.ok(&["wait", "one"]), "0");
}

#[test]
fn start_rejected_during_an_outage_does_not_keep_a_singleton_down() {
    let mut hosts = crate::start_cluster(2);
    let local_docker = hosts.docker(1).remove(0);
    crate::schedule_only_on(&hosts, 1, || {
        run_sleep_container(&cluster_docker_cli(&hosts, 0), "one", SINGLETON_FLAGS).ok();
    });
    cluster_docker_cli(&hosts, 0).ok(&["node", "update", "--availability", "pause", "host0"]);
    let expect_state = |state: &str| {
        until(state, TIMEOUT, || {
            (local_docker.ok(&["inspect", "-f", "{{.State.Status}}", "one"]) == state).then_some(())
        });
    };
    hosts.process(0).kill();
    expect_state("restarting");
    for command in ["start", "restart"] {
        local_docker.run(&[command, "one"]).assert_fails("has not confirmed");
    }
    hosts.start_host(0, "host0");
    expect_state("running");
}
