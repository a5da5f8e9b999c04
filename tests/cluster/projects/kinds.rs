//! A project runs either as plain containers or as a stack, and keeps its data when it changes from one to the other.

use std::process::Command;

use berth_harness::run;

use super::*;

const PLAIN: &str = "
volumes:
  data:
services:
  store:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    volumes: ['data:/data', /cache]
";

/// Continues [`PLAIN`].
const DEPLOY: &str = "    deploy: {replicas: 2, update_config: {monitor: 500ms, parallelism: 0}}\n";

#[test]
fn plain_project_with_anonymous_volumes_becomes_a_stack_only_after_down() {
    let cluster = Fixture::start_berth();
    let project = Project::new(cluster.hosts(), "notes", PLAIN);
    assert_up(
        &project,
        0,
        &["runs as plain containers", "no service has deploy.replicas"],
    );
    assert!(!assert_up(&project, 0, &[]).stderr.contains("plain containers"));
    project.compose("exec -T store touch /data/note").ok();
    project.write("compose.yaml", &format!("{PLAIN}{DEPLOY}"));
    assert_up(
        &project,
        0,
        &["project notes runs as plain containers:", "anonymous volume at /cache"],
    );
    assert_eq!(cluster.get("/services").json(), json!([]));
    assert_eq!(project.compose("ps -q").ok().lines().count(), 2);

    project.compose("down").ok();
    assert_up(&project, 0, &["Service notes_store Running 2/2"]);
    let tasks = cluster.expect_running("notes_store", 2);
    for task in &tasks {
        assert_eq!(task.read("/data/note"), "", "all replicas use the one copy");
        std::fs::write(task.path("/cache/slot"), task.slot.to_string()).unwrap();
    }
    project.compose("up -d --force-recreate").ok();
    let tasks = cluster.expect_replaced("notes_store", &tasks);
    assert_eq!([0, 1].map(|index| tasks[index].read("/cache/slot")), ["1", "2"]);

    assert_no_plain_copy_starts(&cluster, &project);
    assert_eq!(cluster.expect_running("notes_store", 2), tasks);
    project.compose("down").ok();
    assert_nothing_is_deployed(&cluster);

    project.compose("up -d --no-stack").ok();
    assert_up(&project, 0, &["runs as plain containers"]);
    assert_eq!(cluster.get("/services").json(), json!([]));
    assert_eq!(project.compose("exec -T store ls /data").ok(), "note");
    check_stack_on_an_external_network(&cluster);
}

/// The advised network keeps the project a stack, and `ls` counts the replica that no host fits.
fn check_stack_on_an_external_network(cluster: &Fixture) {
    let file = "networks: {default: {name: proxy, external: true}}\n\
                services: {web: {image: app, command: sleep 600, stop_signal: SIGKILL, deploy: \
                {update_config: {monitor: 500ms}, placement: {max_replicas_per_node: 1}}}}";
    let project = Project::new(cluster.hosts(), "edge", file);
    assert_up(&project, 1, &[" network create -d overlay proxy"]);
    let arguments = ["network", "create", "-d", "overlay", "proxy"];
    run(&mut cluster.hosts().command(0, "cluster.sock", &arguments), TIMEOUT).ok();
    assert_up(&project, 0, &["Service edge_web Running 1/1"]);
    cluster_docker_cli(cluster.hosts(), 0).ok(&["service", "scale", "-d", "edge_web=4"]);
    berth_harness::until("the pending replica", TIMEOUT, || {
        project
            .compose("ls")
            .ok()
            .contains("pending(1), running(3)")
            .then_some(())
    });
}

/// A second copy of the project would write to the stack's volumes.
fn assert_no_plain_copy_starts(cluster: &Fixture, project: &Project) {
    let hosts = cluster.hosts();
    let socket = format!("unix://{}", hosts.path(0, "cluster.sock").display());
    let error = "project notes runs as a stack";
    let mut stock = Command::new("/usr/bin/docker-compose");
    stock
        .args(["-H", &socket, "up", "-d"])
        .env("DOCKER_CONFIG", hosts.path(0, ""));
    run(stock.current_dir(project.path("")), 3 * TIMEOUT).assert_fails(error);
    cluster_docker_cli(hosts, 0)
        .run(&["create", "-l", "com.docker.compose.project=notes", "app", "true"])
        .assert_fails(error);
    let mut local = hosts.command(0, "berth.sock", &["compose", "up", "-d"]);
    run(local.current_dir(project.path("")), TIMEOUT).assert_fails("-H cluster");
}
