//! Which endpoints host a uses, and whose connections it resets. Host N has the task at 10.0.0.N.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_wire::network::HostNetwork;
use serde_json::{Value, json};

use crate::keys;
use crate::network::desired;
use crate::tests::cluster::Cluster;
use crate::tests::host_id;

fn network(hosts: &str, liveness: Value) -> HostNetwork {
    let mut cluster = Cluster::with_network(&[]);
    let task = |host: u8| {
        let address = Ipv4Addr::new(10, 0, 0, host - b'a' + 1);
        json!({"host": char::from(host), "mesh_address": address, "is_endpoint": true})
    };
    let ports = json!([{"protocol": "tcp", "published": 8080, "target": 80}]);
    let tasks: Vec<Value> = hosts.bytes().map(task).collect();
    cluster.put_json(
        &keys::document_key("balancers", "1"),
        &json!({"ports": ports, "tasks": tasks}),
    );
    let mut network = desired(&cluster.state, &host_id("a"), &[].into(), &[].into(), 1390).unwrap();
    network.liveness = serde_json::from_value(liveness).unwrap();
    network
}

fn lost_tasks(old: &HostNetwork, new: &HostNetwork) -> BTreeSet<Ipv4Addr> {
    let [before, after] = [old, new].map(|network| network.live(&network.mesh.values().next().unwrap().endpoints));
    let all = (1..=4).map(|host| Ipv4Addr::new(10, 0, 0, host));
    all.filter(|task| new.has_lost_task(old, *task, before.contains(task), after.contains(task)))
        .collect()
}

fn hosts_of(addresses: &BTreeSet<Ipv4Addr>) -> String {
    addresses
        .iter()
        .map(|address| char::from(b'a' + address.octets()[3] - 1))
        .collect()
}

#[test]
fn only_what_is_known_takes_the_last_endpoint_or_resets_a_connection() {
    for (before, after, liveness, live, reset) in [
        ("ab", "ab", json!({"down": [2]}), "a", ""),
        ("ab", "ab", json!({"down": [2], "silent": [2]}), "a", "b"),
        ("ab", "ab", json!({"lost": [2]}), "ab", ""),
        ("ab", "ab", json!({"down": [2], "withdrawn": ["10.0.0.1"]}), "b", ""),
        ("a", "a", json!({"withdrawn": ["10.0.0.1"]}), "", ""),
        ("b", "b", json!({"down": [2], "silent": [2]}), "b", ""),
        ("b", "b", json!({"down": [2], "lost": [2]}), "b", ""),
        ("b", "b", json!({"down": [2], "silent": [2], "lost": [2]}), "", "b"),
        ("b", "c", json!({"down": [2]}), "c", ""),
        ("b", "c", json!({"lost": [2]}), "c", "b"),
    ] {
        let (old, new) = (network(before, json!({})), network(after, liveness));
        let endpoints = &new.mesh.values().next().unwrap().endpoints;
        let found = [hosts_of(&new.live(endpoints)), hosts_of(&lost_tasks(&old, &new))];
        assert_eq!(found, [live, reset], "{before} to {after} with {:?}", new.liveness);
        assert!(!new.live_or_all(endpoints).is_empty());
        assert!(lost_tasks(&new, &new).is_empty());
    }
}
