//! The store returns to the number of members that the hosts need.

use berth_harness::{Hosts, need_root, until};
use serde_json::json;

use crate::join::cluster_key_request;
use crate::{TIMEOUT, berth, host_list, put_key};

/// Waits until each real host is a voter (`V`), a learner (`L`) or a gateway (`-`).
fn expect_roles(hosts: &Hosts, expected: &str) {
    until(&format!("the roles {expected}"), 2 * TIMEOUT, || {
        let rows = host_list(hosts, 0);
        let roles =
            rows.iter().take(4).map(
                |row| match (row["host"]["is_member"] == true, row["has_vote"].as_bool()) {
                    (true, Some(true)) => 'V',
                    (true, Some(false)) => 'L',
                    (false, None) => '-',
                    _ => '?',
                },
            );
        roles.eq(expected.chars()).then_some(())
    });
}

/// Adds or removes the records of three absent hosts. With them, the cluster wants five members.
fn change_absent_hosts(hosts: &Hosts, method: &str) {
    for name in ["x", "y", "z"] {
        let host = json!({"format": 1, "id": name, "name": name, "address": "127.0.0.1", "port": 1});
        cluster_key_request(hosts, method, &format!("hosts/{name}"), &format!("value={host}"));
    }
}

#[test]
fn surplus_learner_becomes_a_gateway_or_replaces_a_lost_voter() {
    need_root();
    let flags: &[&str] = &["--replace-member-after", "1"];
    let mut hosts = Hosts::start_with(&berth(), &[flags; 4]);
    hosts.join_all();
    expect_roles(&hosts, "VVV-");
    change_absent_hosts(&hosts, "PUT");
    expect_roles(&hosts, "VVVL");
    change_absent_hosts(&hosts, "DELETE");
    expect_roles(&hosts, "VVV-");
    put_key(&hosts, 3, "role", "gateway");

    change_absent_hosts(&hosts, "PUT");
    expect_roles(&hosts, "VVVL");
    hosts.process(1).kill();
    put_key(&hosts, 0, "voters", "two");
    change_absent_hosts(&hosts, "DELETE");
    expect_roles(&hosts, "V-VV");
    hosts.process(2).kill();
    put_key(&hosts, 3, "role", "voter");
}
