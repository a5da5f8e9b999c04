//! Differential tests: etcd and Berth get the same v3 requests, and the responses must match except for IDs
//! and Raft term.

use berth_harness::{V3JsonClient, base64, decode_int64, short_or_full};
use fastrand::Rng;
use serde_json::{Value, json};

use crate::Member;

struct EtcdAndBerth([V3JsonClient; 2], [Member; 2]);

/// Strips the cluster ID, member ID and Raft term from the response header.
fn normalize_response(mut response: Value) -> Value {
    for field in ["cluster_id", "member_id", "raft_term"] {
        response["header"].as_object_mut().map(|header| header.remove(field));
    }
    response
}

impl EtcdAndBerth {
    fn new() -> EtcdAndBerth {
        let members = [Member::start_etcd(), Member::start_berth()];
        EtcdAndBerth([0, 1].map(|index| V3JsonClient::new(members[index].address())), members)
    }

    fn call_both_and_compare(&self, path: &str, request: &Value) -> Result<Value, String> {
        let [theirs, ours] = [0, 1].map(|index| self.0[index].call(path, request).map(normalize_response));
        assert_eq!(
            ours,
            theirs,
            "{} and {} differ on {path} {request}",
            self.1[1].name(),
            self.1[0].name()
        );
        ours
    }

    fn log_in(&mut self, name: &str) {
        for client in &mut self.0 {
            client.token.clear();
            let response = client.ok("auth/authenticate", &json!({"name": name, "password": "pw"}));
            client.token = response["token"].as_str().unwrap().to_owned();
        }
    }
}

/// Picks a random key from a small set, because etcd's sort of range results is only stable for few keys.
fn random_key(rng: &mut Rng) -> String {
    base64(
        rng.choice([&b"a"[..], b"a/1", b"a/2", b"b", b"b\xff", b"c", b"\0"])
            .unwrap(),
    )
}

fn random_key_range(rng: &mut Rng) -> Value {
    json!({"key": random_key(rng), "range_end": if rng.bool() { random_key(rng) } else { String::new() }})
}

fn random_range_request(rng: &mut Rng, revision: i64) -> Value {
    let mut range = random_key_range(rng);
    for _ in 0..rng.u8(..4) {
        let nearby_revision = (revision + rng.i64(-12..2)).max(0);
        match rng.u8(..8) {
            0 => range["limit"] = json!(rng.u8(..3)),
            1 => range["revision"] = json!(nearby_revision),
            2 => range["keys_only"] = json!(true),
            3 => range["count_only"] = json!(true),
            4 => range[rng.choice(["min_mod_revision", "max_mod_revision"]).unwrap()] = json!(nearby_revision),
            5 => range[rng.choice(["min_create_revision", "max_create_revision"]).unwrap()] = json!(nearby_revision),
            _ => (range["sort_order"], range["sort_target"]) = (json!(rng.u8(1..3)), json!(rng.u8(..5))),
        }
    }
    range
}

fn random_put(rng: &mut Rng) -> Value {
    let (ignore_value, ignore_lease) = (rng.u8(..12) == 0, rng.u8(..12) == 0);
    let value = if rng.u8(..4) == 0 {
        String::new()
    } else {
        random_key(rng)
    };
    json!({"key": random_key(rng), "value": value, "lease": rng.i8(-6..3).max(0), "prev_kv": rng.bool(),
        "ignore_value": ignore_value, "ignore_lease": ignore_lease})
}

fn random_delete(rng: &mut Rng) -> Value {
    let mut delete = random_key_range(rng);
    delete["prev_kv"] = json!(rng.bool());
    delete
}

/// Generates a random transaction. It has no deletes in nested transactions and none of an empty range,
/// because etcd's duplicate-key check overlooks those.
fn random_txn(rng: &mut Rng, revision: i64, depth: u8) -> Value {
    let compare = |rng: &mut Rng| {
        let mut compare = random_key_range(rng);
        let target = rng.usize(..5);
        (compare["target"], compare["result"]) = (json!(target), json!(rng.u8(..4)));
        compare[["version", "create_revision", "mod_revision", "value", "lease"][target]] = match target {
            1 | 2 => json!(revision - rng.i64(0..6)),
            3 => json!(random_key(rng)),
            _ => json!(rng.u8(..3)),
        };
        compare
    };
    let list = |rng: &mut Rng| -> Vec<Value> {
        let operations = (0..rng.u8(..4)).map(|_| match rng.u8(..6) {
            0 if depth < 2 => json!({"request_txn": random_txn(rng, revision, depth + 1)}),
            1 if depth == 0 => json!({"request_delete_range": {"key": random_key(rng), "prev_kv": true}}),
            2 | 3 => json!({"request_range": random_key_range(rng)}),
            _ => json!({"request_put": {"key": random_key(rng), "value": random_key(rng), "prev_kv": rng.bool()}}),
        });
        operations.collect()
    };
    let compares: Vec<Value> = (0..rng.u8(..3)).map(|_| compare(rng)).collect();
    json!({"compare": compares, "success": list(rng), "failure": list(rng)})
}

#[test]
fn random_requests_produce_same_responses_and_events_as_etcd() {
    let (both, rng) = (EtcdAndBerth::new(), &mut Rng::with_seed(3));
    let (mut revision, mut compacted) = (1, 1);
    for _ in 0..short_or_full(600, 6_000) {
        let lease = rng.u8(1..3);
        let (path, request) = match rng.u8(..40) {
            0 if revision > 12 => (
                "kv/compaction",
                json!({"revision": revision - rng.i64(8..12), "physical": true}),
            ),
            1 | 2 => ("lease/grant", json!({"ID": lease, "TTL": 900})),
            3 => ("lease/revoke", json!({"ID": lease})),
            4..7 => ("kv/deleterange", random_delete(rng)),
            7..18 => match random_put(rng) {
                // If both key and lease are missing, etcd's Put names the lease. Its Txn, like Berth, names the key.
                put if put["ignore_value"] == true && put["lease"] != 0 => {
                    ("kv/txn", json!({"success": [{"request_put": put}]}))
                }
                put => ("kv/put", put),
            },
            18..28 => ("kv/txn", random_txn(rng, revision, 0)),
            _ => ("kv/range", random_range_request(rng, revision)),
        };
        if let Ok(response) = both.call_both_and_compare(path, &request) {
            revision = decode_int64(&response["header"]["revision"]);
            compacted = request["physical"]
                .as_bool()
                .and(request["revision"].as_i64())
                .unwrap_or(compacted);
        }
    }
    both.call_both_and_compare("kv/put", &json!({"key": base64("end")}))
        .unwrap();
    let all = json!({"key": "AA==", "range_end": "AA==", "prev_kv": true, "start_revision": compacted + 1});
    let [theirs, ours] = [0, 1].map(|index| {
        let responses = both.0[index]
            .stream("watch", &[json!({"create_request": all})])
            .unwrap();
        let mut events = responses.flat_map(|response| response["events"].as_array().cloned().unwrap_or_default());
        events
            .by_ref()
            .take_while(|event| event["kv"]["key"] != base64("end"))
            .collect::<Vec<_>>()
    });
    assert!(theirs.len() >= 8);
    assert_eq!(ours, theirs);
}

#[test]
fn request_limits_and_their_errors_match_etcd() {
    let both = EtcdAndBerth::new();
    let gets = |count| vec![json!({"request_range": {"key": "YQ=="}}); count];
    let nested = |count| json!({"success": [{"request_txn": {"success": gets(count)}}]});
    let large = |bytes| json!({"key": "YQ==", "value": base64(vec![0; bytes])});
    for (path, request, is_accepted) in [
        ("kv/txn", json!({"success": gets(128)}), true),
        ("kv/txn", json!({"failure": gets(129)}), false),
        ("kv/txn", nested(127), true),
        ("kv/txn", nested(128), false),
        ("kv/txn", json!({"success": [{}]}), false),
        ("kv/txn", json!({"compare": [{}]}), false),
        ("kv/put", large(1_572_664), true),
        ("kv/put", large(1_572_863), false),
        ("kv/put", json!({}), false),
        ("kv/deleterange", json!({}), false),
        ("kv/compaction", json!({"revision": 99}), false),
        ("lease/grant", json!({"ID": 1, "TTL": -5}), true),
        ("lease/grant", json!({"ID": 2, "TTL": 9_000_000_001_i64}), false),
        ("lease/timetolive", json!({"ID": 3}), true),
    ] {
        assert_eq!(
            both.call_both_and_compare(path, &request).is_ok(),
            is_accepted,
            "{path}"
        );
    }
}

#[test]
fn users_and_permissions_match_etcd() {
    let mut both = EtcdAndBerth::new();
    let grant = |kind: &str, key: &str, end: &str| json!({"name": "app", "perm": {"permType": kind, "key": base64(key), "range_end": base64(end)}});
    let user = |name: &str| json!({"name": name, "password": "pw"});
    for (path, request, is_accepted) in [
        ("auth/enable", json!({}), false),
        ("auth/authenticate", user("root"), false),
        ("auth/user/add", user("root"), true),
        ("auth/user/add", user("root"), false),
        ("auth/user/add", user(""), false),
        ("auth/enable", json!({}), false),
        ("auth/user/grant", json!({"user": "root", "role": "root"}), true),
        ("auth/user/add", user("ann"), true),
        ("auth/user/grant", json!({"user": "ann", "role": "app"}), false),
        ("auth/role/add", json!({"name": "app"}), true),
        ("auth/user/grant", json!({"user": "ann", "role": "app"}), true),
        ("auth/user/revoke", json!({"name": "ann", "role": "other"}), false),
        ("auth/role/grant", grant("READWRITE", "b", "d"), true),
        ("auth/role/grant", grant("READ", "a", "b"), true),
        ("auth/role/grant", grant("WRITE", "w", ""), true),
        ("auth/role/revoke", json!({"role": "app", "key": base64("a")}), false),
        ("auth/role/get", json!({"role": "app"}), true),
        ("auth/role/list", json!({}), true),
        ("auth/enable", json!({}), true),
        ("kv/put", json!({"key": base64("b")}), false),
        ("auth/authenticate", json!({"name": "ann", "password": "wrong"}), false),
    ] {
        assert_eq!(
            both.call_both_and_compare(path, &request).is_ok(),
            is_accepted,
            "{path} {request}"
        );
    }
    both.log_in("ann");
    let span = |key: &str, end: &str| json!({"key": base64(key), "range_end": base64(end)});
    for (path, request, is_accepted) in [
        ("kv/range", span("a", "d"), true),
        ("kv/range", span("a", "d\0"), false),
        ("kv/range", span("c", "\0"), false),
        ("kv/range", span("w", ""), false),
        ("kv/put", json!({"key": base64("w")}), true),
        ("kv/put", json!({"key": base64("w"), "prev_kv": true}), false),
        ("kv/deleterange", span("a", "c"), false),
        ("kv/deleterange", span("b", "c"), true),
        ("auth/user/get", json!({"name": "ann"}), true),
        ("auth/user/get", json!({"name": "root"}), false),
        ("auth/role/get", json!({"role": "app"}), true),
        ("auth/user/list", json!({}), false),
        ("auth/disable", json!({}), false),
    ] {
        assert_eq!(
            both.call_both_and_compare(path, &request).is_ok(),
            is_accepted,
            "{path} {request}"
        );
    }
    both.log_in("root");
    assert!(
        both.call_both_and_compare("auth/user/delete", &json!({"name": "root"}))
            .is_err()
    );
    both.call_both_and_compare("auth/role/delete", &json!({"role": "app"}))
        .unwrap();
    both.call_both_and_compare("auth/user/get", &json!({"name": "ann"}))
        .unwrap();
}
