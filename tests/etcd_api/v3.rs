//! v3 API behaviour that goes beyond etcd's, or that the differential tests cannot check.

use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{
    Berth, Scratch, Store, V3JsonClient, V3Stream, base64, decode_int64, decode_text, request, run, until,
};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);
const PERMISSION_DENIED_ERROR: &str = "etcdserver: permission denied";

fn start_store_and_client(scratch: &Scratch, flags: &[&str]) -> (Store, V3JsonClient) {
    let store = Store::start_in(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch.join("data"), flags);
    let client = V3JsonClient::new(store.address());
    (store, client)
}

fn open_watch(client: &V3JsonClient, create: &Value) -> V3Stream {
    let mut responses = client.stream("watch", &[json!({"create_request": create})]).unwrap();
    assert_eq!(responses.next().unwrap()["created"], true);
    responses
}

fn request_status_code(store: &Store, method: &str, target: &str) -> u16 {
    request(store.address(), method, target, &[], b"").unwrap().status
}

fn log_in(client: &V3JsonClient, name: &str) -> V3JsonClient {
    let response = client.ok("auth/authenticate", &json!({"name": name, "password": "pw"}));
    let token = response["token"].as_str().unwrap().to_owned();
    V3JsonClient {
        token,
        ..client.clone()
    }
}

#[test]
fn keys_history_and_leases_survive_kill_and_are_separate_from_v2() {
    let scratch = Scratch::new();
    let (mut store, client) = start_store_and_client(&scratch, &["--snapshot-count", "10"]);
    client.ok("lease/grant", &json!({"ID": 7, "TTL": 60}));
    client.ok("kv/put", &json!({"key": base64("/leased"), "lease": 7}));
    for number in 0..30 {
        client.put("/k", &number.to_string()).unwrap();
        if number == 12 {
            client.ok("kv/compaction", &json!({"revision": 10}));
        }
    }
    assert_eq!(request_status_code(&store, "GET", "/v2/keys/k"), 404);
    assert_eq!(request_status_code(&store, "PUT", "/v2/keys/old?value=1"), 201);
    store.kill();
    store.restart();
    let client = V3JsonClient::new(store.address());
    assert_eq!(client.get("/old"), Ok(None));
    let get_at = |revision: i64| client.call("kv/range", &json!({"key": base64("/k"), "revision": revision}));
    assert_eq!(decode_text(&get_at(10).unwrap()["kvs"][0]["value"]), "7");
    assert!(get_at(9).unwrap_err().ends_with("has been compacted"));
    let canceled = open_watch(&client, &json!({"key": base64("/k"), "start_revision": 9}))
        .next()
        .unwrap();
    assert_eq!(
        (&canceled["compact_revision"], &canceled["header"]["revision"]),
        (&json!("10"), &Value::Null)
    );
    let lease = client.ok("lease/timetolive", &json!({"ID": 7, "keys": true}));
    assert!(
        decode_int64(&lease["TTL"]) > 50 && lease["keys"] == json!([base64("/leased")]),
        "{lease}"
    );
}

/// Regression test for recovery from an exceeded storage quota (etcd-io/etcd#16779 and #7551).
#[test]
fn store_over_quota_allows_delete_and_compaction_and_clears_its_alarm() {
    let scratch = Scratch::new();
    let (store, client) = start_store_and_client(
        &scratch,
        &["--quota-backend-bytes", "100000", "--auto-compaction-retention", "0"],
    );
    let value = "v".repeat(10_000);
    let error = (0..20).find_map(|number| client.put(&format!("k{number}"), &value).err());
    assert_eq!(error.as_deref(), Some("etcdserver: mvcc: database space exceeded"));
    assert!(client.call("lease/grant", &json!({"TTL": 5})).is_err());
    assert_eq!(
        client.ok("maintenance/alarm", &json!({}))["alarms"][0]["alarm"],
        "NOSPACE"
    );
    assert_eq!(request_status_code(&store, "GET", "/health"), 503);
    assert_eq!(
        request_status_code(&store, "PUT", "/v2/keys/k?value=1"),
        201,
        "the quota applies only to v3"
    );
    let deleted = client.ok("kv/deleterange", &json!({"key": base64("k"), "range_end": base64("l")}));
    client.ok("kv/compaction", &json!({"revision": deleted["header"]["revision"]}));
    client.put("k", &value).unwrap();
    assert_eq!(client.ok("maintenance/alarm", &json!({}))["alarms"], Value::Null);
    let metrics = request(store.address(), "GET", "/metrics", &[], b"").unwrap().text();
    for line in [
        "etcd_server_quota_backend_bytes 100000\n",
        "etcd_mvcc_db_total_size_in_bytes 10201\n",
        "grpc_server_handled_total{grpc_code=\"ResourceExhausted\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1\n",
    ] {
        assert!(metrics.contains(line), "no {line} in {metrics}");
    }
}

#[test]
fn history_is_auto_compacted_and_idle_watch_gets_progress_notifications() {
    let scratch = Scratch::new();
    let flags = [
        "--auto-compaction-retention=300ms",
        "--watch-progress-notify-interval=100ms",
    ];
    let (_store, client) = start_store_and_client(&scratch, &flags);
    let mut idle_watch = open_watch(&client, &json!({"key": base64("quiet"), "progress_notify": true}));
    let (first, last) = (client.put("k", "1").unwrap(), client.put("k", "2").unwrap());
    until("a compaction", TIMEOUT, || {
        client
            .call("kv/range", &json!({"key": base64("k"), "revision": first}))
            .err()
    });
    let progress = idle_watch
        .find(|response| decode_int64(&response["header"]["revision"]) == last)
        .unwrap();
    assert!(
        progress["events"].is_null() && progress["canceled"].is_null(),
        "{progress}"
    );
    client.put("quiet", "1").unwrap();
    assert!(idle_watch.any(|response| response["events"].is_array()));
}

/// Regression test for the permission checks discussed in etcd-io/etcd#13976 and #11954. etcd 3.4 does not
/// check permissions in nested transactions.
#[test]
fn permissions_apply_to_nested_txns_open_watches_and_both_apis() {
    let scratch = Scratch::new();
    let (store, client) = start_store_and_client(&scratch, &[]);
    for (name, role) in [("root", "root"), ("ann", "app")] {
        client.ok("auth/user/add", &json!({"name": name, "password": "pw"}));
        client.ok("auth/role/add", &json!({"name": role}));
        client.ok("auth/user/grant", &json!({"user": name, "role": role}));
    }
    client.ok(
        "auth/role/grant",
        &json!({"name": "app", "perm": {"permType": "READWRITE", "key": base64("own")}}),
    );
    client.ok("auth/enable", &json!({}));
    assert_eq!(
        request_status_code(&store, "GET", "/v2/auth/users"),
        401,
        "enabling auth in v3 also enables it in v2"
    );
    let (root, ann) = (log_in(&client, "root"), log_in(&client, "ann"));
    root.ok("lease/grant", &json!({"ID": 7, "TTL": 60}));
    root.ok("kv/put", &json!({"key": base64("secret"), "lease": 7}));
    let nested = |operation| json!({"failure": [{"request_txn": {"success": [operation]}}]});
    for (path, request) in [
        ("kv/txn", nested(json!({"request_range": {"key": base64("secret")}}))),
        (
            "kv/txn",
            nested(json!({"request_put": {"key": base64("own"), "lease": 7}})),
        ),
        ("lease/revoke", json!({"ID": 7})),
        ("lease/timetolive", json!({"ID": 7, "keys": true})),
        ("lock/lock", json!({"name": base64("secret"), "lease": 7})),
        ("kv/compaction", json!({"revision": 2})),
    ] {
        assert_eq!(
            ann.call(path, &request).unwrap_err(),
            PERMISSION_DENIED_ERROR,
            "{path} {request}"
        );
    }
    let by_password = V3JsonClient {
        token: format!("Basic {}", base64("ann:pw")),
        ..client.clone()
    };
    by_password.put("own", "1").unwrap();
    let mut own_watch = open_watch(&ann, &json!({"key": base64("own")}));
    root.ok("auth/user/revoke", &json!({"name": "ann", "role": "app"}));
    root.put("own", "2").unwrap();
    let canceled = own_watch.next().unwrap();
    assert!(
        canceled["events"].is_null()
            && canceled["cancel_reason"]
                .as_str()
                .unwrap()
                .ends_with(PERMISSION_DENIED_ERROR),
        "{canceled}"
    );
    root.ok("auth/user/changepw", &json!({"name": "ann", "password": "new"}));
    assert_eq!(ann.get("own").unwrap_err(), "etcdserver: invalid auth token");
    root.ok("auth/role/delete", &json!({"role": "guest"}));
    assert_eq!(request_status_code(&store, "GET", "/v2/keys/"), 401);
}

#[test]
fn same_password_keeps_tokens_and_watches() {
    let scratch = Scratch::new();
    let (store, client) = start_store_and_client(&scratch, &[]);
    let same = json!({"name": "ann", "password": "pw"});
    for name in ["root", "ann"] {
        client.ok("auth/user/add", &json!({"name": name, "password": "pw"}));
        client.ok("auth/user/grant", &json!({"user": name, "role": "root"}));
    }
    client.ok("auth/enable", &json!({}));
    let (root, ann) = (log_in(&client, "root"), log_in(&client, "ann"));
    let mut watch = open_watch(&ann, &json!({"key": base64("k")}));
    assert_eq!(
        client.call("auth/user/changepw", &same).unwrap_err(),
        "etcdserver: user name is empty"
    );
    root.ok("auth/user/changepw", &same);
    let (basic, body) = (
        format!("Basic {}", base64("root:pw")),
        br#"{"user":"ann","password":"pw"}"#,
    );
    let through_v2 = request(
        store.address(),
        "PUT",
        "/v2/auth/users/ann",
        &[("Authorization", &basic)],
        body,
    );
    assert_eq!(through_v2.unwrap().status, 200);
    ann.put("k", "1").unwrap();
    assert_eq!(decode_text(&watch.next().unwrap()["events"][0]["kv"]["value"]), "1");
    // Going back to an earlier password does not revive its tokens.
    root.ok("auth/user/changepw", &json!({"name": "ann", "password": "new"}));
    root.ok("auth/user/changepw", &same);
    root.put("k", "2").unwrap();
    assert_eq!(watch.next().unwrap()["canceled"], true);
    assert_eq!(ann.get("k").unwrap_err(), "etcdserver: invalid auth token");
}

#[test]
fn auth_enabled_through_v2_requires_a_token_in_v3() {
    let scratch = Scratch::new();
    let (store, client) = start_store_and_client(&scratch, &[]);
    let user = br#"{"user":"root","password":"pw"}"#;
    assert_eq!(
        request(store.address(), "PUT", "/v2/auth/users/root", &[], user)
            .unwrap()
            .status,
        201
    );
    assert_eq!(request_status_code(&store, "PUT", "/v2/auth/enable"), 200);
    assert_eq!(client.get("k").unwrap_err(), "etcdserver: user name is empty");
    log_in(&client, "root").put("k", "1").unwrap();
}

#[test]
fn lock_passes_to_next_waiter_only_after_lease_expires() {
    let scratch = Scratch::new();
    let (_store, client) =
        start_store_and_client(&scratch, &["--heartbeat-interval", "50", "--election-timeout", "500"]);
    let lock =
        |client: &V3JsonClient, lease: i64| client.call("lock/lock", &json!({"name": base64("l"), "lease": lease}));
    for (id, ttl) in [(2, 60), (3, 60), (1, 1)] {
        client.ok("lease/grant", &json!({"ID": id, "TTL": ttl}));
    }
    assert_eq!(decode_text(&lock(&client, 1).unwrap()["key"]), "l/1");
    let renewed = Instant::now();
    assert_eq!(client.ok("lease/keepalive", &json!({"ID": 1}))["result"]["TTL"], "1");
    // A lock request that timed out does not block later requests for the lock.
    assert!(
        lock(
            &V3JsonClient {
                timeout: Duration::from_millis(200),
                ..client.clone()
            },
            2
        )
        .is_err()
    );
    assert_eq!(decode_text(&lock(&client, 3).unwrap()["key"]), "l/3");
    assert!(renewed.elapsed() >= Duration::from_secs(1));
    assert_eq!(
        client.ok("lease/keepalive", &json!({"ID": 1}))["result"]["TTL"],
        Value::Null
    );
}

#[test]
fn election_observer_sees_every_value_and_leader() {
    let scratch = Scratch::new();
    let (_store, client) = start_store_and_client(&scratch, &[]);
    let name = json!({"name": base64("e")});
    assert_eq!(
        client.call("election/leader", &name).unwrap_err(),
        "election: no leader"
    );
    let observer = client.stream("election/observe", &[name]).unwrap();
    let campaign = |value| {
        client.ok(
            "election/campaign",
            &json!({"name": base64("e"), "value": base64(value)}),
        )
    };
    let first = campaign("a")["leader"].take();
    let proclaim = |value| client.call("election/proclaim", &json!({"leader": first, "value": base64(value)}));
    proclaim("b").unwrap();
    client.ok("election/resign", &json!({"leader": first}));
    campaign("c");
    assert_eq!(proclaim("d").unwrap_err(), "election: not leader");
    let values: Vec<String> = observer
        .take(3)
        .map(|event| decode_text(&event["kv"]["value"]))
        .collect();
    assert_eq!(values, ["a", "b", "c"]);
}

/// Regression test for large responses and for watches at shutdown (etcd-io/etcd#12342, etcd-io/etcd#15220
/// and gazette/core#294).
#[test]
fn large_responses_arrive_complete_and_watches_report_shutdown() {
    let scratch = Scratch::new();
    let (mut store, client) = start_store_and_client(&scratch, &["--max-request-bytes", "200000"]);
    for round in 0..12 {
        let put = |index| json!({"request_put": {"key": base64(format!("k{round:02}{index:03}")), "value": base64([7; 500])}});
        client.ok("kv/txn", &json!({"success": (0..100).map(put).collect::<Vec<_>>()}));
    }
    let all = json!({"key": base64("k"), "range_end": base64("l"), "prev_kv": true, "fragment": true});
    assert_eq!(client.ok("kv/range", &all)["kvs"].as_array().unwrap().len(), 1_200);
    let mut etcdctl = Command::new("/usr/bin/etcdctl");
    etcdctl
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &store.url(), "get", "--prefix", "k", "-w", "json"]);
    let listed: Value = serde_json::from_str(run(&mut etcdctl, TIMEOUT).ok()).unwrap();
    assert_eq!(
        (listed["kvs"].as_array().unwrap().len(), &listed["count"]),
        (1_200, &json!(1_200))
    );

    let from_first = json!({"create_request": {"key": base64("k"), "range_end": base64("l"), "start_revision": 1}});
    let responses = client
        .stream("watch", &[from_first, json!({"progress_request": {}})])
        .unwrap();
    let count = |response: &Value| response["events"].as_array().map_or(0, Vec::len);
    let before_progress = responses.take_while(|response| response["watch_id"] != "-1");
    assert_eq!(before_progress.map(|response| count(&response)).sum::<usize>(), 1_200);

    let mut responses = open_watch(&client, &all);
    client.ok("kv/deleterange", &all);
    let fragments: Vec<Value> = responses.by_ref().take(4).collect();
    assert_eq!(fragments.iter().map(count).sum::<usize>(), 1_200);
    assert_eq!(
        fragments.iter().position(|response| response["fragment"] != true),
        Some(3)
    );
    store.stop();
    assert_eq!(
        responses.next().unwrap()["error"]["message"],
        "etcdserver: server stopped"
    );
}

#[test]
fn invalid_and_cross_origin_requests_are_rejected() {
    let scratch = Scratch::new();
    let (store, client) = start_store_and_client(&scratch, &["--host-whitelist", "test"]);
    let post = |target, headers: &[(&str, &str)], body: &[u8]| {
        request(store.address(), "POST", target, headers, body).unwrap()
    };
    let put = br#"{"key":"YQ=="}"#;
    assert_eq!(post("/v3/kv/put", &[("Origin", "http://other.test")], put).status, 403);
    assert_eq!(post("/v3/kv/put", &[("Host", "other.test")], put).status, 421);
    assert_eq!(post("/v3/kv/nothing", &[], put).status, 404);
    assert_eq!(request_status_code(&store, "GET", "/v3/kv/range"), 405);
    let deep = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(500), "}]}".repeat(500));
    let long = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(4 << 20));
    for (body, expected) in [
        (r#"{"key":"#, "EOF"),
        (r#"{"compare":[{"key":"not base64!"}]}"#, "key: illegal base64"),
        (
            r#"{"success":[{"request_range":{"key":"YQ==","sort_order":9}}]}"#,
            "invalid sort option",
        ),
        (&deep, "recursion limit"),
        (&long, "request is too large"),
    ] {
        let response = post("/v3/kv/txn", &[], body.as_bytes());
        assert!(
            response.status == 400 && response.text().contains(expected),
            "{}",
            response.text()
        );
    }
    assert_eq!(client.get("a"), Ok(None));
    assert_eq!(post("/v3beta/kv/put", &[("Origin", "http://test")], put).status, 200);
    let mut etcdctl = Command::new("/usr/bin/etcdctl");
    etcdctl
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &store.url(), "del", "a"]);
    assert_eq!(
        run(&mut etcdctl, TIMEOUT).ok(),
        "1",
        "gRPC is also detected with --host-whitelist"
    );
}
