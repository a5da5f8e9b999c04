//! Tests a machine that was cloned from a member's disk.

use berth_harness::{Hosts, need_root, until};

use crate::{TIMEOUT, berth, expect_key, expect_voters, host_list, put_key, run_shell_on_host, store_request};

/// Starts three hosts, plus a stopped fourth with a clone of host2's disk. Also returns the join command and
/// the ID of a container on host2.
fn cluster_with_a_clone() -> (Hosts, String, String) {
    need_root();
    let mut hosts = Hosts::start(&berth(), 4);
    let join_command = hosts.join_command(0).ok().to_owned();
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

#[test]
fn only_host_of_a_cluster_moves_to_a_new_machine_with_its_services() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    let keep_copy = |hosts: &Hosts, host_index| hosts.run_berth(host_index, &["cluster", "keep-copy"]);
    let rows = |hosts: &Hosts, host_index| {
        let docker = &hosts.docker(host_index)[0];
        until("the database", TIMEOUT, || {
            let task = docker.ok(&["ps", "-q"]);
            let rows = docker.run(&["exec", &task, "cat", "/data/rows"]);
            (rows.code == 0).then_some(rows.stdout)
        })
    };

    hosts.run_berth(0, &["cluster", "init"]).ok();
    let service =
        "service create -d --name db --no-resolve-image --restart-delay 1s --mount src=data,dst=/data app sh -c";
    let script = "test -e /data/rows || echo $HOSTNAME > /data/rows; exec sleep 9999";
    crate::cluster_docker_cli(&hosts, 0).ok(&Vec::from_iter(service.split(' ').chain([script])));
    let first = rows(&hosts, 0);
    keep_copy(&hosts, 0).assert_fails("nothing to keep");

    for host_index in 0..2 {
        assert!(hosts.process(host_index).stop().success());
    }
    let (from, to) = (hosts.path(0, "data"), hosts.path(1, "data"));
    let (from, to) = (from.display(), to.display());
    // The engine's other files name the bridge of one simulated host.
    let parts = "cluster store* engine/images engine/volumes";
    let copy = format!("cd {to}; rm -rf {parts}; cd {from}; cp -a --parents {parts} {to}");
    run_shell_on_host(&hosts, 1, &copy);
    hosts.start_host(0, "host0");
    hosts.start_host(1, "host0");
    hosts
        .run_berth(1, &["hosts", "label", "host0", "a=b"])
        .assert_fails("berth cluster keep-copy");
    assert!(hosts.run_berth(1, &["hosts"]).stderr.contains("keep-copy"));
    keep_copy(&hosts, 1).assert_fails("the original still runs at 192.0.2.1");

    hosts.power_off(0);
    keep_copy(&hosts, 1).ok();
    assert_eq!(rows(&hosts, 1), first);
    put_key(&hosts, 1, "moved", "yes");
    until("the host's new address", TIMEOUT, || {
        (host_list(&hosts, 1)[0]["host"]["address"] == "192.0.2.2").then_some(())
    });
}

#[test]
fn kept_copy_of_a_member_catches_up_with_the_others() {
    let (mut hosts, ..) = cluster_with_a_clone();
    until("the original to return", TIMEOUT, || {
        host_list(&hosts, 0)[2]["silent"].is_null().then_some(())
    });
    hosts.start_host(3, "host2");
    put_key(&hosts, 2, "after", "the-copy");
    expect_key(&hosts, 2, "after", "the-copy");

    hosts.power_off(2);
    hosts.run_berth(3, &["cluster", "keep-copy"]).ok();
    expect_key(&hosts, 3, "after", "the-copy");
    until("the copy in its original's place", 2 * TIMEOUT, || {
        let row = host_list(&hosts, 0).remove(2);
        (row["host"]["address"] == "192.0.2.4" && row["silent"].is_null()).then_some(())
    });
}
