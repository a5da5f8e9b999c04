//! Tests `berth compose` as a drop-in replacement for the `docker compose` commands and flags that scripts use.

use serde_json::Value;

use crate::compose::ComposeFixture;

const CI_COMPOSE_FILE: &str = "\
services:
  web:
    image: app
    # It came just now, so that no registry is asked.
    pull_policy: daily
    command: httpd -f -p 80 -h /www
    stop_signal: KILL
  tests:
    image: app
    command: sh -c 'echo passed > /report; exit 3'
  debug:
    image: app
    profiles: [debug]
  tool:
    image: app
    depends_on: {debug: {condition: service_started, required: false}}
";

#[test]
fn supports_commands_used_by_ci_scripts() {
    let fixture = ComposeFixture::new();
    fixture.write_project_file("compose.yaml", CI_COMPOSE_FILE);
    let compose = |args: &str| fixture.compose(&args.split(' ').collect::<Vec<_>>());
    for args in ["--ansi never", "--progress plain", "--no-ansi", "--progress quiet"] {
        compose(&format!("{args} up -d web tests")).ok();
    }
    // An exited container reports its exit code, and its files can be copied out.
    assert_eq!(compose("wait tests").code, 3);
    compose("cp tests:/report report").ok();
    let report = std::fs::read_to_string(fixture.scratch.join("shop/report")).unwrap();
    assert_eq!(report, "passed\n");
    compose("cp report web:/www/report").ok();
    assert_eq!(compose("exec -T web cat /www/report").ok(), "passed");

    let exited = compose("ps --status exited --format json");
    let exited: Value = serde_json::from_str(exited.ok()).unwrap();
    assert_eq!(
        ["Name", "Service", "State", "Health"].map(|field| exited[field].as_str().unwrap_or_default()),
        ["shop-tests-1", "tests", "exited", ""]
    );
    assert_eq!(exited["ExitCode"], 3);
    let columns = compose("ps --filter status=running --format {{.Name}}:{{.State}}");
    assert_eq!(columns.ok(), "shop-web-1:running");

    compose("pause web").ok();
    assert_eq!(compose("ps --services --status paused").ok(), "web");
    compose("unpause").ok();
    compose("scale web=2").ok();
    assert_eq!(compose("ps -q --status running").ok().lines().count(), 2);
    assert_eq!(
        compose("stats --no-stream --format {{.Name}} web").ok().lines().count(),
        2
    );
    let images = compose("images --format json");
    let images: Value = serde_json::from_str(images.ok()).unwrap();
    assert_eq!(images[0]["Repository"], "app");
    assert_eq!(compose("images -q").ok().lines().count(), 1);
    let version = compose("version --short");
    assert!(version.ok().starts_with("2."), "{version:?}");

    // A service runs even if its optional dependency is in a profile that is not enabled.
    assert_eq!(compose("run --rm -T tool echo ran").ok(), "ran");
    compose("down").ok();
    fixture.assert_cleaned_up();
    compose("--compatibility up -d web").ok();
    assert_eq!(fixture.container_names(), ["shop_web_1"]);
    compose("down").ok();
    fixture.assert_cleaned_up();
    fixture.teardown();
}
