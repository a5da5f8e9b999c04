//! `/livez`, `/readyz` and the parameters of `/health` respond as in etcd 3.5.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Cluster, Scratch, Store, V3JsonClient, free_port, request, until};
use serde_json::json;

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);
const HEALTHY: &str = r#"200 {"health":"true","reason":""}"#;
const OK: &str = "200 ok\n";

/// The status and body, or the transport error.
fn get(address: SocketAddr, target: &str) -> String {
    match request(address, "GET", target, &[], b"") {
        Ok(response) => format!("{} {}", response.status, response.text()),
        Err(error) => error.to_string(),
    }
}

fn wait_for(address: SocketAddr, target: &str, expected: &str) {
    until(expected, TIMEOUT, || (get(address, target) == expected).then_some(()));
}

#[test]
fn full_store_with_authentication_is_live_and_ready() {
    let scratch = Scratch::new();
    let metrics = format!("127.0.0.1:{}", free_port());
    let flags = ["--listen-metrics", &metrics, "--quota-backend-bytes", "10000"];
    let store = Store::start_in(&berth(), &scratch.join("data"), &flags);
    wait_for(store.address(), "/health", r#"200 {"health":"true"}"#);
    assert_eq!(get(store.address(), "/health?serializable=false"), HEALTHY);
    let client = V3JsonClient::new(store.address());
    client.ok("auth/user/add", &json!({"name": "root", "password": "pw"}));
    client.ok("auth/user/grant", &json!({"user": "root", "role": "root"}));
    assert!((0..20).any(|key| client.put(&key.to_string(), &"x".repeat(2_000)).is_err()));
    client.ok("auth/enable", &json!({}));
    for address in [store.address(), metrics.parse().unwrap()] {
        for (target, expected) in [
            ("/livez", OK),
            ("/readyz?exclude=unknown", OK),
            ("/livez?%zz&verbose", "200 [+]serializable_read ok\nok\n"),
            (
                "/readyz?verbose&exclude=non_learner&exclude=serializable%5Fread",
                "200 [+]data_corruption ok\n[+]linearizable_read ok\nok\n",
            ),
            (
                "/readyz/non_learner?verbose&exclude=non_learner",
                "200 [+]non_learner ok\nok\n",
            ),
            ("/livez/non_learner", "404 404 page not found\n"),
            ("/health", "503 {\"health\":\"false\"}\n"),
            (
                "/health?serializable=true",
                "503 {\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n",
            ),
            ("/health?exclude=CORRUPT&exclude=NOSPACE", HEALTHY),
        ] {
            assert_eq!(get(address, target), expected, "{target}");
        }
        assert_eq!(request(address, "POST", "/readyz", &[], b"").unwrap().status, 405);
    }
    let page = get(store.address(), "/metrics");
    let sample = "etcd_server_healthchecks_total{name=\"serializable_read\",status=\"success\",type=\"livez\"} 4\n";
    assert!(
        page.contains(sample) && !page.contains("grpc_server_handling_seconds"),
        "{page}"
    );
}

#[test]
fn learner_and_member_without_majority_are_live_but_not_ready() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 2, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let client = V3JsonClient::new(cluster.client(0));
    let new = cluster.prepare_member(&scratch);
    let url = format!("http://{}", cluster.members()[new].peer);
    let added = client.ok("cluster/member/add", &json!({"peerURLs": [url], "isLearner": true}));
    cluster.start_joining(new, &cluster.initial_cluster(0, new), &[]);
    let member = cluster.client(new);
    wait_for(
        member,
        "/readyz/non_learner",
        "503 [-]non_learner failed: not supported for learner\n\n",
    );
    wait_for(member, "/readyz?exclude=non_learner", OK);
    assert!(get(member, "/readyz").starts_with("503 [+]data_corruption ok\n"));
    assert_eq!(get(member, "/livez"), OK);
    assert!(get(member, "/metrics").contains("etcd_server_is_learner 1\n"));
    let id = json!({"ID": added["member"]["ID"]});
    until("the promotion", TIMEOUT, || {
        client.call("cluster/member/promote", &id).ok()
    });
    wait_for(member, "/readyz", OK);
    cluster.kill(0);
    cluster.kill(1);
    wait_for(
        member,
        "/readyz/linearizable_read",
        "503 [-]linearizable_read failed: etcdserver: no leader\n\n",
    );
    for (target, expected) in [
        ("/livez", OK),
        ("/readyz?exclude=linearizable_read", OK),
        ("/health?serializable=true", HEALTHY),
        (
            "/health?serializable=false",
            "503 {\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n",
        ),
    ] {
        assert_eq!(get(member, target), expected, "{target}");
    }
    let sample = "etcd_server_healthcheck{name=\"linearizable_read\",type=\"readyz\"} 0\n";
    assert!(get(member, "/metrics").contains(sample));
}
