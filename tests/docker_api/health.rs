//! Health checks: probe results appear in `inspect`, `ps` and events, and a hung probe does no harm.

use std::time::Duration;

use berth_harness::until;
use serde_json::Value;

use crate::{TestBench, skip_on_reference, with_each_client};

/// Timeout for reaching an expected health status.
const TIMEOUT: Duration = Duration::from_secs(60);

fn inspect_health(bench: &TestBench, name: &str) -> Value {
    let text = bench
        .docker
        .ok(&["inspect", "--format", "{{json .State.Health}}", name]);
    serde_json::from_str(&text).unwrap()
}

fn wait_for_health(bench: &TestBench, name: &str, expected: &str) {
    until(&format!("{name} to be {expected}"), TIMEOUT, || {
        (inspect_health(bench, name)["Status"] == expected).then_some(())
    });
}

fn run_with_health_check(bench: &TestBench, name: &str, check: &str, flags: &[&str]) {
    let line = [
        "run",
        "-d",
        "--name",
        name,
        "--health-cmd",
        check,
        "--health-interval",
        "300ms",
    ];
    bench.docker.ok(&[&line, flags, &["app", "sleep", "1000"]].concat());
}

#[test]
fn probe_results_determine_health_status() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        run_with_health_check(bench, "box", "echo looked; test -e /well", &["--health-retries", "2"]);
        let row = docker.ok(&["ps", "--format", "{{.Status}}"]);
        assert!(
            row.contains("(health: starting)") || row.contains("(unhealthy)"),
            "{row}"
        );
        wait_for_health(bench, "box", "unhealthy");
        let failed = inspect_health(bench, "box");
        assert!(failed["FailingStreak"].as_u64().unwrap() >= 2, "{failed}");
        let last = failed["Log"].as_array().unwrap().last().unwrap().clone();
        assert_eq!(
            (&last["ExitCode"], &last["Output"]),
            (&Value::from(1), &Value::from("looked\n"))
        );
        assert!(docker.ok(&["ps", "--format", "{{.Status}}"]).ends_with("(unhealthy)"));
        docker.ok(&["exec", "box", "touch", "/well"]);
        wait_for_health(bench, "box", "healthy");
        assert!(docker.ok(&["ps", "--format", "{{.Status}}"]).ends_with("(healthy)"));
        assert_eq!(
            docker.ok(&["ps", "--filter", "health=healthy", "--format", "{{.Names}}"]),
            "box"
        );
        assert_eq!(docker.ok(&["ps", "-q", "--filter", "health=unhealthy"]), "");
        until("five successful results in the health log", TIMEOUT, || {
            let log = inspect_health(bench, "box")["Log"].as_array().unwrap().clone();
            let good = |entry: &Value| entry["ExitCode"] == 0;
            (log.len() == 5 && log.iter().all(good)).then_some(())
        });
        let output = container_events(bench, "box");
        let position = |text: &str| output.find(text).unwrap_or_else(|| panic!("{text} in {output}"));
        assert!(position("health_status: unhealthy") < position("health_status: healthy"));
        assert!(docker.ok(&["inspect", "--format", "{{.ExecIDs}}", "box"]).len() < 200);
        docker.ok(&["rm", "-f", "box"]);
        docker.ok(&["run", "-d", "--name", "none", "app", "sleep", "1000"]);
        let state = docker.ok(&["inspect", "--format", "{{json .State}}", "none"]);
        assert!(!state.contains("Health"), "{state}");
        assert_eq!(
            docker.ok(&["ps", "--filter", "health=none", "--format", "{{.Names}}"]),
            "none"
        );
        docker.ok(&["rm", "-f", "none"]);
    });
}

fn container_events(bench: &TestBench, name: &str) -> String {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    let until = (now.as_secs() + 1).to_string();
    let filter = format!("container={name}");
    let line = [
        "events",
        "--since",
        "1",
        "--until",
        &until,
        "--filter",
        &filter,
        "--filter",
        "event=health_status",
    ];
    bench.docker.ok(&line)
}

#[test]
fn a_probe_that_hangs_is_killed() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        run_with_health_check(
            bench,
            "box",
            "echo begun; sleep 777",
            &["--health-timeout", "1s", "--health-retries", "1"],
        );
        wait_for_health(bench, "box", "unhealthy");
        let last = inspect_health(bench, "box")["Log"]
            .as_array()
            .unwrap()
            .last()
            .unwrap()
            .clone();
        assert_eq!(last["ExitCode"], -1);
        let output = last["Output"].as_str().unwrap();
        assert!(
            output == "Health check exceeded timeout (1s): begun\n"
                || output == "Health check exceeded timeout (1s)"
                    && bench
                        .engine
                        .skip_if_reference_differs("dockerd 20.10 drops the probe's output"),
            "{output}"
        );
        // Each timed-out probe's shell is killed, so at most the current one is running.
        until("earlier probes to be killed", TIMEOUT, || {
            let shown = docker.ok(&["top", "box", "-o", "pid,args"]);
            (shown.matches("echo begun").count() <= 1).then_some(())
        });
        docker.ok(&["rm", "-f", "box"]);
    });
}

#[test]
fn image_health_check_is_inherited_and_survives_engine_restart() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let rootfs = bench.scratch.join("rootfs.tar").to_string_lossy().into_owned();
    bench.docker.ok(&[
        "import",
        "--change",
        "HEALTHCHECK --interval=300ms --retries=1 CMD test -e /well",
        "--change",
        "CMD [\"sleep\",\"1000\"]",
        &rootfs,
        "checked",
    ]);
    bench.docker.ok(&["run", "-d", "--name", "box", "checked"]);
    bench
        .docker
        .ok(&["run", "-d", "--name", "unchecked", "--no-healthcheck", "checked"]);
    wait_for_health(&bench, "box", "unhealthy");
    assert_eq!(inspect_health(&bench, "unchecked"), Value::Null);
    bench.engine.kill();
    bench.engine.restart();
    assert_eq!(inspect_health(&bench, "box")["Status"], "unhealthy");
    bench.docker.ok(&["exec", "box", "touch", "/well"]);
    wait_for_health(&bench, "box", "healthy");
    // Probes stop while the container is paused and resume afterwards.
    bench.docker.ok(&["pause", "box"]);
    bench.docker.ok(&["unpause", "box"]);
    bench.docker.ok(&["exec", "box", "busybox", "rm", "/well"]);
    wait_for_health(&bench, "box", "unhealthy");
    bench.docker.ok(&["stop", "-t", "0", "box"]);
    assert_eq!(inspect_health(&bench, "box")["Status"], "unhealthy");
    bench.docker.ok(&["start", "box"]);
    wait_for_health(&bench, "box", "unhealthy");
    let refused = bench.docker.run(&[
        "create",
        "--health-cmd",
        "true",
        "--health-interval",
        "1us",
        "app",
        "true",
    ]);
    assert!(refused.code != 0, "{refused:?}");
    bench.docker.ok(&["rm", "-f", "box", "unchecked"]);
    bench.finish();
}

/// A probe's child processes are killed with it.
#[test]
fn timed_out_probe_leaves_no_child_processes() {
    let bench = TestBench::new();
    let check = "sleep 7777 & echo begun; sleep 7777";
    let flags = ["--health-timeout", "1s", "--health-retries", "1"];
    run_with_health_check(&bench, "box", check, &flags);
    wait_for_health(&bench, "box", "unhealthy");
    until("all probe processes to exit", TIMEOUT, || {
        let output = bench.docker.ok(&["top", "box", "-o", "pid,args"]);
        (!output.contains("7777")).then_some(())
    });
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}
