//! What Berth's v3 API does beyond etcd's, and what no comparison of answers shows.

use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{Berth, Scratch, Store, V3, V3Stream, base64, number_of, request, run, text_of, until};
use serde_json::{Value, json};

const LONGEST: Duration = Duration::from_secs(30);
const DENIED: &str = "etcdserver: permission denied";

fn start(scratch: &Scratch, flags: &[&str]) -> (Store, V3) {
    let store = Store::start_in(
        &Berth::new(env!("CARGO_BIN_EXE_berth")),
        &scratch.join("data"),
        flags,
    );
    let client = V3::new(store.address());
    (store, client)
}

fn watch(client: &V3, create: &Value) -> V3Stream {
    let mut answers = client
        .stream("watch", &[json!({"create_request": create})])
        .unwrap();
    assert_eq!(answers.next().unwrap()["created"], true);
    answers
}

fn status_of(store: &Store, method: &str, target: &str) -> u16 {
    request(store.address(), method, target, &[], b"").unwrap().status
}

fn log_in(client: &V3, name: &str) -> V3 {
    let answer = client.ok("auth/authenticate", &json!({"name": name, "password": "pw"}));
    let token = answer["token"].as_str().unwrap().to_owned();
    V3 {
        token,
        ..client.clone()
    }
}

#[test]
fn keys_history_and_leases_survive_a_kill_and_never_meet_those_of_v2() {
    let scratch = Scratch::new();
    let (mut store, client) = start(&scratch, &["--snapshot-count", "10"]);
    client.ok("lease/grant", &json!({"ID": 7, "TTL": 60}));
    client.ok("kv/put", &json!({"key": base64("/leased"), "lease": 7}));
    for number in 0..30 {
        client.put("/k", &number.to_string()).unwrap();
        if number == 12 {
            client.ok("kv/compaction", &json!({"revision": 10}));
        }
    }
    assert_eq!(status_of(&store, "GET", "/v2/keys/k"), 404);
    assert_eq!(status_of(&store, "PUT", "/v2/keys/old?value=1"), 201);
    store.kill();
    store.restart();
    let client = V3::new(store.address());
    assert_eq!(client.get("/old"), Ok(None));
    let at = |revision: i64| client.call("kv/range", &json!({"key": base64("/k"), "revision": revision}));
    assert_eq!(text_of(&at(10).unwrap()["kvs"][0]["value"]), "7");
    assert!(at(9).unwrap_err().ends_with("has been compacted"));
    let ended = watch(&client, &json!({"key": base64("/k"), "start_revision": 9}))
        .next()
        .unwrap();
    assert_eq!(
        (&ended["compact_revision"], &ended["header"]["revision"]),
        (&json!("10"), &Value::Null)
    );
    let lease = client.ok("lease/timetolive", &json!({"ID": 7, "keys": true}));
    assert!(
        number_of(&lease["TTL"]) > 50 && lease["keys"] == json!([base64("/leased")]),
        "{lease}"
    );
}

/// etcd-io/etcd#16779 and #7551.
#[test]
fn a_full_store_deletes_and_compacts_and_ends_its_alarm_by_itself() {
    let scratch = Scratch::new();
    let (store, client) = start(
        &scratch,
        &[
            "--quota-backend-bytes",
            "100000",
            "--auto-compaction-retention",
            "0",
        ],
    );
    let value = "v".repeat(10_000);
    let refusal = (0..20).find_map(|number| client.put(&format!("k{number}"), &value).err());
    assert_eq!(
        refusal.as_deref(),
        Some("etcdserver: mvcc: database space exceeded")
    );
    assert!(client.call("lease/grant", &json!({"TTL": 5})).is_err());
    assert_eq!(
        client.ok("maintenance/alarm", &json!({}))["alarms"][0]["alarm"],
        "NOSPACE"
    );
    assert_eq!(status_of(&store, "GET", "/health"), 503);
    assert_eq!(
        status_of(&store, "PUT", "/v2/keys/k?value=1"),
        201,
        "the quota is v3's alone"
    );
    let deleted = client.ok(
        "kv/deleterange",
        &json!({"key": base64("k"), "range_end": base64("l")}),
    );
    client.ok(
        "kv/compaction",
        &json!({"revision": deleted["header"]["revision"]}),
    );
    client.put("k", &value).unwrap();
    assert_eq!(client.ok("maintenance/alarm", &json!({}))["alarms"], Value::Null);
    let page = request(store.address(), "GET", "/metrics", &[], b"")
        .unwrap()
        .text();
    for line in [
        "etcd_server_quota_backend_bytes 100000\n",
        "etcd_mvcc_db_total_size_in_bytes 10201\n",
        "grpc_server_handled_total{grpc_code=\"ResourceExhausted\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1\n",
    ] {
        assert!(page.contains(line), "no {line} in {page}");
    }
}

#[test]
fn the_history_is_compacted_by_itself_and_a_quiet_watch_hears_its_progress() {
    let scratch = Scratch::new();
    let flags = [
        "--auto-compaction-retention=300ms",
        "--watch-progress-notify-interval=100ms",
    ];
    let (_store, client) = start(&scratch, &flags);
    let mut quiet = watch(&client, &json!({"key": base64("quiet"), "progress_notify": true}));
    let (first, last) = (client.put("k", "1").unwrap(), client.put("k", "2").unwrap());
    until("a compaction", LONGEST, || {
        client
            .call("kv/range", &json!({"key": base64("k"), "revision": first}))
            .err()
    });
    let progress = quiet
        .find(|answer| number_of(&answer["header"]["revision"]) == last)
        .unwrap();
    assert!(
        progress["events"].is_null() && progress["canceled"].is_null(),
        "{progress}"
    );
    client.put("quiet", "1").unwrap();
    assert!(quiet.any(|answer| answer["events"].is_array()));
}

/// etcd-io/etcd#13976 and #11954; etcd 3.4 does not look into nested transactions.
#[test]
fn rights_count_at_any_depth_for_open_watches_and_for_both_apis() {
    let scratch = Scratch::new();
    let (store, client) = start(&scratch, &[]);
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
        status_of(&store, "GET", "/v2/auth/users"),
        401,
        "the switch is that of v2 too"
    );
    let (root, ann) = (log_in(&client, "root"), log_in(&client, "ann"));
    root.ok("lease/grant", &json!({"ID": 7, "TTL": 60}));
    root.ok("kv/put", &json!({"key": base64("secret"), "lease": 7}));
    let nested = |operation| json!({"failure": [{"request_txn": {"success": [operation]}}]});
    for (path, request) in [
        (
            "kv/txn",
            nested(json!({"request_range": {"key": base64("secret")}})),
        ),
        (
            "kv/txn",
            nested(json!({"request_put": {"key": base64("own"), "lease": 7}})),
        ),
        ("lease/revoke", json!({"ID": 7})),
        ("lease/timetolive", json!({"ID": 7, "keys": true})),
        ("lock/lock", json!({"name": base64("secret"), "lease": 7})),
        ("kv/compaction", json!({"revision": 2})),
    ] {
        assert_eq!(ann.call(path, &request).unwrap_err(), DENIED, "{path} {request}");
    }
    let by_password = V3 {
        token: format!("Basic {}", base64("ann:pw")),
        ..client.clone()
    };
    by_password.put("own", "1").unwrap();
    let mut own = watch(&ann, &json!({"key": base64("own")}));
    root.ok("auth/user/revoke", &json!({"name": "ann", "role": "app"}));
    root.put("own", "2").unwrap();
    let ended = own.next().unwrap();
    assert!(
        ended["events"].is_null() && ended["cancel_reason"].as_str().unwrap().ends_with(DENIED),
        "{ended}"
    );
    root.ok("auth/user/changepw", &json!({"name": "ann", "password": "new"}));
    assert_eq!(ann.get("own").unwrap_err(), "etcdserver: invalid auth token");
    root.ok("auth/role/delete", &json!({"role": "guest"}));
    assert_eq!(status_of(&store, "GET", "/v2/keys/"), 401);
}

#[test]
fn a_store_that_v2_has_guarded_wants_a_token() {
    let scratch = Scratch::new();
    let (store, client) = start(&scratch, &[]);
    let user = br#"{"user":"root","password":"pw"}"#;
    assert_eq!(
        request(store.address(), "PUT", "/v2/auth/users/root", &[], user)
            .unwrap()
            .status,
        201
    );
    assert_eq!(status_of(&store, "PUT", "/v2/auth/enable"), 200);
    assert_eq!(client.get("k").unwrap_err(), "etcdserver: user name is empty");
    log_in(&client, "root").put("k", "1").unwrap();
}

#[test]
fn a_lock_goes_to_the_next_when_a_lease_ends_and_never_before() {
    let scratch = Scratch::new();
    let (_store, client) = start(
        &scratch,
        &["--heartbeat-interval", "50", "--election-timeout", "500"],
    );
    let lock =
        |client: &V3, lease: i64| client.call("lock/lock", &json!({"name": base64("l"), "lease": lease}));
    for (id, ttl) in [(2, 60), (3, 60), (1, 1)] {
        client.ok("lease/grant", &json!({"ID": id, "TTL": ttl}));
    }
    assert_eq!(text_of(&lock(&client, 1).unwrap()["key"]), "l/1");
    let renewed = Instant::now();
    assert_eq!(
        client.ok("lease/keepalive", &json!({"ID": 1}))["result"]["TTL"],
        "1"
    );
    // One who stops waiting is in nobody's way.
    assert!(
        lock(
            &V3 {
                patience: Duration::from_millis(200),
                ..client.clone()
            },
            2
        )
        .is_err()
    );
    assert_eq!(text_of(&lock(&client, 3).unwrap()["key"]), "l/3");
    assert!(renewed.elapsed() >= Duration::from_secs(1));
    assert_eq!(
        client.ok("lease/keepalive", &json!({"ID": 1}))["result"]["TTL"],
        Value::Null
    );
}

#[test]
fn an_observer_hears_of_each_value_and_each_leader() {
    let scratch = Scratch::new();
    let (_store, client) = start(&scratch, &[]);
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
    let proclaim = |value| {
        client.call(
            "election/proclaim",
            &json!({"leader": first, "value": base64(value)}),
        )
    };
    proclaim("b").unwrap();
    client.ok("election/resign", &json!({"leader": first}));
    campaign("c");
    assert_eq!(proclaim("d").unwrap_err(), "election: not leader");
    let values: Vec<String> = observer
        .take(3)
        .map(|news| text_of(&news["kv"]["value"]))
        .collect();
    assert_eq!(values, ["a", "b", "c"]);
}

/// etcd-io/etcd#12342 and #15220; gazette/core#294.
#[test]
fn long_answers_come_whole_and_an_end_is_said() {
    let scratch = Scratch::new();
    let (mut store, client) = start(&scratch, &["--max-request-bytes", "200000"]);
    for round in 0..12 {
        let put = |at| json!({"request_put": {"key": base64(format!("k{round:02}{at:03}")), "value": base64([7; 500])}});
        client.ok(
            "kv/txn",
            &json!({"success": (0..100).map(put).collect::<Vec<_>>()}),
        );
    }
    let all = json!({"key": base64("k"), "range_end": base64("l"), "prev_kv": true, "fragment": true});
    assert_eq!(
        client.ok("kv/range", &all)["kvs"].as_array().unwrap().len(),
        1_200
    );
    let mut etcdctl = Command::new("/usr/bin/etcdctl");
    etcdctl
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &store.url(), "get", "--prefix", "k", "-w", "json"]);
    let listed: Value = serde_json::from_str(run(&mut etcdctl, LONGEST).ok()).unwrap();
    assert_eq!(
        (listed["kvs"].as_array().unwrap().len(), &listed["count"]),
        (1_200, &json!(1_200))
    );

    let from_first =
        json!({"create_request": {"key": base64("k"), "range_end": base64("l"), "start_revision": 1}});
    let answers = client
        .stream("watch", &[from_first, json!({"progress_request": {}})])
        .unwrap();
    let count = |answer: &Value| answer["events"].as_array().map_or(0, Vec::len);
    let before_progress = answers.take_while(|answer| answer["watch_id"] != "-1");
    assert_eq!(before_progress.map(|answer| count(&answer)).sum::<usize>(), 1_200);

    let mut answers = watch(&client, &all);
    client.ok("kv/deleterange", &all);
    let fragments: Vec<Value> = answers.by_ref().take(4).collect();
    assert_eq!(fragments.iter().map(count).sum::<usize>(), 1_200);
    assert_eq!(
        fragments.iter().position(|answer| answer["fragment"] != true),
        Some(3)
    );
    store.stop();
    assert_eq!(
        answers.next().unwrap()["error"]["message"],
        "etcdserver: server stopped"
    );
}

#[test]
fn bad_requests_and_pages_of_other_sites_are_refused() {
    let scratch = Scratch::new();
    let (store, client) = start(&scratch, &["--host-whitelist", "test"]);
    let post = |target, headers: &[(&str, &str)], body: &[u8]| {
        request(store.address(), "POST", target, headers, body).unwrap()
    };
    let put = br#"{"key":"YQ=="}"#;
    assert_eq!(
        post("/v3/kv/put", &[("Origin", "http://other.test")], put).status,
        403
    );
    assert_eq!(post("/v3/kv/put", &[("Host", "other.test")], put).status, 421);
    assert_eq!(post("/v3/kv/nothing", &[], put).status, 404);
    assert_eq!(status_of(&store, "GET", "/v3/kv/range"), 405);
    let deep = format!(
        "{}{}",
        r#"{"success":[{"request_txn":"#.repeat(500),
        "}]}".repeat(500)
    );
    let long = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(4 << 20));
    for (body, words) in [
        (r#"{"key":"#, "EOF"),
        (r#"{"compare":[{"key":"not base64!"}]}"#, "key: illegal base64"),
        (
            r#"{"success":[{"request_range":{"key":"YQ==","sort_order":9}}]}"#,
            "invalid sort option",
        ),
        (&deep, "recursion limit"),
        (&long, "request is too large"),
    ] {
        let answer = post("/v3/kv/txn", &[], body.as_bytes());
        assert!(
            answer.status == 400 && answer.text().contains(words),
            "{}",
            answer.text()
        );
    }
    assert_eq!(client.get("a"), Ok(None));
    assert_eq!(
        post("/v3beta/kv/put", &[("Origin", "http://test")], put).status,
        200
    );
    let mut etcdctl = Command::new("/usr/bin/etcdctl");
    etcdctl
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &store.url(), "del", "a"]);
    assert_eq!(
        run(&mut etcdctl, LONGEST).ok(),
        "1",
        "gRPC is told apart where hosts are checked, too"
    );
}
