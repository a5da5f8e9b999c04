//! `kill -9` of the keeper: every kind of container ends, whoever waits for one is told, and nothing is left.

use std::time::Duration;

use berth_harness::{Process, until};
use nix::sys::signal::{Signal, kill};

use crate::kills::{Api, PATIENCE, keeper_of};
use crate::stress::{Host, becomes};
use crate::{Bench, skipped};

/// Starts one of each kind: plain, frozen, with a terminal, one that goes with its end, one that takes no signals.
fn start_all(bench: &Bench) -> Vec<u32> {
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
        let line = [
            &["run", "-d", "--name", name],
            flags,
            &["app", "sh", "-c", command],
        ]
        .concat();
        bench.docker.ok(&line);
    }
    bench.docker.ok(&["pause", "frozen"]);
    let names = ["plain", "frozen", "terminal", "brief", "deaf", "many"];
    let pids = bench
        .docker
        .ok(&[&["inspect", "--format", "{{.State.Pid}}"], &names[..]].concat());
    pids.lines().map(|pid| pid.parse().unwrap()).collect()
}

/// All have ended with nobody to say how, and can be removed.
fn all_ended(bench: &Bench, processes: &[u32]) {
    let docker = &bench.docker;
    for pid in processes {
        until("the end of a process", PATIENCE, || {
            let state = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            (state.is_empty() || state.contains("State:\tZ")).then_some(())
        });
    }
    let format = "{{.Names}} {{.Status}}";
    let rows = until("the end of all", PATIENCE, || {
        let rows = docker.ok(&["ps", "-a", "--format", format]);
        let ended = |row: &str| row.contains(" Exited (255) ");
        (rows.lines().count() == 5 && rows.lines().all(ended)).then_some(rows)
    });
    assert!(!rows.contains("brief"), "{rows}");
    let state =
        "{{.State.Running}} {{.State.Paused}} {{.State.Pid}} {{.State.ExitCode}} {{.State.OOMKilled}}";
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

/// A client command, and its exit code when it has ended.
fn client(bench: &Bench, name: &str, arguments: &[&str]) -> Process {
    Process::start(&mut bench.docker.command(arguments), &bench.scratch.join(name))
}

#[test]
fn all_kinds_of_containers_end_with_their_keeper_and_leave_nothing() {
    if skipped("a killed keeper") {
        return;
    }
    let mut bench = Bench::new();
    bench
        .docker
        .ok(&["run", "--rm", "-p", "127.0.0.1::80", "app", "true"]);
    let host = |bench: &Bench| Host::of(bench).without_descriptors();
    let before = until("the first container to be gone", PATIENCE, || {
        let before = host(&bench);
        before.ports.is_empty().then_some(before)
    });
    for engine_dies in [false, true] {
        let processes = start_all(&bench);
        let mut clients = [
            client(&bench, "attached", &["attach", "--no-stdin", "plain"]),
            client(&bench, "waiting", &["wait", "plain"]),
            client(&bench, "logs", &["logs", "-f", "plain"]),
            client(
                &bench,
                "command",
                &["exec", "many", "sh", "-c", "echo here; sleep 1000"],
            ),
        ];
        until("the clients to be attached", PATIENCE, || {
            (clients[0].output().contains("attached") && clients[3].output().contains("here")).then_some(())
        });
        let keeper = keeper_of(&bench, "plain");
        if engine_dies {
            bench.engine.kill();
        }
        kill(keeper, Signal::SIGKILL).unwrap();
        if engine_dies {
            bench.engine.restart();
        }
        all_ended(&bench, &processes);
        let codes = clients
            .each_mut()
            .map(|client| client.wait(Duration::from_secs(20)).code());
        if !engine_dies {
            assert_eq!(codes[0], Some(255), "attach ends with the container's code");
            assert_eq!((codes[1], clients[1].output().trim()), (Some(0), "255"));
            assert_eq!(codes[2], Some(0), "a log ends");
            assert_ne!(codes[3], Some(0), "a command that was lost has not succeeded");
        }
        becomes(&before, || host(&bench));
    }
    bench.finish();
}

/// As after a power cut: no engine and no keeper is there to say how it went.
#[test]
fn a_start_that_was_answered_is_known_although_all_that_knew_of_it_is_gone() {
    if skipped("a killed keeper") {
        return;
    }
    let mut bench = Bench::new();
    let api = Api::of(&bench);
    for round in 0..3 {
        let names = ["always", "once"].map(|name| format!("{name}{round}"));
        for (name, policy) in names.iter().zip(["always", "no"]) {
            let wish = format!(
                r#"{{"Image":"app","Cmd":["sleep","1000"],"HostConfig":{{"RestartPolicy":{{"Name":"{policy}"}}}}}}"#
            );
            api.must("POST", &format!("/containers/create?name={name}"), &wish, 201);
        }
        let beside = format!("beside{round}");
        bench
            .docker
            .ok(&["run", "-d", "--name", &beside, "app", "sleep", "1000"]);
        let keeper = keeper_of(&bench, &beside);
        for name in &names {
            api.must("POST", &format!("/containers/{name}/start"), "", 204);
        }
        bench.engine.kill();
        kill(keeper, Signal::SIGKILL).unwrap();
        bench.engine.restart();
        let state = |name: &str| {
            bench.docker.ok(&[
                "inspect",
                "--format",
                "{{.State.Status}} {{.State.ExitCode}}",
                name,
            ])
        };
        until("the one that always runs", PATIENCE, || {
            (state(&names[0]) == "running 0").then_some(())
        });
        assert_eq!(state(&names[1]), "exited 255");
        bench.docker.ok(&["rm", "-f", &names[0], &names[1], &beside]);
    }
    bench.finish();
}
