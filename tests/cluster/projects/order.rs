//! Of two commands that change a stack, the one that started last wins. The earlier client is suspended while the later
//! one runs.

use std::process::Command;
use std::time::Duration;

use berth_harness::{Process, run};
use nix::sys::signal::Signal;

use super::*;

/// A command may wait for a build, and for its image to reach another host.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a step lasts in which a client is to be suspended.
const SLOW_SECONDS: u64 = 5;

/// Both services share the name of their image, and a secret.
const COMPOSE_FILE: &str = "
name: shop
secrets:
  token: {file: ./token}
x-app: &app
  build: ./app
  image: shop
  init: true
  command: sleep 9999
  secrets: [token]
  deploy: {replicas: 1, update_config: {monitor: 200ms}}
services:
  api: *app
  web: *app
";

/// Writes files whose image and secret both hold `version`.
fn checkout(cluster: &Fixture, version: &str, build_seconds: u64) -> Project {
    let project = Project::new(cluster.hosts(), version, COMPOSE_FILE);
    let dockerfile = format!("FROM app\nCOPY version /\nRUN sleep {build_seconds}");
    project.write("app/Dockerfile", &dockerfile);
    project.write("app/version", version);
    project.write("token", version);
    project
}

/// Makes the project's directory a repository, and returns its commit.
fn commit(project: &Project) -> String {
    let git = |line: &str| {
        let mut git = Command::new("git");
        git.args(line.split(' ')).current_dir(project.path(""));
        run(&mut git, COMMAND_TIMEOUT).ok().trim().to_owned()
    };
    git("init");
    git("-c user.name=ann -c user.email=ann@example.com commit --allow-empty -m first");
    git("rev-parse --short HEAD")
}

fn spawn(project: &Project, line: &str) -> Process {
    Process::start(&mut project.command(line), &project.path("output"))
}

fn suspend_in_build(project: &Project, line: &str) -> Process {
    let client = spawn(project, line);
    expect_that(|| client.output(), |output| output.contains("RUN sleep"));
    client.signal(Signal::SIGSTOP);
    client
}

/// Lets a suspended client end, and checks its exit code. Returns its last line.
#[track_caller]
fn resume(mut client: Process, code: i32) -> String {
    client.signal(Signal::SIGCONT);
    assert_eq!(client.wait(COMMAND_TIMEOUT).code(), Some(code), "{}", client.output());
    client.output().lines().last().unwrap().to_owned()
}

/// Checks the image and the secret of `api` and `web`.
#[track_caller]
fn assert_versions(cluster: &Fixture, versions: [&str; 2]) {
    for (service, version) in ["shop_api", "shop_web"].into_iter().zip(versions) {
        let task = cluster.expect_running(service, 1).remove(0);
        let files = [task.read("/version"), task.read("/run/secrets/token")];
        assert_eq!(files, [version; 2], "{service}");
    }
}

#[test]
fn an_overtaken_deploy_changes_nothing_and_names_the_later_command() {
    let cluster = Fixture::start_berth();
    let image_id = || cluster.get("/images/shop/json").json()["Id"].clone();
    assert_up(&checkout(&cluster, "first", 0), 0, &[]);
    let first_id = image_id();

    let newer = checkout(&cluster, "newer", 0);
    let newer_commit = commit(&newer);
    let older = suspend_in_build(&checkout(&cluster, "older", SLOW_SECONDS), "up -d");
    assert_up(&newer, 0, &["release 2"]);
    let error = resume(older, 1);
    assert!(
        error.contains("project shop: overtaken by a later up, which "),
        "{error}"
    );
    assert!(error.ends_with(&format!("with commit {newer_commit}")), "{error}");

    // Neither the image's name nor the secret has been left to the older build.
    assert_prints(&newer.compose("up -d --no-build"), 0, &["release 2"]);
    assert_versions(&cluster, ["newer"; 2]);

    let older = suspend_in_build(&checkout(&cluster, "undone", SLOW_SECONDS), "up -d web");
    newer.compose("rollback").ok();
    assert!(resume(older, 1).contains("overtaken by a later rollback"));
    assert_versions(&cluster, ["first"; 2]);
    assert_eq!(image_id(), first_id);

    let older = suspend_in_build(&checkout(&cluster, "removed", SLOW_SECONDS), "up -d");
    newer.compose("down").ok();
    assert!(resume(older, 1).contains("overtaken by a later down"));
    assert_nothing_is_deployed(&cluster);
}

#[test]
fn deploys_that_do_not_contradict_each_other_all_succeed() {
    let cluster = Fixture::start_berth();
    let same = checkout(&cluster, "same", SLOW_SECONDS);
    let older = suspend_in_build(&same, "up -d");
    assert_up(&same, 0, &["release 1"]);
    resume(older, 0);
    assert_versions(&cluster, ["same"; 2]);

    // A dry run and a deploy that fails in its build overtake nothing.
    let older = suspend_in_build(&checkout(&cluster, "api", SLOW_SECONDS), "up -d api");
    let broken = checkout(&cluster, "broken", 0);
    broken.write("app/Dockerfile", "FROM app\nRUN false");
    broken.compose("up -d --dry-run").ok();
    assert_up(&broken, 1, &[]);
    checkout(&cluster, "web", 0).compose("up -d web").ok();
    resume(older, 0);
    assert_versions(&cluster, ["api", "web"]);

    // The secret has the data of the later one.
    let plan = checkout(&cluster, "web", 0).compose("up -d --dry-run web");
    assert!(!plan.ok().contains("update secret"), "{plan:?}");
}

#[test]
fn a_deploy_that_would_undo_a_rotation_changes_nothing() {
    let cluster = Fixture::start_berth();
    let compose_file = COMPOSE_FILE.replace("web: *app", "web: {<<: *app, build: ./web, image: web}");
    let checkout = |name: &str, build_seconds: u64, token: &str| {
        let project = checkout(&cluster, name, build_seconds);
        project.write("compose.yaml", &compose_file);
        project.write("web/Dockerfile", "FROM app");
        project.write("token", token);
        project
    };
    let first = checkout("first", 0, "leaked");
    assert_up(&first, 0, &[]);

    let older = suspend_in_build(&checkout("older", SLOW_SECONDS, "leaked"), "up -d");
    first.write("token", "rotated");
    first.compose("up -d web").ok();
    assert!(resume(older, 1).contains("overtaken by a later up"));

    assert_eq!(cluster.expect_running("shop_api", 1)[0].read("/version"), "first");
    let plan = first.compose("up -d --dry-run web");
    assert!(!plan.ok().contains("update secret"), "{plan:?}");
}

#[test]
fn an_overtaken_down_removes_no_volume() {
    let cluster = Fixture::start_berth();
    let compose_file = format!(
        "
volumes: {{data: {{}}}}
services:
  db:
    image: app
    command: [sh, -c, 'echo start >> /data/starts; exec sleep 9999']
    volumes: ['data:/data']
    stop_grace_period: {SLOW_SECONDS}s
    deploy: {{replicas: 1, update_config: {{monitor: 200ms}}}}
"
    );
    let project = Project::new(cluster.hosts(), "shop", &compose_file);
    assert_up(&project, 0, &[]);

    let down = spawn(&project, "down -v");
    expect_that(|| cluster.get("/services/shop_db").status, |status| *status == 404);
    down.signal(Signal::SIGSTOP);
    assert_up(&project, 0, &[]);
    project.compose("down").ok();
    assert!(resume(down, 1).contains("overtaken by a later up"));

    assert_up(&project, 0, &[]);
    let task = cluster.expect_running("shop_db", 1).remove(0);
    assert_eq!(task.read("/data/starts").lines().count(), 3);
}
