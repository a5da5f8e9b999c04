//! The default log options of hosts and of the cluster.

use berth_harness::{Hosts, Project, Swarm, need_root};

use crate::network::{assert_prints, expect_eq};
use crate::services::fixture::{Fixture, run_line};
use crate::{berth, expect_voters};

const IDLE: &str = "--stop-signal KILL app sleep 10000";
const PROJECT: &str = "services: {web: {image: app, command: sleep 10000, stop_signal: KILL}}";
const WARNING: &str = "logs are not rotated";

fn options_of(cluster: &Fixture, index: u8, container: &str) -> String {
    let line = format!("inspect -f '{{{{json .HostConfig.LogConfig.Config}}}}' {container}");
    cluster.docker_on(index, &line).ok().trim().to_owned()
}

#[test]
fn cluster_limits_new_containers_unless_they_or_their_host_know_better() {
    need_root();
    let hosts = Hosts::start_with(&berth(), &[&[], &["--log-opt", "max-size=2m"], &[]]);
    hosts.join_all();
    expect_voters(&hosts, 3);
    let cluster = Fixture::new(Swarm::berth(hosts));
    let set = |options: &str| cluster.hosts().run_berth(0, &["cluster", "set", "--log-opt", options]);
    let old = cluster.run_service("web", 3, &format!("--mode global {IDLE}"));
    assert_eq!(options_of(&cluster, 0, &old[0].container), "{}");
    let project = Project::new(cluster.hosts(), "shop", PROJECT);
    project.compose("up -d").ok();
    let before = project.compose("ps -q");

    set("max-size=big").assert_fails("not a size");
    set("max-size=1k,max-file=2").ok();
    cluster.expect_kept("web", &old);
    project.compose("up -d").ok();
    assert_eq!(project.compose("ps -q").ok(), before.ok());

    cluster.update("web", "-d --force --update-parallelism 0").ok();
    for (task, size) in cluster.expect_replaced("web", &old).iter().zip(["1k", "2m", "1k"]) {
        let options = options_of(&cluster, task.host.unwrap(), &task.container);
        assert_eq!(options, format!(r#"{{"max-file":"2","max-size":"{size}"}}"#));
    }
    for (name, flags, keeps_all) in [("short", "", false), ("long", "--log-opt max-size=-1", true)] {
        let script = "i=0; while [ $i -lt 200 ]; do echo $i; i=$((i+1)); done";
        cluster
            .docker(&format!("run -d --name {name} {flags} app sh -c '{script}'"))
            .ok();
        cluster.docker(&format!("wait {name}")).ok();
        let count = cluster.docker(&format!("logs {name}")).ok().lines().count();
        assert_eq!(count == 200, keeps_all, "{count}");
    }
}

#[test]
fn upgraded_host_says_how_to_switch_rotation_on() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 1);
    let warns = |hosts: &Hosts| {
        run_line(&hosts.docker(0)[0], "info -f {{.Warnings}}")
            .stdout
            .contains(WARNING)
    };
    assert!(!warns(&hosts));
    hosts.join_all();
    // An older version's data directory differs only in this file.
    std::fs::remove_file(hosts.path(0, "data/engine/log-rotation")).unwrap();
    for _ in 0..2 {
        hosts.process(0).kill();
        hosts.start_host(0, "host0");
    }
    assert_eq!(hosts.log(0).matches(WARNING).count(), 1);
    let advice = "cluster set --log-opt max-size=50m --log-opt max-file=4";
    assert_prints(&hosts.run_berth(0, &["info"]), 0, &[WARNING, advice]);
    let arguments: Vec<&str> = advice.split(' ').collect();
    expect_eq(|| hosts.run_berth(0, &arguments).code, 0);
    assert!(!warns(&hosts));
}
