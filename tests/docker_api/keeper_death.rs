//! `kill -9` of the keeper: every kind of container exits,
//! waiting clients are notified, and nothing leaks.

use std::time::Duration;

use berth_harness::{Process, until};
use nix::sys::signal::{Signal, kill};

use crate::kills::{RawApiClient, TIMEOUT, keeper_pid};
use crate::stress::{HostResources, wait_for_baseline};
use crate::{TestBench, skip_on_reference};

/// Starts one container of each kind (plain, paused, TTY, `--rm`, ignoring signals, multi-process) and
/// returns their PIDs.
fn start_container_of_each_kind(bench: &TestBench) -> Vec<u32> {
    for (name, flags, command) in [
        (
            "plain",
            &["-p", "127.0.0.1::80"][..],
            "while echo attached; do sleep 0.2; done",
        ),
        ("frozen", &[], "sleep 1000"),
        ("terminal", &["-t"], "sleep 1000"),
        ("brief", &["--rm"], "sleep 1000"),
        ("deaf", &[], "trap '' TERM HUP; while true; do sleep 0.1; done"),
        ("many", &[], "sleep 1000 & sleep 1000 & wait"),
    ] {
        let line = [&["run", "-d", "--name", name], flags, &["app", "sh", "-c", command]].concat();
        bench.docker.ok(&line);
    }
    bench.docker.ok(&["pause", "frozen"]);
    let names = ["plain", "frozen", "terminal", "brief", "deaf", "many"];
    let pids = bench
        .docker
        .ok(&[&["inspect", "--format", "{{.State.Pid}}"], &names[..]].concat());
    pids.lines().map(|pid| pid.parse().unwrap()).collect()
}

/// Asserts that all containers exited with code 255 (status unknown) and can be removed.
fn assert_all_exited(bench: &TestBench, processes: &[u32]) {
    let docker = &bench.docker;
    for pid in processes {
        until("a process to exit", TIMEOUT, || {
            let state = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            (state.is_empty() || state.contains("State:\tZ")).then_some(())
        });
    }
    let format = "{{.Names}} {{.Status}}";
    let rows = until("all containers to exit", TIMEOUT, || {
        let rows = docker.ok(&["ps", "-a", "--format", format]);
        let exited = |row: &str| row.contains(" Exited (255) ");
        (rows.lines().count() == 5 && rows.lines().all(exited)).then_some(rows)
    });
    assert!(!rows.contains("brief"), "{rows}");
    let state = "{{.State.Running}} {{.State.Paused}} {{.State.Pid}} {{.State.ExitCode}} {{.State.OOMKilled}}";
    let names = ["plain", "frozen", "terminal", "deaf", "many"];
    for name in names {
        assert_eq!(
            docker.ok(&["inspect", "--format", state, name]),
            "false false 0 255 false"
        );
        assert_eq!(docker.ok(&["wait", name]), "255");
        assert_ne!(docker.run(&["exec", name, "true"]).code, 0);
    }
    docker.ok(&["start", "frozen"]);
    assert_eq!(docker.ok(&["exec", "frozen", "echo", "thawed"]), "thawed");
    docker.ok(&[&["rm", "-f"], &names[..]].concat());
}

/// Spawns a Docker CLI command in the background.
fn spawn_client(bench: &TestBench, name: &str, arguments: &[&str]) -> Process {
    Process::start(&mut bench.docker.command(arguments), &bench.scratch.join(name))
}

#[test]
fn killing_keeper_stops_all_containers_without_leaks() {
    if skip_on_reference("a killed keeper") {
        return;
    }
    let mut bench = TestBench::new();
    bench.docker.ok(&["run", "--rm", "-p", "127.0.0.1::80", "app", "true"]);
    let host = |bench: &TestBench| HostResources::capture(bench).without_descriptors();
    let before = until("the first container to be gone", TIMEOUT, || {
        let before = host(&bench);
        before.bridge_ports.is_empty().then_some(before)
    });
    for engine_dies in [false, true] {
        let processes = start_container_of_each_kind(&bench);
        let mut clients = [
            spawn_client(&bench, "attached", &["attach", "--no-stdin", "plain"]),
            spawn_client(&bench, "waiting", &["wait", "plain"]),
            spawn_client(&bench, "logs", &["logs", "-f", "plain"]),
            spawn_client(
                &bench,
                "command",
                &["exec", "many", "sh", "-c", "echo here; sleep 1000"],
            ),
        ];
        until("the clients to be attached", TIMEOUT, || {
            (clients[0].output().contains("attached") && clients[3].output().contains("here")).then_some(())
        });
        let keeper = keeper_pid(&bench, "plain");
        if engine_dies {
            bench.engine.kill();
        }
        kill(keeper, Signal::SIGKILL).unwrap();
        if engine_dies {
            bench.engine.restart();
        }
        assert_all_exited(&bench, &processes);
        let codes = clients
            .each_mut()
            .map(|client| client.wait(Duration::from_secs(20)).code());
        if !engine_dies {
            assert_eq!(codes[0], Some(255), "attach exits with the container's exit code");
            assert_eq!((codes[1], clients[1].output().trim()), (Some(0), "255"));
            assert_eq!(codes[2], Some(0), "logs -f exits cleanly");
            assert_ne!(codes[3], Some(0), "an interrupted exec must not report success");
        }
        wait_for_baseline(&before, || host(&bench));
    }
    bench.finish();
}

/// Simulates a power failure: neither the engine nor the keeper survives to report the
/// container's state.
#[test]
fn acknowledged_start_survives_engine_and_keeper_crash() {
    if skip_on_reference("a killed keeper") {
        return;
    }
    let mut bench = TestBench::new();
    let api = RawApiClient::new(&bench);
    for round in 0..3 {
        let names = ["always", "once"].map(|name| format!("{name}{round}"));
        for (name, policy) in names.iter().zip(["always", "no"]) {
            let config = format!(
                r#"{{"Image":"app","Cmd":["sleep","1000"],"HostConfig":{{"RestartPolicy":{{"Name":"{policy}"}}}}}}"#
            );
            api.expect_status("POST", &format!("/containers/create?name={name}"), &config, 201);
        }
        let bystander = format!("beside{round}");
        bench
            .docker
            .ok(&["run", "-d", "--name", &bystander, "app", "sleep", "1000"]);
        let keeper = keeper_pid(&bench, &bystander);
        for name in &names {
            api.expect_status("POST", &format!("/containers/{name}/start"), "", 204);
        }
        bench.engine.kill();
        kill(keeper, Signal::SIGKILL).unwrap();
        bench.engine.restart();
        let state = |name: &str| {
            bench
                .docker
                .ok(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", name])
        };
        until("the restart=always container to run", TIMEOUT, || {
            (state(&names[0]) == "running 0").then_some(())
        });
        assert_eq!(state(&names[1]), "exited 255");
        bench.docker.ok(&["rm", "-f", &names[0], &names[1], &bystander]);
    }
    bench.finish();
}
