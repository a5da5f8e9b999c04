//! What v3 has to do with several members: tokens, learners, a member that is cut off, a gateway.

use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{Cluster, Process, Scratch, V3, base64, free_port, run, until};
use serde_json::{Value, json};

use crate::{QUICK, berth};

const LONGEST: Duration = Duration::from_secs(30);

#[test]
fn a_token_is_good_on_every_member_and_one_that_is_cut_off_says_so_at_once() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &QUICK);
    cluster.wait_all();
    let first = V3::new(cluster.client(0));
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
    cluster.wait_all();
    let last = V3 {
        token,
        ..V3::new(cluster.client(2))
    };
    last.put("k", "1").unwrap();
    cluster.kill(0);
    cluster.kill(1);
    let hasty = V3 {
        patience: Duration::from_millis(200),
        ..last.clone()
    };
    until("a refusal at once", LONGEST, || {
        hasty
            .put("k", "2")
            .err()
            .filter(|error| error == "etcdserver: no leader")
    });
    let begun = Instant::now();
    assert_eq!(last.get("k").unwrap_err(), "etcdserver: no leader");
    assert!(begun.elapsed() < Duration::from_secs(3));
    let stale = last.ok("kv/range", &json!({"key": base64("k"), "serializable": true}));
    assert_eq!(stale["count"], "1");
}

#[test]
fn a_learner_stays_one_until_it_is_promoted() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 2, &QUICK);
    cluster.wait_all();
    let client = V3::new(cluster.client(0));
    client.put("k", "1").unwrap();
    let new = cluster.prepare(&scratch);
    let url = format!("http://{}", cluster.members()[new].peer);
    let added = client.ok(
        "cluster/member/add",
        &json!({"peerURLs": [url], "isLearner": true}),
    );
    let id = json!({"ID": added["member"]["ID"]});
    let refusal = client.call("cluster/member/promote", &id).unwrap_err();
    assert!(refusal.contains("in sync with leader"), "{refusal}");
    cluster.start_joining(new, &cluster.initial_cluster(0, new), &[]);
    let learner = V3::new(cluster.client(new));
    until("the key on the learner", LONGEST, || {
        learner.get("k").ok().flatten()
    });
    crate::nemesis::pass(500);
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
        learners(until("the promotion", LONGEST, || client
            .call("cluster/member/promote", &id)
            .ok())),
        0
    );
    let refusal = client.call("cluster/member/promote", &id).unwrap_err();
    assert_eq!(refusal, "etcdserver: can only promote a learner member");
}

#[test]
fn a_gateway_passes_grpc_on_to_a_member_that_lives() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &QUICK);
    cluster.wait_all();
    let urls: Vec<String> = cluster
        .clients()
        .iter()
        .map(|address| format!("http://{address}"))
        .collect();
    let (urls, listen) = (urls.join(","), format!("127.0.0.1:{}", free_port()));
    let mut command = berth().command(&["proxy", "--listen-client", &listen, "--endpoints", &urls]);
    let _gateway = Process::start(&mut command, &scratch.join("gateway.log"));
    for at in 0..2 {
        until("a put through the gateway", LONGEST, || {
            let mut etcdctl = Command::new("/usr/bin/etcdctl");
            etcdctl
                .env("ETCDCTL_API", "3")
                .args(["--endpoints", &listen, "put", "k", &at.to_string()]);
            (run(&mut etcdctl, LONGEST).stdout.trim() == "OK").then_some(())
        });
        assert_eq!(
            V3::new(listen.parse().unwrap()).get("k"),
            Ok(Some(at.to_string()))
        );
        cluster.kill(at);
    }
}
