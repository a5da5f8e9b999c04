//! A cluster never has both services and a host that is too old for them.

use berth_harness::{Hosts, Swarm, is_full_run, need_root, report_skip};

use super::*;
use crate::join::cluster_key_request;
use crate::rolling_upgrade::{RELEASE_COMMIT, build_commit};
use crate::{berth, fetch_json_list, start_cluster};

fn host_config(hosts: &Hosts, index: u8) -> Value {
    serde_json::from_slice(&std::fs::read(hosts.path(index, "data/cluster/host.json")).unwrap()).unwrap()
}

/// Waits until the first host sees `count` hosts that support services.
#[track_caller]
fn expect_supporting_hosts(hosts: &Hosts, count: usize) {
    let has_support = |row: &&Value| !row["host"]["facts"]["services"].is_null();
    expect_eq(
        || {
            fetch_json_list(hosts, 0, "/berth/hosts")
                .iter()
                .filter(has_support)
                .count()
        },
        count,
    );
}

#[test]
fn first_service_needs_support_on_every_host_and_then_prevents_a_downgrade() {
    let mut cluster = Fixture::new(Swarm::berth(start_cluster(2)));
    // Give a stopped host the record that an older version writes.
    assert!(cluster.swarm.hosts().process(1).stop().success());
    let hosts = cluster.hosts();
    let key = format!("hosts/{}", host_config(hosts, 1)["id"].as_str().unwrap());
    let stored = cluster_key_request(hosts, "GET", &key, "").json();
    let mut record: Value = serde_json::from_str(stored["node"]["value"].as_str().unwrap()).unwrap();
    record["facts"].as_object_mut().unwrap().remove("services").unwrap();
    cluster_key_request(
        hosts,
        "PUT",
        &key,
        &format!("value={}", percent_encode(&record.to_string())),
    );
    expect_supporting_hosts(hosts, 1);

    cluster.create("web", IDLE).assert_fails("host1");
    for kind in ["secret", "config"] {
        cluster.create_data(kind, "first", "data").assert_fails("host1");
    }
    cluster.swarm.hosts().start_host(1, "host1");
    expect_supporting_hosts(cluster.hosts(), 2);
    let formats = || [0, 1].map(|index| host_config(cluster.hosts(), index)["format"].as_u64().unwrap());
    assert_eq!(formats(), [1, 1]);
    cluster.run_service("web", 1, IDLE);
    expect_eq(formats, [2_u64, 2]);
}

#[test]
fn released_version_cannot_join_a_cluster_with_services() {
    if !is_full_run() {
        return report_skip("a host of the released version, without BERTH_TEST_FULL=1");
    }
    need_root();
    let upgrade = |hosts: &mut Hosts, index: u8| {
        assert!(hosts.process(index).stop().success());
        hosts.start_host(index, &format!("host{index}"));
    };
    let mut hosts = Hosts::start(&build_commit(RELEASE_COMMIT), 2);
    hosts.set_binary(&berth());
    upgrade(&mut hosts, 0);
    let token = hosts.run_berth(0, &["up"]);
    let mut cluster = Fixture::new(Swarm::berth(hosts));
    cluster.run_service("agent", 1, &format!("--mode global {IDLE}"));

    cluster
        .hosts()
        .run_berth(1, &["join", token.ok()])
        .assert_fails("services");
    upgrade(cluster.swarm.hosts(), 1);
    cluster.hosts().run_berth(1, &["join", token.ok()]).ok();
    cluster.expect_running("agent", 2);
}
