//! A stack with a secret, a schedule and a moved volume is the same to this version as to the released one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use berth_harness::{Hosts, Swarm, is_full_run, need_root, report_skip, request_within};
use serde_json::Value;

use super::*;
use crate::join::cluster_key_request;
use crate::network::{expect_healthy, expect_published_paths};
use crate::rolling_upgrade::{STACKS_COMMIT, build_commit};
use crate::volumes::{drain, expect_old_copy};
use crate::{berth, expect_voters};

/// What the released version stored. `RECORD=1` makes the upgrade test write it again.
const FIXTURE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/runtime/cluster/scheduler/src/tests/c8dbb102.json"
);

/// The store index and value of each of the cluster's keys.
pub(crate) type Documents = BTreeMap<String, (u64, String)>;

fn write_project(cluster: &Fixture) -> Project {
    let project = Project::new(cluster.hosts(), "shop", include_str!("upgrade.yaml"));
    project.write("password", "sesame");
    project
}

pub(crate) fn read_documents(hosts: &Hosts) -> Documents {
    let mut nodes = vec![cluster_key_request(hosts, "GET", "?recursive=true", "").json()["node"].take()];
    let mut documents = Documents::new();
    while let Some(node) = nodes.pop() {
        nodes.extend(node["nodes"].as_array().cloned().unwrap_or_default());
        if let (Some(key), Some(value)) = (node["key"].as_str(), node["value"].as_str()) {
            let without_path = |value: String, index| value.replace(hosts.path(index, "").to_str().unwrap(), "/srv/");
            let value = (0..3).fold(value.to_owned(), without_path);
            documents.insert(key.to_owned(), (node["modifiedIndex"].as_u64().unwrap(), value));
        }
    }
    documents.retain(|key, _| !key.contains("/tokens/"));
    documents
}

/// Waits until no status or balancer is stored whole, and returns the documents.
pub(crate) fn expect_split_layout(hosts: &Hosts) -> Documents {
    let is_split = |all: &Documents, kind: &str| {
        let has = |directory: String| all.keys().any(|key| key.starts_with(&directory));
        has(format!("/_berth/cluster/parts/{kind}/")) && !has(format!("/_berth/cluster/{kind}/"))
    };
    crate::network::expect_that(
        || read_documents(hosts),
        |all| is_split(all, "status") && is_split(all, "balancers"),
    )
}

/// Requests the stack's page at every host while `work` runs, and checks each response.
fn under_traffic(cluster: &mut Fixture, work: impl FnOnce(&mut Fixture)) {
    let open = || std::fs::File::open("/proc/thread-self/ns/net").unwrap();
    let namespace = cluster.swarm.lan().run_in_bridge_netns(open);
    let addresses = [0, 1, 2].map(|index| SocketAddr::from((cluster.swarm.address(index), 8080)));
    let (running, ended) = channel::<()>();
    let client = std::thread::spawn(move || {
        nix::sched::setns(&namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        while ended.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
            for address in addresses {
                let response = request_within(address, "GET", "/", &[], b"", Duration::from_secs(5));
                let page = response.map_or_else(|error| format!("{address}: {error}"), |response| response.text());
                *counts.entry(page).or_default() += 1;
            }
        }
        counts
    });
    work(cluster);
    drop(running);
    let counts = client.join().unwrap();
    assert!(counts.keys().eq(["hello"]), "{counts:?}");
}

/// Each service's spec, settings and task spec, without the IDs that differ between clusters.
fn specs(documents: &Documents) -> BTreeMap<String, String> {
    let parse = |key: &str| serde_json::from_str::<Value>(&documents[key].1).unwrap();
    let services = documents
        .keys()
        .filter(|key| key.starts_with("/_berth/cluster/services/"));
    let describe = |service: Value| {
        let id = service["current"]["revision"].as_str().unwrap();
        let revision = parse(&format!("/_berth/cluster/service-revisions/{id}"));
        let text = json!([service["current"], revision["spec"]]).to_string();
        let is_id = |part: &str| part.len() >= 16 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        let parts: Vec<&str> = text.split('"').filter(|part| !is_id(part)).collect();
        (service["name"].to_string(), parts.join("'"))
    };
    services.map(|key| describe(parse(key))).collect()
}

#[test]
fn stack_is_stored_as_the_released_version_stored_it() {
    let cluster = Fixture::start_berth();
    assert_up(&write_project(&cluster), 0, &[]);
    let released = specs(&serde_json::from_slice(&std::fs::read(FIXTURE).unwrap()).unwrap());
    assert_eq!(released.len(), 4);
    assert_eq!(specs(&read_documents(cluster.hosts())), released);
}

#[test]
fn upgrade_from_the_released_version_replaces_no_task_and_loses_no_request() {
    if !is_full_run() {
        return report_skip("a stack of the released version, without BERTH_TEST_FULL=1");
    }
    need_root();
    let hosts = Hosts::start(&build_commit(STACKS_COMMIT), 3);
    // Right after a join, the released version can overlook that another host has a later image of the same name.
    for index in [1, 2] {
        hosts.docker(index)[0].ok(&["rmi", "app"]);
    }
    hosts.join_all();
    expect_voters(&hosts, 3);
    expect_published_paths(&hosts, 3);
    let mut cluster = Fixture::new(Swarm::berth(hosts));
    let old_client = write_project(&cluster);
    assert_up(&old_client, 0, &[]);

    let first = cluster.expect_running("shop_db", 1).remove(0);
    std::fs::write(first.path("/data/rows"), "kept").unwrap();
    let source = first.host.unwrap();
    assert_prints(&drain(cluster.hosts(), source), 0, &["volume shop_data moved to host"]);
    let (db, web) = (
        cluster.expect_running("shop_db", 1),
        cluster.expect_running("shop_web", 3),
    );
    expect_old_copy(cluster.hosts(), "shop_data", source, db[0].host.unwrap());
    let assert_unchanged = |cluster: &Fixture, client: &Project| {
        let output = client.compose("up -d");
        for name in ["db", "web", "migration", "report"] {
            assert_prints(&output, 0, &[&format!("Service shop_{name} Unchanged")]);
        }
        cluster.expect_kept("shop_db", &db);
        cluster.expect_kept("shop_web", &web);
        cluster.expect_page(8080, "hello");
    };
    assert_unchanged(&cluster, &old_client);
    if std::env::var_os("RECORD").is_some() {
        let text = serde_json::to_string_pretty(&read_documents(cluster.hosts())).unwrap();
        std::fs::write(FIXTURE, text + "\n").unwrap();
    }

    cluster.swarm.hosts().set_binary(&berth());
    let new_client = write_project(&cluster);
    under_traffic(&mut cluster, |cluster| {
        // The clients use the first host, so both of them meet both versions.
        for index in [1, 0, 2] {
            let hosts = cluster.swarm.hosts();
            assert!(!read_documents(hosts).keys().any(|key| key.contains("/parts/")));
            assert!(hosts.process(index).stop().success());
            hosts.start_host(index, &format!("host{index}"));
            expect_healthy(hosts);
            assert_unchanged(cluster, &old_client);
            assert_unchanged(cluster, &new_client);
        }
        expect_split_layout(cluster.hosts());
        assert_unchanged(cluster, &new_client);
    });
    // An upgrade opens no port and exposes no key.
    for index in 0..3 {
        crate::people::expect_ports(cluster.hosts(), index, false);
        assert_eq!(cluster.hosts().run_berth(index, &["access", "containers"]).ok(), "off");
    }
    assert_eq!(db[0].read("/data/rows"), "kept");
    assert_eq!(db[0].read("/run/secrets/password"), "sesame");
}
