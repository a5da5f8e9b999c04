//! Pause: all of a container's processes are frozen, it can still be stopped, and the state survives an engine restart.

use std::time::Duration;

use berth_harness::{request_unix, until};

use crate::{TestBench, skip_on_reference, with_each_client};

/// Timeout for a container to make progress or change state.
const TIMEOUT: Duration = Duration::from_secs(30);

fn run_busy_container(bench: &TestBench, name: &str, flags: &[&str]) {
    let script = "n=0; while :; do n=$((n+1)); echo $n > /tmp/n; done";
    let line = [
        &["run", "-d", "--cpus", "0.1", "--name", name],
        flags,
        &["app", "sh", "-c", script],
    ]
    .concat();
    bench.docker.ok(&line);
    wait_for_cpu_progress(bench, name);
}

fn container_state(bench: &TestBench, name: &str) -> String {
    let format = "{{.State.Status}} {{.State.Running}} {{.State.Paused}}";
    bench.docker.ok(&["inspect", "--format", format, name])
}

/// CPU time of the container's PID 1, read from the host's `/proc`. Comparing two samples shows whether it is running.
fn cpu_ticks(bench: &TestBench, name: &str) -> u64 {
    let pid = bench.docker.inspect(name, "/State/Pid");
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

fn wait_for_cpu_progress(bench: &TestBench, name: &str) {
    let first = cpu_ticks(bench, name);
    until(&format!("{name} to use CPU time"), TIMEOUT, || {
        (cpu_ticks(bench, name) > first).then_some(())
    });
}

#[test]
fn pause_and_unpause() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        run_busy_container(bench, "box", &[]);
        assert_eq!(docker.ok(&["pause", "box"]), "box");
        assert_eq!(container_state(bench, "box"), "paused true true");
        let stopped = cpu_ticks(bench, "box");
        let row = docker.ok(&["ps", "--format", "{{.Names}} {{.Status}}"]);
        assert!(row.starts_with("box Up ") && row.ends_with(" (Paused)"), "{row}");
        assert_eq!(docker.ok(&["ps", "-q", "--filter", "status=paused"]).len(), 12);
        assert_eq!(docker.ok(&["ps", "-q", "--filter", "status=running"]), "");
        assert_eq!(docker.ok(&["info", "--format", "{{.ContainersPaused}}"]), "1");
        let assert_fails = |arguments: &[&str], expected: &str| {
            let finished = docker.run(arguments);
            assert!(
                finished.code != 0 && finished.stderr.contains(expected),
                "{arguments:?}: {finished:?}"
            );
        };
        assert_fails(&["pause", "box"], "is already paused");
        assert_fails(
            &["exec", "box", "true"],
            "Container box is paused, unpause the container before exec",
        );
        assert_fails(&["rm", "box"], "You cannot remove a paused container");
        assert_eq!(cpu_ticks(bench, "box"), stopped, "a paused container uses no CPU time");
        assert_eq!(docker.ok(&["unpause", "box"]), "box");
        assert_eq!(container_state(bench, "box"), "running true false");
        wait_for_cpu_progress(bench, "box");
        assert_fails(&["unpause", "box"], "is not paused");
        docker.ok(&["kill", "box"]);
        until("the container to exit", TIMEOUT, || {
            container_state(bench, "box").starts_with("exited").then_some(())
        });
        assert_fails(&["pause", "box"], "is not running");
        assert_fails(&["pause", "nobody"], "No such container: nobody");
        for (target, status) in [("pause", 409), ("unpause", 500)] {
            let target = format!("/containers/box/{target}");
            let response = request_unix(&bench.engine.socket(), "POST", &target, &[], b"").unwrap();
            assert_eq!(response.status, status, "{target}: {}", response.text());
        }
        let events = container_events(bench, "box");
        assert_eq!(
            events, "create start pause unpause kill die",
            "only lifecycle events are expected"
        );
        docker.ok(&["rm", "box"]);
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
        "--format",
        "{{.Action}}",
    ];
    bench.docker.ok(&line).replace('\n', " ")
}

#[test]
fn paused_containers_can_be_stopped_killed_and_removed() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let wait_for_exit = |name: &str, code: &str| {
            until(&format!("{name} to exit"), TIMEOUT, || {
                let state = docker.ok(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", name]);
                (state == format!("exited {code}")).then_some(())
            });
        };
        let trap = [
            "run",
            "-d",
            "--name",
            "polite",
            "app",
            "sh",
            "-c",
            "trap 'exit 7' TERM; while :; do :; done",
        ];
        docker.ok(&trap);
        docker.ok(&["pause", "polite"]);
        docker.ok(&["stop", "-t", "30", "polite"]);
        wait_for_exit("polite", "7");
        for (name, command) in [("stopped", "stop -t 0"), ("killed", "kill")] {
            run_busy_container(bench, name, &[]);
            docker.ok(&["pause", name]);
            let args: Vec<&str> = command.split(' ').chain([name]).collect();
            docker.ok(&args);
            wait_for_exit(name, "137");
        }
        run_busy_container(bench, "again", &[]);
        docker.ok(&["pause", "again"]);
        docker.ok(&["restart", "-t", "0", "again"]);
        assert_eq!(container_state(bench, "again"), "running true false");
        docker.ok(&["pause", "again"]);
        docker.ok(&["rm", "-f", "again"]);
        run_busy_container(bench, "gone", &["--rm"]);
        docker.ok(&["pause", "gone"]);
        docker.ok(&["kill", "gone"]);
        until("the removal", TIMEOUT, || {
            docker
                .ok(&["ps", "-aq", "--filter", "name=gone"])
                .is_empty()
                .then_some(())
        });
        // Engine teardown must also stop paused containers.
        run_busy_container(bench, "last", &[]);
        docker.ok(&["pause", "last"]);
    });
}

#[test]
fn paused_state_survives_engine_restart() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    run_busy_container(&bench, "box", &[]);
    run_busy_container(&bench, "free", &[]);
    bench.docker.ok(&["pause", "box"]);
    bench.engine.kill();
    bench.engine.restart();
    assert_eq!(container_state(&bench, "box"), "paused true true");
    assert_eq!(container_state(&bench, "free"), "running true false");
    bench.docker.ok(&["unpause", "box"]);
    wait_for_cpu_progress(&bench, "box");
    bench.finish();
}
