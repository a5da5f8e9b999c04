//! Tests of `/berth/transaction`: atomic multi-key writes, keys attached to a lease, and authorization.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{Response, request, run, until};
use berth_sdk::{EtcdClient, GetOptions, SdkError};
use berth_wire::transaction::{Condition, SetWrite, Transaction, Write};
use serde_json::{Value, json};

use crate::{Member, run_against_berth, run_against_etcd_and_berth};

const JSON_CONTENT_TYPE: (&str, &str) = ("Content-Type", "application/json");

fn send_transaction(address: SocketAddr, document: &Value) -> Response {
    let body = document.to_string();
    request(
        address,
        "POST",
        "/berth/transaction",
        &[JSON_CONTENT_TYPE],
        body.as_bytes(),
    )
    .unwrap()
}

/// Sends a transaction that should fail. Returns the HTTP status, error code and cause.
fn transaction_error(member: &Member, document: &Value) -> (u16, u64, String) {
    let response = send_transaction(member.address(), document);
    let body = response.json();
    let cause = body["cause"].as_str().unwrap_or_default().to_owned();
    (response.status, body["errorCode"].as_u64().unwrap_or(0), cause)
}

#[test]
fn transaction_sent_with_curl_is_atomic() {
    run_against_berth(|member| {
        let url = format!("http://{}/berth/transaction", member.address());
        let body = r#"{"conditions":[{"key":"/app/leader","prevExist":false}],
            "writes":[{"action":"set","key":"/app/leader","value":"a"},{"action":"set","key":"/app/epoch","value":"1"}]}"#;
        let send = || {
            let mut command = Command::new("curl");
            command.args(["--silent", "--show-error", "--max-time", "20"]);
            command.args(["-H", "Content-Type: application/json", "-d", body, &url]);
            let text = run(&mut command, Duration::from_secs(30)).ok().to_owned();
            serde_json::from_str::<Value>(&text).unwrap()
        };
        let committed = send();
        assert_eq!(committed["index"], 5, "{committed}");
        let event = |index: usize, field: &str| committed["events"][index]["node"][field].clone();
        assert_eq!(
            [event(0, "modifiedIndex"), event(1, "modifiedIndex")],
            [json!(4), json!(5)]
        );
        assert_eq!(committed["events"][1]["action"], "set");
        let again = send();
        assert_eq!(
            (&again["errorCode"], &again["cause"]),
            (&json!(105), &json!("/app/leader"))
        );
        // A watcher sees each write as a separate event.
        let watched = member
            .request("GET", "/v2/keys/app/epoch?wait=true&waitIndex=1", "")
            .json();
        assert_eq!(watched["node"]["value"], "1");
        assert_eq!(
            member.request("GET", "/v2/keys/app", "").header("x-etcd-index"),
            Some("5")
        );
    });
}

#[test]
fn invalid_transactions_are_rejected_with_a_specific_cause() {
    run_against_berth(|member| {
        member.request("PUT", "/v2/keys/free", "value=1");
        member.request("PUT", "/v2/keys/lease", "value=1&ttl=100");
        let set = |overrides: Value| {
            let mut write = json!({"action": "set", "key": "/k", "value": "v"});
            write
                .as_object_mut()
                .unwrap()
                .extend(overrides.as_object().unwrap().clone());
            json!({"writes": [write]})
        };
        let many: Vec<Value> = (0..101)
            .map(|index| json!({"action": "delete", "key": format!("/{index}")}))
            .collect();
        let leased = send_transaction(member.address(), &set(json!({"key": "/hanging", "lease": "/lease"})));
        assert_eq!(leased.status, 200, "{}", leased.text());
        for (document, status, code, expected_cause) in [
            (set(json!({"valve": 1})), 400, 210, "valve"),
            (set(json!({"ttl": "9"})), 400, 210, "invalid type"),
            (set(json!({"action": "put"})), 400, 210, "put"),
            (set(json!({"key": "k"})), 400, 209, "slash"),
            (set(json!({"ttl": 9, "lease": "/lease"})), 400, 209, "not both"),
            (set(json!({"lease": "/none"})), 404, 100, "/k: lease /none is not there"),
            (set(json!({"lease": "/free"})), 400, 209, "/k: lease /free has no ttl"),
            (
                set(json!({"lease": "/hanging"})),
                400,
                209,
                "/k: lease /hanging hangs on a lease",
            ),
            (set(json!({"prevValue": "x"})), 404, 100, "/k"),
            (set(json!({"refresh": true})), 400, 211, "/k"),
            (json!({"writes": many}), 400, 210, "101"),
            (json!({"writes": []}), 400, 210, "no write"),
            (
                json!({"conditions": [{"key": "/a"}], "writes": [{"action": "delete", "key": "/a"}]}),
                400,
                209,
                "/a",
            ),
            (json!([]), 400, 210, "invalid"),
        ] {
            let (actual_status, actual_code, cause) = transaction_error(member, &document);
            assert_eq!((actual_status, actual_code), (status, code), "{document}: {cause}");
            assert!(cause.contains(expected_cause), "{document}: {cause}");
        }
        assert_eq!(member.request("GET", "/v2/keys/k", "").status, 404);
        let form = member.request("POST", "/berth/transaction", "a=b");
        assert_eq!(form.status, 415, "{}", form.text());
        assert_eq!(member.request("GET", "/berth/transaction", "").status, 405);
        let large = json!({"writes": [{"action": "set", "key": "/k", "value": "x".repeat(2 << 20)}]});
        assert_eq!(send_transaction(member.address(), &large).status, 413);
    });
}

#[test]
fn keys_live_as_long_as_their_lease() {
    run_against_berth(|member| {
        let started = Instant::now();
        let writes = json!({"writes": [
            {"action": "set", "key": "/lease", "value": "me", "ttl": 2},
            {"action": "set", "key": "/a", "value": "1", "lease": "/lease"},
            {"action": "set", "key": "/b", "value": "2", "lease": "/lease"},
        ]});
        let response = send_transaction(member.address(), &writes).json();
        assert_eq!(response["events"][2]["node"]["ttl"], 2, "{response}");
        let renewed = member.request("PUT", "/v2/keys/lease", "refresh=true&ttl=3&prevExist=true");
        assert_eq!(renewed.status, 200, "{}", renewed.text());
        let fetched = member.request("GET", "/v2/keys/b", "").json();
        assert!(fetched["node"]["ttl"].as_i64().unwrap() >= 2, "{fetched}");
        let expired = member.request("GET", "/v2/keys/b?wait=true", "").json();
        assert_eq!(
            (&expired["action"], &expired["prevNode"]["value"]),
            (&json!("expire"), &json!("2"))
        );
        assert!(started.elapsed() >= Duration::from_secs(3), "{:?}", started.elapsed());
        assert_eq!(member.request("GET", "/v2/keys/a", "").status, 404);
        // Deleting a lease deletes its keys immediately.
        let writes = json!({"writes": [
            {"action": "set", "key": "/lease", "ttl": 1000},
            {"action": "set", "key": "/a", "lease": "/lease"},
        ]});
        assert_eq!(send_transaction(member.address(), &writes).status, 200);
        member.request("DELETE", "/v2/keys/lease", "");
        until("the key to be deleted", Duration::from_secs(20), || {
            (member.request("GET", "/v2/keys/a", "").status == 404).then_some(())
        });
    });
}

#[test]
fn transaction_checks_permissions_on_every_key() {
    run_against_berth(|member| {
        let address = member.address();
        crate::auth::enable_auth(address, "/a/*");
        let alice = ("Authorization", "Basic YWxpY2U6cHc=");
        let send = |document: Value, credentials: &[(&str, &str)]| {
            let headers = [&[JSON_CONTENT_TYPE], credentials].concat();
            let body = document.to_string();
            let response = request(address, "POST", "/berth/transaction", &headers, body.as_bytes());
            response.unwrap().status
        };
        let set = |key: &str| json!({"action": "set", "key": key, "value": "1"});
        assert_eq!(send(json!({"writes": [set("/a/1"), set("/a/2")]}), &[alice]), 200);
        assert_eq!(send(json!({"writes": [set("/a/1")]}), &[]), 401);
        assert_eq!(send(json!({"writes": [set("/a/3"), set("/b")]}), &[alice]), 401);
        let forbidden_condition = json!({"conditions": [{"key": "/b", "prevExist": false}], "writes": [set("/a/3")]});
        assert_eq!(send(forbidden_condition, &[alice]), 401);
        let forbidden_lease = json!({"writes": [{"action": "set", "key": "/a/3", "lease": "/b"}]});
        assert_eq!(send(forbidden_lease, &[alice]), 401);
    });
}

#[test]
fn sdk_commits_transactions_and_detects_unsupported_servers() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    run_against_etcd_and_berth(|member| {
        let client = EtcdClient::from_list(&member.address().to_string()).unwrap();
        let leased = SetWrite {
            key: "/k".to_owned(),
            value: "v".to_owned(),
            lease: Some("/lease".to_owned()),
            ..SetWrite::default()
        };
        let lease = SetWrite {
            key: "/lease".to_owned(),
            ttl: Some(60),
            ..SetWrite::default()
        };
        let transaction = Transaction {
            conditions: vec![Condition {
                key: "/k".to_owned(),
                prev_exist: Some(false),
                ..Condition::default()
            }],
            writes: vec![Write::Set(lease), Write::Set(leased)],
        };
        runtime.block_on(async {
            let result = client.transaction(&transaction).await;
            if member.name() == "etcd" {
                assert!(result.unwrap_err().knows_no_transactions());
                return;
            }
            let result = result.unwrap();
            assert_eq!((result.index, result.events.len()), (5, 2));
            let found = client.get("/k", GetOptions::default()).await.unwrap();
            assert_eq!(found.event.node.ttl, Some(60));
            let error = client.transaction(&transaction).await.unwrap_err();
            assert!(!error.knows_no_transactions());
            assert!(
                matches!(
                    error,
                    SdkError::Store {
                        status: 412,
                        code: 105,
                        ..
                    }
                ),
                "{error}"
            );
        });
    });
}
