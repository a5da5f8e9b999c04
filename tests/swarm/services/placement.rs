//! Where replicas run, and how clients of the cluster socket follow them.

use std::process::Command;

use berth_harness::{Berth, Process, is_full_run, report_skip, run};

use super::*;
use crate::{berth, cluster_docker_cli, schedule_only_on};

#[test]
fn replicas_are_rebalanced_found_by_slot_and_spread_by_preference() {
    let cluster = Fixture::start_berth();
    let (hosts, docker) = (cluster.hosts(), cluster_docker_cli(cluster.hosts(), 0));
    let mut follow = docker.command(&["events", "--since", "1", "--filter", "type=service"]);
    let events = Process::start(&mut follow, &hosts.path(0, "events.out"));
    let arguments = format!("--replicas 3 --update-monitor 500ms --hostname slot{{{{.Task.Slot}}}} {IDLE}");
    let crowded = schedule_only_on(hosts, 0, || cluster.run_service("web", 3, &arguments));
    let plan = || hosts.run_berth(0, &["rebalance", "--dry-run"]);
    expect_that(plan, |output| output.stdout.matches("web.").count() == 2);
    assert_eq!(cluster.expect_running("web", 3), crowded, "nothing moves by itself");

    hosts.run_berth(0, &["rebalance", "--force"]).ok();
    let even = cluster.expect_running("web", 3);
    // moby/moby#24103: new nodes stayed empty.
    assert_eq!((hosts_of(&even), count_kept(&crowded, &even)), (vec![0, 1, 2], 1));
    for slot in 1..=3 {
        // moby/moby#27552: `exec` needed the task's host and its container's ID.
        assert_eq!(
            docker.ok(&["exec", &format!("web.{slot}"), "hostname"]),
            format!("slot{slot}")
        );
    }
    docker.run(&["exec", "web.4", "true"]).assert_fails("No such container");

    for (host, zone) in [("host0", "a"), ("host1", "b"), ("host2", "b")] {
        cluster
            .docker(&format!("node update --label-add zone={zone} {host}"))
            .ok();
    }
    let arguments = format!("--replicas 6 --placement-pref spread=node.labels.zone {IDLE}");
    assert_eq!(
        hosts_of(&cluster.run_service("zoned", 6, &arguments))[..4],
        [0, 0, 0, 1]
    );
    cluster.update("web", "--force --update-parallelism 0").ok();
    cluster.expect_update_state("web", "completed");
    expect_that(
        || events.output(),
        |output| output.contains("updatestate.new=completed"),
    );
    cluster.docker("service rm web").ok();
    assert_prints(&plan(), 0, &["no move"]);

    // Each engine emits these events, and the cluster socket shows them once.
    let output = expect_that(|| events.output(), |output| output.contains("service remove"));
    for action in ["service create", "service remove"] {
        let lines = output
            .lines()
            .filter(|line| line.contains(action) && line.contains("name=web"));
        assert_eq!(lines.count(), 1, "{output}");
    }
}

/// Restarts `host2` from a copy of the binary that calls this machine's architecture `s390x`. All three names have
/// the same length.
fn give_host2_another_architecture(cluster: &mut Fixture) {
    let hosts = cluster.swarm.hosts();
    let program = hosts.path(2, "berth");
    std::fs::copy(berth().program(), &program).unwrap();
    let mut rename = Command::new("sed");
    rename.args(["-i", "s/amd64/s390x/g; s/arm64/s390x/g"]).arg(&program);
    run(rename.env("LC_ALL", "C"), TIMEOUT).ok();
    assert!(hosts.process(2).stop().success());
    hosts.set_binary(&Berth::new(program));
    hosts.start_host(2, "host2");
    hosts.set_binary(&berth());
    let inspect = "node inspect -f {{.Description.Platform.Architecture}},{{.Status.State}} host2";
    cluster.expect_lines(inspect, &["s390x,ready"]);
}

#[test]
fn each_host_runs_the_image_of_its_architecture() {
    if !is_full_run() {
        return report_skip("a host of another architecture, without BERTH_TEST_FULL=1");
    }
    let mut cluster = Fixture::start_berth();
    give_host2_another_architecture(&mut cluster);
    let archive = cluster.swarm.path(0, "rootfs.tar").display().to_string();
    let import = |index: u8, flags: &str| cluster.swarm.docker(index).ok(&["import", flags, &archive, "multi"]);
    let native = import(0, "--platform=linux");
    // The default profile allows some system calls only under the architecture's real name.
    let options = r#"--container-label berth.options={"SecurityOpt":["seccomp=unconfined"]}"#;
    let arguments = format!("--mode global {options} --stop-signal KILL multi sleep 10000");
    assert_eq!(hosts_of(&cluster.run_service("agent", 2, &arguments)), [0, 1]);

    // `host2` must fetch this image from a host that does not run it.
    let foreign = import(1, "--platform=linux/s390x");
    cluster.update("agent", "--update-parallelism 0").ok();
    cluster.expect_update_state("agent", "completed");
    let tasks = cluster.expect_running("agent", 3);
    let docker = cluster_docker_cli(cluster.hosts(), 0);
    let images = [0, 1, 2].map(|index| docker.inspect(&format!("agent.host{index}"), "/Image"));
    assert_eq!(images, [native.clone(), native, foreign]);
    cluster.update("agent", "").ok();
    cluster.expect_kept("agent", &tasks);
}
