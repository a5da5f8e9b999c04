//! Tests a machine that was cloned from a member's disk.

use berth_harness::{Hosts, need_root, until};

use crate::{TIMEOUT, berth, expect_key, expect_voters, host_list, put_key, run_shell_on_host, store_request};

/// Starts three hosts, plus a stopped fourth with a clone of host2's disk. Also returns the join command and
/// the ID of a container on host2.
fn cluster_with_a_clone() -> (Hosts, String, String) {
    need_root();
    let mut hosts = Hosts::start(&berth(), 4);
    let join_command = hosts.run_berth(0, &["up"]).ok().to_owned();
    let join = ["join", "--drop-keys", join_command.trim_start_matches("berth join ")];
    for host_index in 1..3 {
        hosts.run_berth(host_index, &join).ok();
    }
    expect_voters(&hosts, 3);
    let create = ["create", "--name", "web", "-e", "constraint:node==host2", "app", "true"];
    let id = crate::cluster_docker_cli(&hosts, 0).ok(&create);
    // The engine's data directory contains its host's bridge name and cannot be copied, so create the same
    // container on the clone through the API.
    let target = format!("/containers/create?name=web&berth-id={id}");
    let (json, body) = (
        [("Content-Type", "application/json")],
        br#"{"Image": "app", "Cmd": ["true"]}"#,
    );
    let created = berth_harness::request_unix(&hosts.path(3, "berth.sock"), "POST", &target, &json, body);
    assert_eq!(created.unwrap().status, 201);
    assert!(hosts.process(3).stop().success());
    assert!(hosts.process(2).stop().success());
    let (from, to) = (hosts.path(2, "data"), hosts.path(3, "data"));
    let (from, to) = (from.display(), to.display());
    run_shell_on_host(
        &hosts,
        3,
        &format!("rm -r {to}/store; cp -a {from}/cluster {from}/store* {to}"),
    );
    hosts.start_host(2, "host2");
    (hosts, join_command, id)
}

/// With `starts_offline`, the clone starts before its network is up.
fn check_original_keeps_its_identity(starts_offline: bool) {
    let (mut hosts, join_command, id) = cluster_with_a_clone();
    let join = ["join", "--drop-keys", join_command.trim_start_matches("berth join ")];
    if starts_offline {
        run_shell_on_host(&hosts, 3, "ip link set eth0 down");
    }
    hosts.start_host(3, "host2");
    run_shell_on_host(&hosts, 3, "ip link set eth0 up");
    until("both machines to log the copied disk", TIMEOUT, || {
        [2, 3]
            .iter()
            .all(|host_index| hosts.log(*host_index).contains("copied disk"))
            .then_some(())
    });
    // After a restart, the cloned host remembers that its disk was copied, even when it cannot reach the original host.
    hosts.process(3).kill();
    run_shell_on_host(&hosts, 3, "ip link set eth0 down");
    hosts.start_host(3, "host2");
    hosts
        .run_berth(3, &["hosts", "label", "host2", "a=b"])
        .assert_fails("copied disk");
    let leave_output = hosts.run_berth(3, &["leave"]);
    assert!(
        leave_output.code == 0 && leave_output.stderr.contains("were removed here"),
        "{leave_output:?}"
    );
    run_shell_on_host(&hosts, 3, "ip link set eth0 up");
    put_key(&hosts, 3, "own", "store");
    let containers = |host_index: u8| hosts.docker(host_index)[0].ok(&["ps", "-aq", "--no-trunc"]);
    assert_eq!((containers(2), containers(3)), (id, String::new()));
    until("the original at its address", TIMEOUT, || {
        let row = host_list(&hosts, 0).remove(2);
        let members = store_request(&hosts, 0, "GET", "/v2/members", "")?.to_string();
        let is_right = row["host"]["address"] == "192.0.2.3" && row["silent"].is_null() && row["has_vote"] == true;
        (is_right && members.contains("192.0.2.3:2380")).then_some(())
    });
    hosts.run_berth(3, &join).ok();
    put_key(&hosts, 2, "shared", "x");
    expect_key(&hosts, 3, "shared", "x");
    assert_eq!(host_list(&hosts, 3).len(), 4);
}

#[test]
fn clone_leaves_without_removing_the_original() {
    check_original_keeps_its_identity(false);
}

#[test]
fn clone_that_starts_offline_yields_to_the_original_later() {
    check_original_keeps_its_identity(true);
}
