//! Placement and fail-over with closed UDP ports.

use serde_json::json;

use berth_wire::reasons::Pin;

use crate::tests::cluster::{Cluster, GIB, parse_rule, request_with};
use crate::tests::host_id;
use crate::{LocalResource, Request, ResourceLocation};

fn member(name: &str, overlays: &[&str], constraints: &[&str]) -> Request {
    request_with(name, |request| {
        request.requirements.overlays = overlays.iter().map(|id| (*id).to_owned()).collect();
        request.constraints = constraints.iter().map(|rule| parse_rule(rule)).collect();
    })
}

#[test]
fn compose_containers_stay_with_the_host_paths_of_their_project() {
    let mut cluster = Cluster::with_network(&["abcd"]);
    for (name, project, service, path, rule, outcome) in [
        ("db", "shop", "db", "/srv/db", Some("node!=a"), "b"),
        ("files", "shop", "files", "/srv/files", Some("node!=a"), "b"),
        ("backup", "shop", "backup", "/srv", Some("node!=a"), "b"),
        ("logs", "shop", "logs", "/srv/db/", Some("node==c"), "c"),
        ("new_logs", "shop", "logs", "/srv/db", Some("node!=a"), "c"),
        ("new_db", "shop", "db", "/srv/db", Some("node!=d"), "b"),
        ("shell", "shop", "shell", "/srv/x", None, "add constraint:node==b"),
        ("other_path", "shop", "web", "/srv2", Some("node!=d"), "a"),
        ("other_project", "blog", "db", "/srv/db", None, "a"),
        ("posts", "blog", "posts", "/srv/posts", Some("node==b"), "b"),
        (
            "parent",
            "blog",
            "backup",
            "/srv",
            None,
            "/srv/db on a and /srv/posts on b (no host",
        ),
        ("widened", "blog", "db", "/srv", None, "/srv/posts on b"),
        ("chosen", "blog", "backup", "/srv", Some("node==a"), "a"),
        ("child", "blog", "dump", "/srv/posts", Some("node!=d"), "b"),
        ("issuer", "tls", "issuer", "/etc/ssl/certs/x", Some("node==c"), "c"),
        ("server", "tls", "server", "/etc/ssl/certs/x", Some("node!=a"), "c"),
        ("agent", "shop", "agent", "/run/docker.sock", Some("node==d"), "d"),
        ("proxy", "shop", "proxy", "/run/docker.sock", None, "a"),
        ("exporter", "shop", "exporter", "/", None, "a"),
    ] {
        let mut request = member(name, &[name], rule.as_slice());
        request.create = json!({ "Labels": {
            "com.docker.compose.project": project, "com.docker.compose.service": service } });
        request.host_paths.insert(path.to_owned());
        request.pins.push(ResourceLocation {
            tie: LocalResource::Host,
            subject: Pin::Path { path: path.to_owned() },
            hosts: vec![host_id("a")],
            is_soft: rule.is_some(),
        });
        let result = cluster.run_container(&request);
        assert!(
            result == outcome || outcome.len() > 1 && result.contains(outcome),
            "{name}: {result}"
        );
    }
}

#[test]
fn members_spread_only_over_working_paths() {
    for (groups, hosts) in [
        ("abcd", ["a", "b", "c"]),
        ("ac", ["a", "c", "a"]),
        ("", ["a", "a", "a"]),
    ] {
        let mut cluster = Cluster::with_network(&[groups]);
        assert_eq!(
            ["x", "y", "z"].map(|name| cluster.run_container(&member(name, &["red"], &[]))),
            hosts
        );
    }
}

#[test]
fn project_with_two_overlays_stays_together_and_fails_over_with_all_ports_closed() {
    let mut cluster = Cluster::with_network(&[]);
    for (name, overlays) in [("db", &["red"][..]), ("proxy", &["blue"]), ("app", &["red", "blue"])] {
        let mut request = member(name, overlays, &[]);
        request.create = json!({"Labels": {"com.docker.compose.project": "shop"}});
        assert_eq!(cluster.run_container(&request), "a");
    }
    assert!(!cluster.explain_placement("db").fail_over.contains("none does"));
    cluster.lose_hosts(&["a"]);
    let hosts = ["db", "proxy", "app"].map(|name| cluster.explain_placement(name).host);
    assert!(hosts.iter().all(|host| *host == hosts[0] && host != "a"), "{hosts:?}");
}

#[test]
fn failover_chooses_the_host_where_all_members_fit() {
    let mut cluster = Cluster::with_network(&[]);
    for (name, overlays, rule) in [
        ("web", &["red"][..], "node!=x"),
        ("db", &["red"], "node!=c"),
        ("other", &[], "node==b"),
    ] {
        let mut request = member(name, overlays, &[rule, "node!=~d"]);
        request.requirements.reserved.memory = 2 * GIB;
        cluster.run_container(&request);
    }
    cluster.lose_hosts(&["a"]);
    assert_eq!(
        ["web", "db"].map(|name| cluster.explain_placement(name).host),
        ["d", "d"]
    );
}

#[test]
fn member_that_was_cut_off_already_does_not_block_a_failover() {
    let mut cluster = Cluster::with_network(&["abcd"]);
    cluster.run_container(&member("far", &["red"], &["node==c"]));
    for name in ["web", "db"] {
        assert_eq!(
            cluster.run_container(&member(name, &["red"], &["node!=c", "node==~a"])),
            "a"
        );
    }
    cluster.link(&[]);
    cluster.lose_hosts(&["a"]);
    let [web, db] = ["web", "db"].map(|name| cluster.explain_placement(name).host);
    assert!(web == db && web != "a", "{web} {db}");
}

#[test]
fn failover_joins_one_group_of_a_split_overlay() {
    let mut cluster = Cluster::with_network(&["abcd"]);
    for (name, rule) in [("web", "node!=b"), ("x", "node==b"), ("y", "node==c")] {
        cluster.run_container(&member(name, &["red"], &[rule]));
    }
    cluster.link(&["ab", "ac"]);
    cluster.lose_hosts(&["a"]);
    assert_eq!(cluster.explain_placement("web").host, "c");
}

#[test]
fn failover_that_would_split_an_overlay_names_the_port_and_waits_for_it() {
    let mut cluster = Cluster::with_network(&["ac"]);
    cluster.run_container(&member("db", &["red"], &["node==c"]));
    assert_eq!(cluster.run_container(&member("web", &["red"], &["node!=c"])), "a");
    cluster.lose_hosts(&["a"]);
    let waits = cluster.explain_placement("web").waits;
    assert!(waits.ends_with("network red at 2377/udp: not b, d"), "{waits}");
    cluster.link(&["acd"]);
    cluster.wait(0);
    assert_eq!(cluster.explain_placement("web").host, "d");
}

#[test]
fn fixed_port_prefers_the_host_that_received_the_request() {
    let mut cluster = Cluster::with_network(&["abcd"]);
    cluster.run_container(&member("db", &["red"], &["node==c"]));
    let mut web = member("web", &["red"], &[]);
    (web.asked, web.requirements.reserved.ports) = (Some(host_id("c")), ["80/tcp".to_owned()].into());
    assert_eq!(cluster.run_container(&web), "c");
}
