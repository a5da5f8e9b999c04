//! Multi-member v3 tests: auth tokens, learners, quorum loss and gRPC forwarding by the proxy.

use std::process::Command;
use std::time::Duration;

use berth_harness::{Cluster, Process, Scratch, V3JsonClient, base64, free_port, run, until};
use serde_json::{Value, json};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn token_is_valid_on_all_members_and_leaderless_member_fails_fast() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let first = V3JsonClient::new(cluster.client(0));
    let root = json!({"name": "root", "password": "pw"});
    first.ok("auth/user/add", &root);
    first.ok("auth/user/grant", &json!({"user": "root", "role": "root"}));
    first.ok("auth/enable", &json!({}));
    let token = first.ok("auth/authenticate", &root)["token"]
        .as_str()
        .unwrap()
        .to_owned();
    cluster.stop(2);
    cluster.restart(2);
    cluster.wait_all_healthy();
    let last = V3JsonClient {
        token,
        ..V3JsonClient::new(cluster.client(2))
    };
    last.put("k", "1").unwrap();
    cluster.kill(0);
    cluster.kill(1);
    let short_timeout_client = V3JsonClient {
        timeout: Duration::from_millis(200),
        ..last.clone()
    };
    until("an immediate no-leader error", TIMEOUT, || {
        short_timeout_client
            .put("k", "2")
            .err()
            .filter(|error| error == "etcdserver: no leader")
    });
    until("the same error for a read", TIMEOUT, || {
        let error = short_timeout_client.get("k").unwrap_err();
        (error == "etcdserver: no leader").then_some(())
    });
    let stale = last.ok("kv/range", &json!({"key": base64("k"), "serializable": true}));
    assert_eq!(stale["count"], "1");
}

#[test]
fn learner_stays_learner_until_promoted() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 2, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let client = V3JsonClient::new(cluster.client(0));
    client.put("k", "1").unwrap();
    let new = cluster.prepare_member(&scratch);
    let url = format!("http://{}", cluster.members()[new].peer);
    let added = client.ok("cluster/member/add", &json!({"peerURLs": [url], "isLearner": true}));
    let id = json!({"ID": added["member"]["ID"]});
    let error = client.call("cluster/member/promote", &id).unwrap_err();
    assert!(error.contains("in sync with leader"), "{error}");
    cluster.start_joining(new, &cluster.initial_cluster(0, new), &[]);
    let learner = V3JsonClient::new(cluster.client(new));
    until("the key on the learner", TIMEOUT, || learner.get("k").ok().flatten());
    crate::nemesis::sleep_ms(500);
    let learners = |list: Value| {
        list["members"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|one| one["isLearner"] == true)
            .count()
    };
    assert_eq!(learners(client.ok("cluster/member/list", &json!({}))), 1);
    assert_eq!(
        learners(until("the promotion", TIMEOUT, || client
            .call("cluster/member/promote", &id)
            .ok())),
        0
    );
    let error = client.call("cluster/member/promote", &id).unwrap_err();
    assert_eq!(error, "etcdserver: can only promote a learner member");
}

#[test]
fn gateway_forwards_grpc_to_a_live_member() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let urls: Vec<String> = cluster
        .clients()
        .iter()
        .map(|address| format!("http://{address}"))
        .collect();
    let (urls, listen) = (urls.join(","), format!("127.0.0.1:{}", free_port()));
    let mut command = berth().command(&["proxy", "--listen-client", &listen, "--endpoints", &urls]);
    let _gateway = Process::start(&mut command, &scratch.join("gateway.log"));
    for at in 0..2 {
        until("a put through the gateway", TIMEOUT, || {
            let mut etcdctl = Command::new("/usr/bin/etcdctl");
            etcdctl
                .env("ETCDCTL_API", "3")
                .args(["--endpoints", &listen, "put", "k", &at.to_string()]);
            (run(&mut etcdctl, TIMEOUT).stdout.trim() == "OK").then_some(())
        });
        assert_eq!(
            V3JsonClient::new(listen.parse().unwrap()).get("k"),
            Ok(Some(at.to_string()))
        );
        cluster.kill(at);
    }
}
