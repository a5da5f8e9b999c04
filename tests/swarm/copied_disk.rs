//! A machine that was made from the disk of a member.

use berth_harness::{Hosts, need_root, until};

use crate::{PATIENCE, berth, expect_key, expect_voters, keys, listed, put, shell};

/// Three hosts, and a stopped fourth machine with the disk of host2; the line that joins, and the id of a container of host2.
fn cluster_with_a_copy() -> (Hosts, String, String) {
    need_root();
    let mut hosts = Hosts::start(&berth(), 4);
    let line = hosts.berth(0, &["up"]).ok().to_owned();
    let join = ["join", "--drop-keys", line.trim_start_matches("berth join ")];
    for at in 1..3 {
        hosts.berth(at, &join).ok();
    }
    expect_voters(&hosts, 3);
    let create = [
        "create",
        "--name",
        "web",
        "-e",
        "constraint:node==host2",
        "app",
        "true",
    ];
    let id = crate::door(&hosts, 0).ok(&create);
    // The engine's directory names the bridge of its host, so the copy gets the same container in another way.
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
    shell(
        &hosts,
        3,
        &format!("rm -r {to}/store; cp -a {from}/cluster {from}/store* {to}"),
    );
    hosts.begin(2, "host2");
    (hosts, line, id)
}

/// `is_cut_off`: the copy starts before its network works.
fn the_original_stays_the_host(is_cut_off: bool) {
    let (mut hosts, line, id) = cluster_with_a_copy();
    let join = ["join", "--drop-keys", line.trim_start_matches("berth join ")];
    if is_cut_off {
        shell(&hosts, 3, "ip link set eth0 down");
    }
    hosts.begin(3, "host2");
    shell(&hosts, 3, "ip link set eth0 up");
    until("both machines to log it", PATIENCE, || {
        [2, 3]
            .iter()
            .all(|at| hosts.log(*at).contains("copied disk"))
            .then_some(())
    });
    // It remembers that, also when it cannot reach the original.
    hosts.process(3).kill();
    shell(&hosts, 3, "ip link set eth0 down");
    hosts.begin(3, "host2");
    hosts
        .berth(3, &["hosts", "label", "host2", "a=b"])
        .refused("copied disk");
    let left = hosts.berth(3, &["leave"]);
    assert!(
        left.code == 0 && left.stderr.contains("were removed here"),
        "{left:?}"
    );
    shell(&hosts, 3, "ip link set eth0 up");
    put(&hosts, 3, "own", "store");
    let containers = |at: u8| hosts.docker(at)[0].ok(&["ps", "-aq", "--no-trunc"]);
    assert_eq!((containers(2), containers(3)), (id, String::new()));
    until("the original at its address", PATIENCE, || {
        let row = listed(&hosts, 0).remove(2);
        let members = keys(&hosts, 0, "GET", "/v2/members", "")?.to_string();
        let is_right =
            row["host"]["address"] == "192.0.2.3" && row["silent"].is_null() && row["has_vote"] == true;
        (is_right && members.contains("192.0.2.3:2380")).then_some(())
    });
    hosts.berth(3, &join).ok();
    put(&hosts, 2, "shared", "x");
    expect_key(&hosts, 3, "shared", "x");
    assert_eq!(listed(&hosts, 3).len(), 4);
}

#[test]
fn a_copy_leaves_without_removing_the_original() {
    the_original_stays_the_host(false);
}

#[test]
fn a_copy_that_starts_without_a_network_gives_way_later() {
    the_original_stays_the_host(true);
}
