//! A project's files travel with it, and its data stays where it is.

mod guards;

use std::process::{Command, Stdio};

use berth_harness::run;

use super::*;

const STACK: &str = "
name: shop
secrets: {key: {file: ./key}}
x-idle: &idle {image: app, command: sleep 10000, stop_signal: SIGKILL}
services:
  web:
    <<: *idle
    volumes: ['./site:/site:ro']
    deploy: {replicas: 3, update_config: {monitor: 500ms, parallelism: 0}}
  db:
    <<: *idle
    volumes: ['./data:/data']
    deploy: {update_config: {monitor: 500ms}}
  tool: {<<: *idle, profiles: [tools], secrets: [key]}
";

const PLAIN: &str = "
name: notes
secrets: {key: {file: ./key}}
services:
  app: {image: app, command: sleep 10000, stop_signal: SIGKILL, secrets: [key], volumes: ['./data:/data']}
";

/// Runs Compose at a socket of the second host, with the project at a path where the hosts see none of its files.
pub(super) fn from_laptop(cluster: &Fixture, project: &Project, socket: &str, line: &str) -> CommandOutput {
    let hosts = cluster.hosts();
    let script = r#"mkdir -p "$0-laptop"; mount --bind "$0" "$0-laptop"; cd "$0-laptop"; exec "$@""#;
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-ec", script])
        .arg(project.path("").components().as_path());
    command
        .arg(hosts.binary().program())
        .arg(format!("--host=unix://{}", hosts.path(1, socket).display()));
    run(
        command.arg("compose").args(line.split(' ')).stdin(Stdio::null()),
        3 * TIMEOUT,
    )
}

fn expect_no_copy_of(cluster: &Fixture, secret: &str) {
    let layers = [0, 1, 2].map(|host| cluster.hosts().path(host, "data/engine/images"));
    assert!(layers.iter().all(|path| path.exists()), "{layers:?}");
    let search = || {
        run(
            Command::new("grep")
                .args(["-rl", "--include=content", secret])
                .args(&layers),
            TIMEOUT,
        )
        .stdout
    };
    expect_eq(search, "");
}

#[test]
fn files_are_copied_and_data_stays() {
    let cluster = Fixture::start_berth();
    let [first, second] = ["first", "second"].map(|name| Project::new(cluster.hosts(), name, STACK));
    let laptop = |line: &str| from_laptop(&cluster, &second, "cluster.sock", line);
    first.write("site/page", "one");
    second.write("site/page", "one");
    second.write("data/rows", "of a local run");
    second.write("data/import.php", "source code");
    laptop("up -d").assert_fails("it is a writable directory");
    assert_nothing_is_deployed(&cluster);
    std::fs::remove_file(second.path("data/import.php")).unwrap();

    assert_up(&first, 0, &[]);
    let (web, db) = (
        cluster.expect_running("shop_web", 3),
        cluster.expect_running("shop_db", 1),
    );
    assert!(web.iter().all(|task| task.host == Some(0)), "{web:?}");
    std::fs::write(db[0].path("/data/rows"), "orders").unwrap();
    let kept = ["first/data", "has files too", "first/site", "has the same content"];
    assert_up(&second, 0, &kept);
    assert_eq!(cluster.expect_running("shop_web", 3), web);
    // Any change makes the read-only bind follow the checkout, and the same change from the first brings it back.
    for (project, source) in [(&second, "second/site"), (&first, "first/site")] {
        project.compose("up -d --force-recreate web").ok();
        assert!(cluster.inspect("shop_web")["Spec"].to_string().contains(source));
    }
    let web = cluster.expect_replaced("shop_web", &web);

    second.write("site/page", "two");
    laptop("up -d").assert_fails("up -d --copy-binds");
    laptop("up -d --copy-binds").ok();
    let web = cluster.expect_replaced("shop_web", &web);
    assert!(web.iter().all(|task| task.read("/site/page") == "two"));
    assert!(web.iter().any(|task| task.host != Some(0)), "{web:?}");
    assert_eq!(cluster.expect_running("shop_db", 1), db);
    assert_eq!(laptop("run --rm -T web cat /site/page").ok(), "two");
    assert_eq!(laptop("run --rm -T db cat /data/rows").ok(), "orders");
    second.write("key", "open sesame");
    assert_eq!(laptop("run --rm -T tool cat /run/secrets/key").ok(), "open sesame");
    expect_no_copy_of(&cluster, "open sesame");

    assert_prints(&first.compose("down"), 0, &["The next up uses them again"]);
    laptop("up -d db").ok();
    let db = cluster.expect_running("shop_db", 1);
    assert_eq!((db[0].host, db[0].read("/data/rows").as_str()), (Some(0), "orders"));
    second.compose("up -d --forget-bind ./data db").ok();
    assert_eq!(
        cluster.expect_replaced("shop_db", &db)[0].read("/data/rows"),
        "of a local run"
    );
    first.compose("down --forget-binds").ok();
    assert_eq!(cluster.get("/berth/stacks/shop").json()["binds"]["binds"], json!([]));
    check_plain_project_on_one_engine(&cluster);
}

#[test]
fn a_file_elsewhere_in_the_repository_is_copied() {
    let cluster = Fixture::start_berth();
    let repository = Project::new(cluster.hosts(), "repository", "");
    repository.write("deploy/compose.yaml", &STACK.replace("./site:", "../conf:"));
    repository.write("conf/page", "mine");
    let up = || {
        from_laptop(
            &cluster,
            &repository,
            "cluster.sock",
            "-f deploy/compose.yaml up -d web",
        )
    };
    up().assert_fails("outside the project");
    repository.write(".git/HEAD", "");
    up().ok();
    let web = cluster.expect_running("shop_web", 3);
    assert!(web.iter().all(|task| task.read("/site/page") == "mine"));
}

fn check_plain_project_on_one_engine(cluster: &Fixture) {
    // The engine gets the image from the cluster.
    cluster_docker_cli(cluster.hosts(), 0).ok(&["create", "-e", "constraint:node==host1", "app", "true"]);
    let [first, second] = ["notes1", "notes2"].map(|name| Project::new(cluster.hosts(), name, PLAIN));
    let compose = |project: &Project, line: &str| from_laptop(cluster, project, "berth.sock", line);
    first.write("key", "one");
    first.write("data/.gitkeep", "");
    compose(&first, "up -d").ok();
    compose(&first, "exec -T app busybox cp /run/secrets/key /data/note").ok();
    second.write("key", "two");
    for (before, is_new) in [("ps", true), ("ps", false), ("down", true)] {
        compose(&second, before).ok();
        let output = compose(&second, "up -d");
        output.ok();
        assert_eq!(output.stderr.contains("notes1-laptop/data"), is_new, "{output:?}");
        assert_eq!(
            compose(&second, "exec -T app cat /data/note /run/secrets/key").ok(),
            "onetwo"
        );
    }
    for secret in ["rotated secret", "last secret"] {
        second.write("key", secret);
        compose(&second, "up -d").ok();
    }
    expect_no_copy_of(cluster, "rotated secret");
    compose(&second, "down").ok();
    expect_no_copy_of(cluster, "last secret");
}
