//! A `berth` client works only with hosts of its own release, and gets an error before it changes anything.

use std::fs;

use berth_harness::{Berth, CommandOutput, Hosts, is_full_run, need_root, report_skip, request_unix, run, until};

use crate::rolling_upgrade::previous_release;
use crate::{TIMEOUT, berth, cluster_docker_cli, fetch_json_list, host_list, run_sleep_container, start_cluster};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
fn a_host_refuses_another_release_at_both_sockets_and_serves_its_own() {
    let hosts = start_cluster(1);
    let own_program = fs::read(berth().program()).unwrap();

    for socket in ["berth.sock", "cluster.sock"] {
        let send = |agent: &str, method: &str, target: &str, body: &str| {
            let headers = [("User-Agent", agent), ("Content-Type", "application/json")];
            request_unix(&hosts.path(0, socket), method, target, &headers, body.as_bytes()).unwrap()
        };
        let create = |agent: &str| {
            send(
                agent,
                "POST",
                "/containers/create?name=web",
                r#"{"Image":"app","Cmd":["true"]}"#,
            )
        };

        let refused = create("berth/99.0.0");
        let wanted = format!("this client is berth 99.0.0, but the host runs berth {VERSION}");
        assert_eq!(refused.status, 400, "{socket}");
        assert!(refused.text().contains(&wanted), "{}", refused.text());
        assert!(fetch_json_list(&hosts, 0, "/containers/json?all=1").is_empty());

        assert_eq!(send("berth/99.0.0", "GET", "/berth/hosts", "").status, 200);
        assert!(send("berth/99.0.0", "GET", "/berth/client", "").body == own_program);

        assert_eq!(create("curl/8.5.0").status, 201, "{socket}");
        assert_eq!(send("curl/8.5.0", "DELETE", "/containers/web", "").status, 204);
    }
}

#[test]
fn in_the_middle_of_an_upgrade_each_client_works_at_its_own_hosts() {
    need_root();
    if !is_full_run() {
        return report_skip("clients of the previous release, without BERTH_TEST_FULL=1");
    }
    let (old, new) = (previous_release(), berth());
    let mut hosts = Hosts::start(&old, 2);
    hosts.join_all();
    for index in 0..2 {
        let constraint = format!("-e constraint:node==host{index}");
        run_sleep_container(&cluster_docker_cli(&hosts, 0), &format!("box{index}"), &constraint).ok();
    }

    assert!(hosts.process(1).stop().success());
    hosts.set_binary(&new);
    hosts.start_host(1, "host1");
    until("the upgraded host", TIMEOUT, || {
        let rows = host_list(&hosts, 0);
        let is_upgraded = rows
            .iter()
            .any(|row| row["host"]["version"] == VERSION && row["silent"].is_null());
        (is_upgraded && run_at(&hosts, 1, &new, "exec box0 true").code == 0).then_some(())
    });

    for (client, own_host, other_host) in [(&old, 0, 1), (&new, 1, 0)] {
        let refused = run_at(&hosts, other_host, client, "rm -f box0");
        refused.assert_fails("berth 0.4.0");
        refused.assert_fails(&format!("berth {VERSION}"));

        assert!(run_at(&hosts, other_host, client, "hosts").ok().contains("host1"));
        run_at(&hosts, other_host, client, "machine ls").ok();
        run_at(&hosts, other_host, client, "set /key value").ok();

        // Its own host forwards one of these to the other release.
        for container in ["box0", "box1"] {
            let output = run_at(&hosts, own_host, client, &format!("exec {container} echo here"));
            assert_eq!(output.ok(), "here");
        }
    }
}

/// Runs a client on a host, against its cluster socket.
fn run_at(hosts: &Hosts, index: u8, client: &Berth, line: &str) -> CommandOutput {
    let socket = format!("unix://{}", hosts.path(index, "cluster.sock").display());
    let arguments = Vec::from_iter(["--host", &socket].into_iter().chain(line.split(' ')));
    hosts
        .lan
        .on_host(index, || run(&mut client.command(&arguments), TIMEOUT))
}
