//! Each subcommand of `berth cluster` does only its job.

use std::fs;

use berth_harness::{CommandOutput, Hosts, need_root, until};

use crate::{TIMEOUT, berth, cluster_docker_cli, host_list};

#[test]
fn each_subcommand_does_only_its_job() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    check_creation(&hosts);
    check_changes(&hosts);
}

fn run_line(hosts: &Hosts, line: &str) -> CommandOutput {
    hosts.run_berth(0, &Vec::from_iter(line.split(' ')))
}

fn check_creation(hosts: &Hosts) {
    for line in [
        "cluster token",
        "cluster token --rotate",
        "cluster rotate-ca",
        "cluster set --strategy binpack",
        "cluster set --network plain",
        "cluster set --range 10.200.0.0/16",
    ] {
        run_line(hosts, line).assert_fails("berth cluster init");
        assert!(host_list(hosts, 0).is_empty(), "{line}");
    }

    let created = run_line(hosts, "cluster init --network off");
    assert!(created.ok().starts_with("berth join "));

    run_line(hosts, "cluster init --strategy binpack").assert_fails("berth cluster set");
    assert!(cluster_docker_cli(hosts, 0).ok(&["info"]).contains("Strategy: spread"));
}

fn check_changes(hosts: &Hosts) {
    let token = || run_line(hosts, "cluster token").ok().to_owned();
    let ca = || fs::read(hosts.path(0, "data/cluster/ca.pem")).unwrap();
    let document: serde_json::Value = serde_json::from_str(run_line(hosts, "-o json cluster token").ok()).unwrap();
    assert_eq!(format!("berth join {}", document["token"].as_str().unwrap()), token());

    // The flags say whether the token and the CA change.
    for (line, changes) in [
        ("cluster token", (false, false)),
        ("cluster token --rotate", (true, false)),
        ("cluster rotate-ca", (true, true)),
        ("cluster set --strategy binpack", (false, false)),
        ("cluster set --network plain --range 10.200.0.0/16", (false, false)),
    ] {
        let (old_token, old_ca) = (token(), ca());
        let output = run_line(hosts, line);

        let new_token = token();
        let printed = if line.starts_with("cluster set") {
            ""
        } else {
            &new_token
        };
        assert_eq!(output.ok(), printed, "{line}");
        assert_eq!((new_token != old_token, ca() != old_ca), changes, "{line}");
    }

    until("the new settings", TIMEOUT, || {
        let info = cluster_docker_cli(hosts, 0).ok(&["info"]);
        let network = run_line(hosts, "network check").stdout;
        (info.contains("Strategy: binpack") && network.starts_with("plain, range 10.200.0.0/16")).then_some(())
    });
}
