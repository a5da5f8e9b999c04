//! A container with the label `berth.single` never runs twice.

use std::time::Duration;

use berth_harness::{DockerCli, Hosts, full, need_root, until};
use nix::sys::signal::Signal;

use crate::{PATIENCE, berth, door, expect_voters, expect_why, running_on, sleeper};

const SINGLE: &str = "--label berth.single=true --restart always";

fn pid(docker: &DockerCli, name: &str) -> String {
    docker.inspect(name, "/State/Pid")
}

fn lives(pid: &str) -> bool {
    std::fs::read_link(format!("/proc/{pid}/exe")).is_ok()
}

/// Waits until another host runs `one`, whose copy with this process has to have ended by then.
fn expect_taken_over(hosts: &Hosts, lost: u8, old: &str) -> u8 {
    until("the container on another host", PATIENCE, || {
        let had_ended = !lives(old);
        let new = (0..3).find(|at| *at != lost && running_on(hosts, *at).iter().any(|name| name == "one"))?;
        assert!(had_ended || !lives(old), "two copies run");
        Some(new)
    })
}

#[test]
fn a_single_container_ends_before_another_host_starts_it() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    let (docker, own) = (door(&hosts, 0), hosts.docker(2).remove(0));
    sleeper(&docker, "odd", "--label berth.single=yes").refused("write true or false");
    sleeper(&docker, "one", &format!("{SINGLE} -e constraint:node==~host2")).ok();
    sleeper(&docker, "usual", "--restart always -e constraint:node==~host2").ok();
    let (one, usual) = (pid(&own, "one"), pid(&own, "usual"));
    expect_why(&hosts, 0, "one", "keeps its image ready");
    // Its process does nothing any more: only the keeper can end the container.
    hosts.process(2).signal(Signal::SIGSTOP);
    let second = expect_taken_over(&hosts, 2, &one);
    assert!(lives(&usual), "a container without the label runs on");
    hosts.process(2).signal(Signal::SIGCONT);
    until("the end of the old copies", PATIENCE, || {
        let all = own.ok(&["ps", "-a", "--format", "{{.Names}} {{.Status}}"]);
        let seen = own.run(&["inspect", "-f", "{{.State.Pid}}", "one"]);
        assert!(
            !lives(seen.stdout.trim()),
            "the old host has started it again: {all}"
        );
        all.is_empty().then_some(())
    });
    if full() {
        let one = pid(&hosts.docker(second)[0], "one");
        hosts.lan.isolate(second);
        expect_taken_over(&hosts, second, &one);
    }
}

/// Watches a process for so long, which must not end meanwhile.
fn expect_to_last(pid: &str, time: Duration) {
    let begun = std::time::Instant::now();
    until("the time to pass", PATIENCE, || {
        assert!(lives(pid), "it was killed after {:?}", begun.elapsed());
        (begun.elapsed() > time).then_some(())
    });
}

#[test]
fn a_single_container_outlives_an_upgrade_and_comes_back_after_its_deadline() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let own = hosts.docker(0).remove(0);
    sleeper(&door(&hosts, 0), "one", SINGLE).ok();
    let first = pid(&own, "one");
    assert!(hosts.process(0).stop().success());
    hosts.begin(0, "host0");
    expect_to_last(&first, Duration::from_secs(9));
    if !full() {
        return;
    }
    hosts.process(0).kill();
    until("its deadline", PATIENCE, || (!lives(&first)).then_some(()));
    hosts.begin(0, "host0");
    let second = until("its next start", PATIENCE, || {
        Some(pid(&own, "one")).filter(|pid| lives(pid))
    });
    hosts.berth(0, &["leave"]).ok();
    expect_to_last(&second, Duration::from_secs(9));
}

#[test]
fn a_single_container_that_has_just_started_outlives_a_leave() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let own = hosts.docker(0).remove(0);
    door(&hosts, 0).ok(&[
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
    hosts.berth(0, &["leave"]).ok();
    assert_eq!(own.ok(&["wait", "one"]), "0");
}

#[test]
fn a_start_that_is_refused_in_an_outage_does_not_keep_a_single_container_down() {
    let mut hosts = crate::cluster(2);
    let own = hosts.docker(1).remove(0);
    crate::only_on(&hosts, 1, || {
        sleeper(&door(&hosts, 0), "one", SINGLE).ok();
    });
    door(&hosts, 0).ok(&["node", "update", "--availability", "pause", "host0"]);
    let expect_state = |state: &str| {
        until(state, PATIENCE, || {
            (own.ok(&["inspect", "-f", "{{.State.Status}}", "one"]) == state).then_some(())
        });
    };
    hosts.process(0).kill();
    expect_state("restarting");
    for command in ["start", "restart"] {
        own.run(&[command, "one"]).refused("has not confirmed");
    }
    hosts.begin(0, "host0");
    expect_state("running");
}
