//! The limit of the cluster's state in bytes.

use berth_harness::{Hosts, Swarm, need_root};

use super::*;
use crate::{berth, cluster_docker_cli};

fn set_budget(cluster: &mut Fixture, budget: &str) {
    let hosts = cluster.swarm.hosts();
    assert!(hosts.process(1).stop().success());
    hosts.start_host_with(1, "host1", &["--memory-budget", budget]);
}

#[test]
fn a_full_cluster_names_its_limit_and_can_shrink() {
    const LIMIT: &str = r#"the limit is 32 MiB, 1/4 of the --memory-budget of host "host1""#;
    need_root();
    let hosts = Hosts::start_with(&berth(), &[&[], &["--memory-budget", "128m"]]);
    hosts.join_all();
    let mut cluster = Fixture::new(Swarm::berth(hosts));
    cluster.expect_lines("node ls --format {{.Hostname}}", &["host0", "host1"]);
    let large = format!(
        "--replicas 14 --constraint node.hostname==none -e A={} {IDLE}",
        "x".repeat(100_000)
    );
    cluster.create("first", &large).ok();
    cluster.create("second", &large).assert_fails(LIMIT);
    cluster.docker("service scale -d first=28").assert_fails(LIMIT);
    cluster.docker("service scale -d first=1").ok();
    cluster.create("second", &large).ok();

    cluster.docker("service rollback -d first").assert_fails(LIMIT);
    set_budget(&mut cluster, "256m");
    expect_that(
        || cluster.docker("service rollback -d first"),
        |output| output.code == 0,
    );
    set_budget(&mut cluster, "128m");
    expect_that(
        || cluster.docker("info"),
        |info| info.code == 0 && (info.stdout.contains(LIMIT) || info.stderr.contains(LIMIT)),
    );
    cluster.create_data("config", "site", "data").assert_fails(LIMIT);
    let placed = cluster_docker_cli(cluster.hosts(), 0);
    placed.run(&["create", "app", "true"]).assert_fails(LIMIT);
    cluster.docker("service rm first").ok();
    cluster.create_data("config", "site", "data").ok();
    placed.ok(&["create", "app", "true"]);
}
