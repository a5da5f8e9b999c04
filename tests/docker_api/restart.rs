//! Restart policies: an exited container is restarted unless a user stopped it.

use std::time::{Duration, Instant};

use berth_harness::{request_unix, until};

use crate::{TestBench, skip_on_reference, with_each_client};

/// Timeout for a restart.
const TIMEOUT: Duration = Duration::from_secs(30);

fn container_state(bench: &TestBench, name: &str) -> String {
    let format = "{{.State.Status}} {{.State.ExitCode}} {{.RestartCount}}";
    bench.docker.ok(&["inspect", "--format", format, name])
}

fn wait_for_state(bench: &TestBench, name: &str, expected: &str) {
    until(&format!("{name} to be {expected}"), TIMEOUT, || {
        (container_state(bench, name) == expected).then_some(())
    });
}

/// A drain would call the host empty. The state is read without a pause, since a cleanup takes milliseconds.
#[test]
fn crash_loop_is_never_reported_as_exited() {
    let bench = TestBench::new();
    bench
        .docker
        .ok(&["run", "-d", "--name=loop", "--restart=always", "app", "false"]);
    let get = |path: &str| {
        request_unix(&bench.engine.socket(), "GET", path, &[], b"")
            .unwrap()
            .json()
    };
    let restarts = || {
        let inspected = get("/containers/loop/json");
        assert_ne!(inspected["State"]["Status"], "exited");
        inspected["RestartCount"].as_u64().unwrap()
    };

    let (wanted, started) = (restarts() + 2, Instant::now());
    while restarts() < wanted {
        assert!(started.elapsed() < TIMEOUT, "too few restarts");
        assert_ne!(get("/containers/json?all=1")[0]["State"], "exited");
    }
    bench.finish();
}

#[test]
fn restart_policies_restart_exited_containers() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let run = |name: &str, policy: &str, script: &str| {
            docker.ok(&[
                "run",
                "-d",
                "--name",
                name,
                "--restart",
                policy,
                "app",
                "sh",
                "-c",
                script,
            ])
        };
        // `on-failure:2` means three runs and a restart count of 2.
        run("tries", "on-failure:2", "exit 4");
        wait_for_state(bench, "tries", "exited 4 2");
        run("content", "on-failure", "exit 0");
        wait_for_state(bench, "content", "exited 0 0");
        run(
            "again",
            "always",
            "touch /ran; test -e /second || { touch /second; exit 1; }; sleep 1000",
        );
        wait_for_state(bench, "again", "running 0 1");
        assert!(docker.ok(&["ps"]).contains("again"));
        docker.ok(&["kill", "again"]);
        wait_for_state(bench, "again", "exited 137 1");
        docker.ok(&["start", "again"]);
        wait_for_state(bench, "again", "running 0 0");
        docker.ok(&["stop", "-t", "0", "again"]);
        wait_for_state(bench, "again", "exited 137 0");
        run("loop", "unless-stopped", "exit 1");
        until("the restart backoff", TIMEOUT, || {
            container_state(bench, "loop").starts_with("restarting 1").then_some(())
        });
        docker.ok(&["stop", "loop"]);
        assert!(
            container_state(bench, "loop").starts_with("exited 1 "),
            "{}",
            container_state(bench, "loop")
        );
        let refused = docker.run(&["create", "--restart", "bad", "app", "true"]);
        assert!(
            refused.code != 0 && refused.stderr.contains("restart"),
            "{}",
            refused.stderr
        );
        for name in ["tries", "content", "again", "loop"] {
            docker.ok(&["rm", "-f", name]);
        }
    });
}

/// The automatic restart fails because an image layer is temporarily missing; the engine must report the
/// error and retry.
#[test]
fn failed_restart_is_retried_and_reports_the_error() {
    if skip_on_reference("Berth's data directory") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    let run = |name: &str, policy: &str| {
        docker.ok(&["run", "-d", "--name", name, "--restart", policy, "app", "sleep", "1000"]);
    };
    run("always", "always");
    run("no", "no");
    let layer = docker.ok(&["image", "inspect", "--format", "{{index .RootFS.Layers 0}}", "app"]);
    let layers = bench.scratch.join("engine").join("images").join("layers");
    let (layer_dir, moved) = (
        layers.join(&layer["sha256:".len()..]),
        bench.scratch.join("engine").join("away"),
    );
    std::fs::rename(&layer_dir, &moved).unwrap();
    for name in ["always", "no"] {
        let pid = docker.inspect(name, "/State/Pid");
        let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    }
    until("a second try", TIMEOUT, || {
        let tries = container_state(&bench, "always");
        (tries.starts_with("restarting 128 ") && !tries.ends_with(" 1")).then_some(())
    });
    let error = docker.ok(&["inspect", "--format", "{{.State.Error}}", "always"]);
    assert!(error.contains("missing"), "{error}");
    assert_eq!(container_state(&bench, "no"), "exited 137 0");
    std::fs::rename(moved, layer_dir).unwrap();
    until("the container to run again", TIMEOUT, || {
        container_state(&bench, "always")
            .starts_with("running 0 ")
            .then_some(())
    });
    docker.ok(&["rm", "-f", "always", "no"]);
    bench.finish();
}

#[test]
fn restart_policies_apply_at_engine_startup() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    for (name, policy) in [
        ("always", "always"),
        ("unless", "unless-stopped"),
        ("stopped", "unless-stopped"),
        ("no", "no"),
    ] {
        bench
            .docker
            .ok(&["run", "-d", "--name", name, "--restart", policy, "app", "sleep", "1000"]);
    }
    bench.docker.ok(&["stop", "-t", "0", "stopped"]);
    bench.docker.ok(&["stop", "-t", "0", "always"]);
    let pid = bench.docker.inspect("unless", "/State/Pid");
    bench.engine.kill();
    // The container exits while the engine is down.
    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    bench.engine.restart();
    wait_for_state(&bench, "always", "running 0 0");
    wait_for_state(&bench, "unless", "running 0 0");
    wait_for_state(&bench, "stopped", "exited 137 0");
    wait_for_state(&bench, "no", "running 0 0");
    for name in ["always", "unless", "stopped", "no"] {
        bench.docker.ok(&["rm", "-f", name]);
    }
    bench.finish();
}

#[test]
fn kill_stops_a_restart_loop() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&["run", "-d", "--name", "loop", "--restart", "always", "app", "false"]);
        // After a few restarts the container spends most of its time in backoff.
        until("some restarts", TIMEOUT, || {
            let state = container_state(bench, "loop");
            let (_, count) = state.rsplit_once(' ')?;
            (count.parse::<u32>().ok()? > 4 && state.starts_with("restarting")).then_some(())
        });
        docker.ok(&["kill", "loop"]);
        let ended = container_state(bench, "loop");
        assert!(ended.starts_with("exited "), "{ended}");
        // The container stays stopped, so a second kill fails.
        let again = docker.run(&["kill", "loop"]);
        assert!(again.stderr.contains("is not running"), "{}", again.stderr);
        docker.ok(&["rm", "loop"]);
    });
}

#[test]
fn containers_start_in_dependency_order_after_reboot() {
    if skip_on_reference("it restarts the engine") {
        return;
    }
    let mut bench = TestBench::start(&["--stop-containers"], |mut clients| clients.remove(0));
    let names = ["c0", "c1", "c2", "c3", "c4"];
    let uses = [
        "--ipc=shareable",
        "--link=c0",
        "--network=container:c1",
        "--pid=container:c2",
        "--ipc=container:c0",
    ];
    for (name, uses) in names.into_iter().zip(uses) {
        let run = [
            "run",
            "-d",
            "--restart=always",
            "--stop-signal=KILL",
            "--name",
            name,
            uses,
        ];
        bench.docker.ok(&[&run[..], &["app", "sleep", "1000"]].concat());
    }
    bench.engine.stop();
    bench.engine.restart();
    for name in names {
        // A restart count of 0 proves that the container started on the first attempt, since a failed start
        // counts as a restart.
        wait_for_state(&bench, name, "running 0 0");
    }
    for name in names.into_iter().rev() {
        bench.docker.ok(&["rm", "-f", name]);
    }
    bench.finish();
}
