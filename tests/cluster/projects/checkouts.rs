//! Another checkout of a project deploys as unchanged, and its copied files work like the bound ones.

use std::process::Command;

use berth_harness::run;

use super::*;

const SITE: &str = r#"
name: site
secrets:
  token: {file: ./token}
configs:
  token: {file: ./token}
services:
  web:
    build: .
    user: "1000"
    command: httpd -f -p 8000 -h /www
    stop_signal: SIGKILL
    ports: ["8080:8000"]
    volumes: ["./www:/www:ro", /www/cache]
    secrets: [token]
    configs: [token]
    deploy: {update_config: {monitor: 500ms}}
"#;

/// Writes the project into `directory`, and runs `script` there.
fn check_out(cluster: &Fixture, directory: &str, script: &str) -> Project {
    let site = Project::new(cluster.hosts(), directory, SITE);
    site.write("Dockerfile", "FROM app\nCOPY Dockerfile /");
    site.write(".dockerignore", "www\ncompose.yaml");
    site.write(".git/index", directory);
    site.write("token", "sesame");
    site.write("www/index.html", "one");
    let script = format!("chmod 600 www/index.html; {script}");
    run(
        Command::new("sh").args(["-ec", &script]).current_dir(site.path("")),
        TIMEOUT,
    )
    .ok();
    site
}

#[test]
fn another_checkout_deploys_as_unchanged() {
    let cluster = Fixture::start_berth();
    let first = check_out(&cluster, "first", "chmod -R g-w .");
    assert_prints(
        &first.compose("up -d --copy-binds"),
        0,
        &["Building web", "Files ./www Uploaded"],
    );
    cluster.expect_page(8080, "one");
    let tasks = cluster.expect_running("site_web", 1);
    std::fs::write(tasks[0].path("/www/cache/entry"), "writable").unwrap();
    let spec = cluster.inspect("site_web")["Spec"].clone();

    let script = "mkdir www/cache; touch -d 2001-01-01 * www/* www/cache/stale; chmod -R g+w .; chown -R 7:7 .";
    let second = check_out(&cluster, "second", script);
    let output = assert_up(&second, 0, &[]);
    for step in ["Building", "Uploaded", "only root"] {
        assert!(!output.stderr.contains(step), "{output:?}");
    }
    assert_eq!(cluster.inspect("site_web")["Spec"], spec);
    cluster.expect_kept("site_web", &tasks);

    second.write("compose.yaml", &SITE.replace("\"1000\"", "nobody"));
    assert_prints(
        &second.compose("--dry-run up -d"),
        0,
        &["only root may read or run ./www/index.html"],
    );
}
