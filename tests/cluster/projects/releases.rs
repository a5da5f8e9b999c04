//! A stack's releases: failed deploys, rollbacks, and the commands that follow them.

use serde_json::Value;

use super::*;
use crate::services::updates::assert_no_lost_request;

const SITE: &str = r#"
name: blog
secrets:
  token: {file: ./token}
services:
  migrate: {build: ./web, command: grep -v unmigrated /www/index.html}
  seed: {image: app, command: "true", restart: "no", secrets: [token], deploy: {update_config: {monitor: 200ms}}}
  shell: {image: app, profiles: [tools], depends_on: [web]}
  report:
    image: blog-web
    command: "true"
    deploy: {mode: replicated-job, labels: {berth.cron: "0 0 29 2 *"}}
  web:
    build: ./web
    command: [sh, -c, "grep -v crash /www/index.html && exec httpd -f -h /www"]
    healthcheck: {test: "wget -qO- http://127.0.0.1/", interval: 500ms, retries: 100}
    stop_signal: SIGKILL
    ports: ["8080:80"]
    secrets: [token]
    depends_on:
      migrate: {condition: service_completed_successfully}
"#;

/// Continues [`SITE`].
const EXTRA: &str = "  extra: {image: app, deploy: {replicas: 0}}\n";

fn write_version(site: &Project, version: &str) {
    site.write("web/index.html", version);
    site.write("token", version);
}

#[track_caller]
fn assert_runs(cluster: &Fixture, version: &str) {
    let web = cluster.expect_running("blog_web", 1).remove(0);
    assert_eq!(
        [web.read("/www/index.html"), web.read("/run/secrets/token")],
        [version; 2]
    );
}

fn job_versions(cluster: &Fixture) -> [Value; 2] {
    ["blog_migrate", "blog_seed"].map(|name| cluster.inspect(name)["Version"].clone())
}

fn releases(site: &Project) -> Vec<Value> {
    serde_json::from_str(site.compose("releases -o json").ok()).unwrap()
}

#[test]
fn a_stack_returns_to_its_earlier_releases() {
    let cluster = Fixture::start_berth();
    let site = Project::new(cluster.hosts(), "site", &format!("{SITE}{EXTRA}"));
    site.write("web/Dockerfile", "FROM app\nCOPY index.html /www/");
    write_version(&site, "one");
    assert_up(&site, 0, &["release 1\n"]);
    assert_up(&site, 0, &["release 1\n"]);
    site.compose("rollback").assert_fails("no earlier release");
    site.write("compose.yaml", &format!("{SITE}{}", EXTRA.replace("extra", "added")));
    let unchanged = site.compose("up -d --dry-run");
    assert!(!unchanged.ok().contains("secret"), "{unchanged:?}");
    write_version(&site, "two");
    assert_prints(&site.compose("up -d --dry-run"), 0, &["update secret blog_token\n"]);
    assert_prints(&site.compose("up -d --remove-orphans"), 0, &["release 2\n"]);

    reject_two_releases(&cluster, &site);
    roll_back_twice(&cluster, &site);

    site.write("compose.yaml", &format!("{SITE}{EXTRA}"));
    site.compose("restart migrate").assert_fails("rolled back");
    write_version(&site, "one");
    let jobs = job_versions(&cluster);
    let again = assert_up(
        &site,
        0,
        &[
            "Service blog_web Unchanged",
            "Service blog_report Unchanged",
            "job migrate ran before the rollback",
        ],
    );
    assert!(!again.stderr.contains("Building"), "{again:?}");
    assert_eq!(job_versions(&cluster), jobs);
    site.compose("stop web").ok();
    assert_prints(
        &site.compose("run --rm -T shell true"),
        0,
        &["Service blog_web Started"],
    );
    let forced = site.compose("up -d --force-recreate --no-deps migrate");
    assert_prints(&forced, 0, &["Service blog_migrate Completed"]);
    site.compose("down --rmi local").ok();
    assert_eq!(cluster.get("/berth/releases/blog").json()["releases"], json!([]));
    assert_nothing_is_deployed(&cluster);
}

fn reject_two_releases(cluster: &Fixture, site: &Project) {
    write_version(site, "unmigrated");
    let advice = "cluster.sock compose -f compose.yaml -p blog rollback 2\n";
    assert_prints(
        &site.compose("-f compose.yaml up -d"),
        1,
        &["release 3 has failed", advice],
    );
    site.compose("restart web").ok();
    assert_runs(cluster, "two");
    let jobs = job_versions(cluster);
    site.compose("run --rm -T web true").ok();
    assert_eq!(job_versions(cluster), jobs);

    write_version(site, "crash");
    assert_up(site, 1, &["release 4 has failed", "rollback 2\n"]);
}

fn roll_back_twice(cluster: &Fixture, site: &Project) {
    let jobs = job_versions(cluster);
    site.write("compose.yaml", &format!("{SITE}  broken: ["));
    let secret = "secret blog_token changes back to the data that it had in release 2";
    let before = cluster.get("/secrets/blog_token").json();
    for line in ["--dry-run rollback", "rollback --dry-run"] {
        assert_prints(&site.compose(line), 0, &["update blog_web\n", secret]);
    }
    assert_eq!(cluster.get("/secrets/blog_token").json(), before);
    assert_prints(&site.compose("rollback"), 0, &[secret, "release 5 (rollback to 2)"]);
    let repeated = site.compose("rollback --dry-run 2");
    assert!(
        repeated.code == 0 && !repeated.stderr.contains("secret"),
        "{repeated:?}"
    );
    assert_runs(cluster, "two");
    for index in 0..3 {
        cluster.docker_on(index, "image prune -af").ok();
    }
    cluster.expect_page(8080, "two");
    assert_no_lost_request(cluster, &["one", "two"], || {
        assert_prints(
            &site.compose("-f missing.yaml -p blog rollback"),
            0,
            &["release 6 (rollback to 1)"],
        );
    });
    assert_runs(cluster, "one");
    assert_eq!(job_versions(cluster), jobs);
    let statuses = ["extra", "added"].map(|name| cluster.get(&format!("/services/blog_{name}")).status);
    assert_eq!(statuses, [200, 404]);
    let outcomes = Value::from_iter(releases(site).iter().map(|row| row["outcome"].clone()));
    assert_eq!(
        outcomes,
        json!(["succeeded", "failed", "failed", "succeeded", "succeeded"])
    );
    assert_prints(
        &site.compose("releases"),
        0,
        &["@", "succeeded (current)", "rollback to 1"],
    );
}
