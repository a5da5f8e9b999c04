//! Each subcommand of `berth cluster` does only its job, and `berth up` does the same with the same messages.

use std::fs;

use berth_harness::{Hosts, need_root, run, until};

use crate::{TIMEOUT, berth, cluster_docker_cli, host_list};

#[test]
fn both_spellings_manage_a_cluster() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    check_creation(&hosts);
    check_changes(&hosts);
}

/// Makes each host the first of its own cluster.
fn check_creation(hosts: &Hosts) {
    fs::write(hosts.path(0, "compose.yaml"), "services: {web: {image: app}}").unwrap();
    let beside_project = |line: &str| {
        let mut command = hosts.command(0, "berth.sock", &line.split(' ').collect::<Vec<_>>());
        run(command.current_dir(hosts.path(0, "")), 2 * TIMEOUT)
    };
    for line in [
        "cluster token",
        "cluster token --rotate",
        "cluster rotate-ca",
        "cluster set --strategy binpack",
        "cluster set --network plain",
        "cluster set --range 10.200.0.0/16",
        "up",
    ] {
        beside_project(line).assert_fails("berth cluster init");
        assert!(host_list(hosts, 0).is_empty(), "{line}");
    }
    let new = beside_project("cluster init --network off");
    let old = hosts.run_berth(1, &["up", "--network", "off"]);
    assert!(new.ok().starts_with("berth join ") && old.ok().starts_with("berth join "));
    assert_eq!(old.stderr, new.stderr);
    beside_project("cluster init --strategy binpack").assert_fails("berth cluster set");
    assert!(cluster_docker_cli(hosts, 0).ok(&["info"]).contains("Strategy: spread"));
}

fn check_changes(hosts: &Hosts) {
    let run_line = |index: u8, line: &str| hosts.run_berth(index, &line.split(' ').collect::<Vec<_>>());
    let token = |index: u8| run_line(index, "cluster token").ok().to_owned();
    let ca = |index: u8| fs::read(hosts.path(index, "data/cluster/ca.pem")).unwrap();
    let document: serde_json::Value = serde_json::from_str(run_line(0, "-o json cluster token").ok()).unwrap();
    assert_eq!(format!("berth join {}", document["token"].as_str().unwrap()), token(0));
    assert_eq!(run_line(0, "-o json up").ok(), token(0));
    // The flags say whether the token and the CA change.
    for (new, old, changes) in [
        ("cluster token", "up", (false, false)),
        ("cluster token --rotate", "up --new-token", (true, false)),
        ("cluster rotate-ca", "up --new-authority", (true, true)),
        (
            "cluster set --strategy binpack",
            "up --strategy binpack",
            (false, false),
        ),
        (
            "cluster set --network plain --range 10.200.0.0/16",
            "up --network plain --range 10.200.0.0/16",
            (false, false),
        ),
    ] {
        let messages = [(0, new), (1, old)].map(|(index, line)| {
            let before = (token(index), ca(index));
            let output = run_line(index, line);
            let after = token(index);
            let printed = if line.starts_with("cluster set") {
                ""
            } else {
                after.as_str()
            };
            assert_eq!(output.ok(), printed, "{line}");
            assert_eq!((after != before.0, ca(index) != before.1), changes, "{line}");
            // Warnings about a host's network depend on how far it has come.
            let mut lines: Vec<&str> = output.stderr.lines().collect();
            lines.retain(|line| !line.contains(&format!("host{index}")));
            berth_harness::without_targets(&lines.join("\n"))
        });
        assert_eq!(messages[0], messages[1], "{old}");
    }
    for index in 0..2 {
        until("the new settings", TIMEOUT, || {
            let info = cluster_docker_cli(hosts, index).ok(&["info"]);
            let network = run_line(index, "network check").stdout;
            (info.contains("Strategy: binpack") && network.starts_with("plain, range 10.200.0.0/16")).then_some(())
        });
    }
}
