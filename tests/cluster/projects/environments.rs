//! Production and staging from one checkout, and the secrets of their one-off containers.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use berth_harness::run;

use super::*;

const SHOP: &str = r#"
volumes: {data: {name: "${STAGE}_data"}}
networks: {default: {name: "${STAGE}_net"}}
secrets: {token: {file: "./${STAGE}.token"}}
configs: {stage: {content: "config of ${STAGE}"}}
services:
  web:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    environment: [STAGE]
    labels: {stage: "${STAGE}"}
    volumes: ["data:/data"]
    secrets: [{source: token, uid: "70", gid: "71", mode: 0440}]
    configs: [stage]
    deploy: {update_config: {monitor: 500ms}}
"#;

const STAGING: &str = "--env-file staging.env";

/// Deploys only staging. The checkout's `.env` is production's.
fn deploy_staging(cluster: &Fixture) -> Project {
    let shop = Project::new(cluster.hosts(), "shop", SHOP);
    shop.write(".env", "STAGE=production");
    shop.write("staging.env", "STAGE=staging\nCOMPOSE_PROJECT_NAME=staging");
    shop.write("production.token", "live-token");
    shop.write("staging.token", "test-token");
    fs::set_permissions(shop.path("staging.token"), fs::Permissions::from_mode(0o600)).unwrap();
    assert_prints(&shop.compose(&format!("{STAGING} up -d")), 0, &["staging_web"]);
    shop
}

/// The files below `directory` that contain `text`, apart from those of checkouts and of the hosts' tmpfs.
fn files_with(directory: &Path, text: &str) -> Vec<String> {
    let mut grep = std::process::Command::new("grep");
    grep.args([
        "-rlsF",
        "--devices=skip",
        "--exclude-dir=projects",
        "--exclude-dir=secrets",
        text,
    ]);
    let found = run(grep.arg(directory), TIMEOUT).stdout;
    found.lines().map(str::to_owned).collect()
}

#[test]
fn a_console_takes_everything_from_the_release() {
    let cluster = Fixture::start_berth();
    let shop = deploy_staging(&cluster);
    shop.compose(&format!("{STAGING} exec -T web touch /data/staged")).ok();

    // The project is named, but its env file is forgotten.
    let console = |command: &str| shop.compose(&format!("-p staging run --rm --no-build -T web {command}"));
    assert_eq!(
        console("cat /run/secrets/token /stage").ok(),
        "test-tokenconfig of staging"
    );
    assert_eq!(console("busybox stat -c %u:%g:%a /run/secrets/token").ok(), "70:71:440");
    assert_eq!(console("ls /data").ok(), "staged");
    shop.compose("-p staging run -d --name console --no-build web true")
        .ok();
    assert_eq!(
        cluster.docker("inspect -f {{.Config.Labels.stage}} console").ok(),
        "staging"
    );
    cluster.docker("rm -f console").ok();
    assert_eq!(all_volumes(&cluster), ["staging_data"]);
    cluster.expect_lines("network ls -f type=custom --format {{.Name}}", &["staging_net"]);

    // Neither a replica nor the file is needed.
    shop.compose(&format!("{STAGING} stop")).ok();
    fs::remove_file(shop.path("production.token")).unwrap();
    assert_eq!(console("cat /run/secrets/token").ok(), "test-token");
}

#[test]
fn a_console_does_not_replace_data_that_has_vanished() {
    let cluster = Fixture::start_berth();
    let shop = Project::new(
        cluster.hosts(),
        "shop",
        &SHOP.replace("\"data:/data", "\"./${STAGE}:/data"),
    );
    shop.write(".env", "STAGE=staging");
    shop.write("staging.token", "test-token");
    fs::create_dir(shop.path("staging")).unwrap();
    shop.write("staging/rows", "orders");
    assert_up(&shop, 0, &[]);
    let console = || shop.compose("run --rm --no-build -T web cat /data/rows");
    assert_eq!(console().ok(), "orders");

    shop.compose("stop").ok();
    fs::remove_dir_all(shop.path("staging")).unwrap();
    console().assert_fails("has vanished");
    assert!(!shop.path("staging").exists());
}

#[test]
fn a_secret_of_the_checkout_reaches_only_its_container() {
    let cluster = Fixture::start_berth();
    let shop = deploy_staging(&cluster);
    let secrets = cluster.get("/secrets").json();
    let (token, encoded) = ("draft-draft-draft-", "ZHJhZnQtZHJhZnQtZHJhZnQt");
    shop.write("staging.token", token);

    let line = format!("{STAGING} run -d --name console -u 70 web sleep 10000");
    assert!(!shop.compose(&line).stderr.contains("unencrypted"));
    assert_eq!(cluster.docker("exec console cat /run/secrets/token").ok(), token);
    let owner = cluster.docker("exec console busybox stat -c %u:%g:%a /run/secrets/token");
    assert_eq!(owner.ok(), "70:71:440");

    let replica = shop.compose(&format!("{STAGING} exec -T web cat /run/secrets/token"));
    assert_eq!(replica.ok(), "test-token");
    assert_eq!(cluster.get("/secrets").json(), secrets);
    let inspected = cluster.get("/containers/console/json").json();
    for text in [token, encoded] {
        assert!(!inspected.to_string().contains(text), "{inspected}");
        for index in 0..3 {
            assert_eq!(files_with(&cluster.hosts().path(index, ""), text), [""; 0]);
        }
    }

    let mut mounts = inspected["Mounts"].as_array().unwrap().iter();
    let mount = mounts.find(|mount| mount["Destination"] == "/run/secrets/token");
    let source = Path::new(mount.unwrap()["Source"].as_str().unwrap());
    assert_eq!(fs::read_to_string(source).unwrap(), token);
    cluster.docker("rm -f console").ok();
    expect_eq(|| source.exists(), false);
}

#[test]
fn a_console_that_outlasts_its_cluster_takes_its_secret_with_it() {
    let cluster = Fixture::start_berth();
    let shop = deploy_staging(&cluster);
    shop.compose("-p staging run -d --name console --no-build web sleep 10000")
        .ok();
    let inspected = cluster.get("/containers/console/json").json();
    let mut mounts = inspected["Mounts"].as_array().unwrap().iter();
    let mount = mounts.find(|mount| mount["Destination"] == "/run/secrets/token");
    let source = Path::new(mount.unwrap()["Source"].as_str().unwrap());

    let hosts = cluster.hosts();
    let has_console = |index: &u8| {
        let containers = fetch_json_list(hosts, *index, "/containers/json");
        containers.iter().any(|container| container["Id"] == inspected["Id"])
    };
    let index = (0..3).find(has_console).unwrap();
    hosts.run_berth(index, &["leave", "--force"]).ok();
    assert!(source.exists());

    hosts.run_berth(index, &["container", "rm", "-f", "console"]).ok();
    assert!(!source.exists());
}

#[test]
fn an_env_file_chooses_the_project_for_every_command() {
    let cluster = Fixture::start_berth();
    let shop = deploy_staging(&cluster);
    let staging = |line: &str| shop.compose(&format!("{STAGING} {line}"));
    for (line, wanted) in [
        ("config", "name: staging"),
        ("ps", "staging-web-1"),
        ("top", "sleep"),
        ("images", "staging-web-1"),
        ("volumes", "staging_data"),
        ("releases", "succeeded"),
        ("run --rm -T web env", "STAGE=staging"),
        ("restart", "staging_web"),
        ("stop", "staging_web"),
        ("start", "staging_web"),
        ("scale web=0", "staging_web"),
    ] {
        assert_prints(&staging(line), 0, &[wanted]);
    }

    // The directory's own project was never deployed.
    assert_prints(
        &shop.compose("down -v"),
        0,
        &["project \"shop\" has no service or container"],
    );

    // Without the files, `down -v` would also remove the volumes that they declare as external.
    shop.write("compose.yaml", "services: {web: {image: '${IMAGE:?}'}}");
    for line in ["down", "-p staging down -v"] {
        shop.compose(line).assert_fails("the variable IMAGE is required");
    }

    fs::remove_file(shop.path("compose.yaml")).unwrap();
    assert_prints(&staging("releases"), 0, &["succeeded"]);
    for (line, removes) in [("down", true), ("down", false), ("down -v", true), ("down -v", false)] {
        let output = staging(line);
        output.ok();
        assert_eq!(!output.stderr.contains("has no service"), removes, "{line}: {output:?}");
    }
    assert_nothing_is_deployed(&cluster);
}
