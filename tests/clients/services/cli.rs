//! The oldest and the newest Docker CLI. Each has its own defaults, wait loop and conversion of stack files.

use std::path::PathBuf;

use super::Fixture;
use crate::debian13::DockerClients;
use crate::programs::require_package;

/// Version 20.10 on Debian 12.
const DEBIAN_DOCKER: &str = "/usr/bin/docker";

fn create_and_scale(cluster: &Fixture) {
    cluster.create_web("--replicas 2 --update-parallelism 0 --rollback-parallelism 0 web:1");
    cluster.expect_lines("service ls --format {{.Name}}={{.Replicas}}", &["web=2/2"]);
    cluster.docker("service scale web=3").ok();
    cluster.expect_lines("service ps --format {{.Node}} web", &["host0", "host1", "host2"]);
    cluster.expect_lines("node ps --format {{.Image}}", &["web:1"]);
    let summary = cluster.docker("service inspect --pretty web");
    assert!(summary.ok().contains("web:1"), "{summary:?}");
}

fn update_and_roll_back(cluster: &Fixture) {
    let expect = |state: &str, image: &str| {
        cluster.expect_lines("service inspect -f {{.UpdateStatus.State}} web", &[state]);
        cluster.expect_lines(
            "service ps -f desired-state=running --format {{.Image}} web",
            &[image; 3],
        );
    };
    cluster.update_web("--image web:2").ok();
    expect("completed", "web:2");
    cluster.docker("service rollback -d web").ok();
    expect("rollback_completed", "web:1");

    let failed = cluster.update_web("--image web:2 --args false --update-failure-action rollback --update-monitor 10s");
    if cluster.swarm.is_berth() {
        // docker/cli#6752: the exit code was 0 after a rollback.
        assert_eq!(failed.code, 1, "{failed:?}");
        failed.assert_fails("update rolled back");
        failed.assert_fails("task: non-zero exit (1)");
    }
    expect("rollback_completed", "web:1");
}

fn deploy_and_remove_stack(cluster: &Fixture) {
    for (name, content) in [
        ("stack.yml", include_str!("stack.yml")),
        ("token", "sesame\n"),
        ("page", "welcome\n"),
    ] {
        std::fs::write(cluster.scratch.join(name), content).unwrap();
    }
    let deploy = "stack deploy --resolve-image never -c stack.yml shop";
    cluster.docker(deploy).ok();
    cluster.expect_lines(
        "stack services --format {{.Name}}={{.Replicas}} shop",
        &["shop_agent=3/3", "shop_web=2/2"],
    );
    cluster.expect_lines("stack ls --format {{.Name}}={{.Services}}", &["shop=2"]);
    cluster.expect_lines("secret ls --format {{.Name}}", &["shop_token"]);
    cluster.expect_lines("config ls --format {{.Name}}", &["shop_page"]);
    cluster.expect_lines("service logs --raw shop_agent", &["sesame"; 3]);
    let logs = cluster.docker("service logs shop_agent");
    assert!(logs.ok().contains("@host2"), "{logs:?}");

    let before = cluster.docker("stack ps -q shop");
    let mut tasks: Vec<&str> = before.ok().lines().collect();
    tasks.sort_unstable();
    cluster.docker(deploy).ok();
    if cluster.swarm.is_berth() {
        // moby/moby#31115: unchanged services restarted.
        cluster.expect_lines(
            "service inspect -f {{.UpdateStatus.State}} shop_agent shop_web",
            &["completed"; 2],
        );
        cluster.expect_lines("stack ps -q shop", &tasks);
    }

    cluster.docker("stack rm shop").ok();
    for list in [
        "service ls -q",
        "secret ls -q",
        "config ls -q",
        "network ls -q -f name=shop",
    ] {
        cluster.expect_lines(list, &[]);
    }
}

fn run_commands(cli: PathBuf) {
    let cluster = Fixture {
        cli,
        ..Fixture::start()
    };
    create_and_scale(&cluster);
    update_and_roll_back(&cluster);
    cluster.docker("service rm web").ok();
    deploy_and_remove_stack(&cluster);
}

#[test]
fn debians_docker_manages_services_and_stacks() {
    require_package(DEBIAN_DOCKER, "docker.io");
    run_commands(PathBuf::from(DEBIAN_DOCKER));
}

#[test]
fn the_newest_docker_manages_services_and_stacks() {
    run_commands(DockerClients::for_this_run().docker);
}
