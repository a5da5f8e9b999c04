//! What hosts report while others are down, restart and join.

use berth_harness::{Hosts, Process, need_root, until};

use crate::{PATIENCE, berth, cluster, door, expect_lost, expect_voters, keys, listed, registered, sleeper};

#[test]
fn a_member_without_a_majority_names_the_silent_hosts_and_lists_its_containers() {
    let mut hosts = cluster(3);
    sleeper(&door(&hosts, 0), "web", "-e constraint:node==host0").ok();
    hosts.process(1).kill();
    hosts.process(2).kill();
    for is_restarted in [false, true] {
        if is_restarted {
            hosts.process(0).kill();
            hosts.begin(0, "host0");
        }
        expect_lost(&hosts, 0, 1);
        expect_lost(&hosts, 0, 2);
        assert_eq!(listed(&hosts, 0).len(), 3);
        assert!(hosts.berth(0, &["hosts"]).stderr.contains("no majority"));
        assert_eq!(door(&hosts, 0).ok(&["ps", "--format", "{{.Names}}"]), "web");
    }
    for command in [["volume", "create", "data"], ["rm", "-f", "elsewhere"]] {
        door(&hosts, 0)
            .run(&command)
            .refused("has not reached a majority");
    }
}

#[test]
fn a_lost_member_is_unhealthy_and_leaves_the_lookups() {
    let mut hosts = cluster(3);
    // Its registrations would last for long by themselves.
    assert!(hosts.process(2).stop().success());
    hosts.begin_with(2, "host2", &["--ttl", "600"]);
    sleeper(&hosts.docker(2)[0], "web", "-p 8000:80").ok();
    until("its registration", PATIENCE, || {
        registered(&hosts, 0, "web").pop()
    });
    crate::expect_why(&hosts, 0, "web.host2", "found at");
    let id = hosts.docker(2)[0].ok(&["ps", "-q"]);
    assert_eq!(hosts.berth(2, &["why", &id[..2]]).code, 1, "too short for an id");
    hosts.berth(0, &["cluster-health"]).ok();
    crate::shell(&hosts, 2, "iptables -A INPUT -p tcp --syn --dport 2377 -j REJECT");
    let health = hosts.berth(0, &["cluster-health"]);
    assert!(
        health.code == 5 && health.stdout.contains("no result from host host2"),
        "{health:?}"
    );
    // Its kernel still accepts connections.
    hosts.process(2).signal(nix::sys::signal::Signal::SIGSTOP);
    until("no registration", PATIENCE, || {
        registered(&hosts, 0, "web").is_empty().then_some(())
    });
    let health = hosts.berth(0, &["cluster-health"]);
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
    hosts.leave_free(2, 0);
    let value = "x".repeat(200_000);
    for at in [0, 1] {
        until("one unhealthy member", PATIENCE, || {
            keys(&hosts, at, "PUT", "/v2/keys/large", &format!("value={value}"));
            let health = hosts.berth(at, &["cluster-health"]);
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
fn events_with_an_end_in_the_future_follow_them_too() {
    follow_events("2100-01-01");
}

fn follow_events(end: &str) {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    let line = hosts.berth(0, &["up"]).ok().to_owned();
    let join: Vec<&str> = line.split(' ').skip(1).collect();
    hosts.berth(1, &join).ok();
    let format = "{{.Actor.Attributes.name}}";
    let mut events = door(&hosts, 0).command(&[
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
    let mut wanted = String::new();
    let mut expect_event = |hosts: &Hosts, at: u8, name: &str| {
        sleeper(&hosts.docker(at)[0], name, "").ok();
        wanted += &format!("{name}\n");
        until(&format!("only {wanted:?}"), PATIENCE, || {
            (events.output() == wanted).then_some(())
        });
    };
    expect_event(&hosts, 1, "before");
    hosts.process(1).kill();
    hosts.begin(1, "host1");
    expect_event(&hosts, 1, "restarted");
    hosts.berth(2, &join).ok();
    expect_event(&hosts, 2, "joined");
    hosts.berth(1, &["leave", "--force"]).ok();
    until("host1 to join again", PATIENCE, || {
        (hosts.berth(1, &join).code == 0).then_some(())
    });
    expect_event(&hosts, 1, "rejoined");
}

#[test]
fn dockers_questions_get_true_answers() {
    let hosts = cluster(2);
    let docker = door(&hosts, 0);
    for docker in hosts.cluster(0).into_iter().chain(hosts.docker(0)) {
        let missing = docker.run(&["inspect", "nothing"]);
        assert!(
            missing.stderr.to_lowercase().contains("no such object"),
            "{missing:?}"
        );
        docker.run(&["service", "ls"]).refused("not supported yet");
    }
    sleeper(&docker, "web", "-p 8000:80 -e constraint:node==host1").ok();
    assert_eq!(docker.ok(&["port", "web", "80"]), "192.0.2.2:8000");
    docker.ok(&["system", "prune", "-f", "--filter", "node=host1"]);
    let mut compose = berth().command(&["compose", "ls"]);
    compose.env("DOCKER_HOST", "unix:///run/berth/cluster.sock");
    compose.env(
        "BERTH_HOST",
        format!("unix://{}", hosts.path(0, "berth.sock").display()),
    );
    let listed = berth_harness::run(&mut compose, PATIENCE);
    assert!(listed.stderr.contains("berth -H cluster compose"), "{listed:?}");
}
