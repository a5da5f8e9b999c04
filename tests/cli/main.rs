//! CLI tests: help, completion, keys, containers and the demo.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod ambassador;
mod backup;
mod bursts;
mod compose;
mod compose_commands;
mod compose_interop;
mod config_file;
mod containers;
mod demo;
mod dev;
mod dns;
mod dns_containers;
mod elect;
mod etcd_flags;
mod etcd_name;
mod etcdctl;
mod etcdctl_auth;
mod import_batches;
mod import_v3;
mod keys;
mod lock;
mod lookup;
mod newcomers;
mod notify;
mod reference;
mod register;
mod start;
mod status;
mod template;
mod waiting;
mod why;

use berth_harness::{Berth, Process};

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// A client's output without the `berth: ` diagnostic lines.
fn output_without_diagnostics(client: &Process) -> String {
    let output = client.output();
    let lines = output.lines().filter(|line| !line.starts_with("berth: "));
    lines.map(|line| format!("{line}\n")).collect()
}

#[test]
fn help_lists_every_command() {
    let help = berth().run(&["help", "--all"]);
    for command in [
        "serve",
        "cluster",
        "store",
        "engine",
        "demo",
        "run",
        "compose",
        "ps",
        "logs",
        "stop",
        "rm",
        "set",
        "get",
        "ls",
        "watch",
        "lookup",
        "ambassador",
        "ui",
        "why",
        "status",
        "tree",
        "lock",
        "elect",
        "export",
        "backup",
        "restore",
        "member",
        "user",
        "role",
        "auth",
        "cluster-health",
        "register",
        "template",
        "notify",
        "completion",
    ] {
        assert!(help.ok().contains(command), "{command} is missing in the help");
        assert_eq!(berth().run(&[command, "--help"]).code, 0, "{command} --help");
    }
    assert!(berth().run(&["--version"]).ok().starts_with("berth "));
}

#[test]
fn generates_completion_for_common_shells() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(berth().run(&["completion", shell]).ok().contains("berth"), "{shell}");
    }
}

#[test]
fn a_variable_named_complete_acts_only_if_it_names_a_shell() {
    for (value, expected) in [("1", "Usage"), ("/bin/bash", "_clap_complete_berth")] {
        let mut command = std::process::Command::new(berth().program());
        let output = berth_harness::run(
            command.arg("--help").env("COMPLETE", value),
            std::time::Duration::from_secs(30),
        );
        assert!(output.ok().contains(expected), "{value}");
    }
}

#[test]
fn invalid_arguments_are_rejected_with_usage() {
    let unknown = berth().run(&["frobnicate"]);
    assert_eq!(unknown.code, 2);
    assert!(
        unknown.stderr.contains("frobnicate") && unknown.stderr.contains("Usage"),
        "{}",
        unknown.stderr
    );
    let bad = berth().run(&["store", "--listen-client", "nonsense"]);
    assert_ne!(bad.code, 0);
    assert!(bad.stderr.contains("nonsense"), "{}", bad.stderr);
}
