//! A member in a cgroup of 512 MiB, and the requests that could make it hold more.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_etcd3::kv::{Compare, PutRequest, RequestOp, TxnRequest};
use berth_harness::{Response, Scratch, Store, V3, base64, eventually, need_root, request};
use serde_json::json;

use crate::grpc::{Grpc, framed, put, range, read, watch};
use crate::raw::{crowd, wrapped};

const LIMIT: usize = 512 << 20;
pub(crate) const WINDOW: u32 = 1 << 20;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

struct Cgroup(PathBuf);

impl Drop for Cgroup {
    fn drop(&mut self) {
        eventually("the cgroup's end", TIMEOUT, || std::fs::remove_dir(&self.0).ok());
    }
}

/// The kernel kills it if it needs more than [`LIMIT`].
pub(crate) struct Limited {
    pub(crate) store: Store,
    _cgroup: Cgroup,
    _scratch: Scratch,
}

impl Limited {
    pub(crate) fn start() -> Limited {
        need_root();
        let (scratch, v1) = (Scratch::new(), Path::new("/sys/fs/cgroup/memory"));
        let (parent, file) = if v1.exists() {
            (v1, "memory.limit_in_bytes")
        } else {
            (v1.parent().unwrap(), "memory.max")
        };
        let cgroup = Cgroup(parent.join(scratch.name()));
        std::fs::create_dir(&cgroup.0).unwrap();
        std::fs::write(cgroup.0.join(file), LIMIT.to_string()).unwrap();
        let berth = wrapped(
            &scratch,
            &format!("echo $$ > {}/cgroup.procs && exec $B \"$@\"", cgroup.0.display()),
        );
        Limited {
            store: Store::start(&berth, &scratch),
            _cgroup: cgroup,
            _scratch: scratch,
        }
    }

    pub(crate) fn v2(&self, method: &str, key: &str, value: &str) -> Response {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        request(
            self.store.address(),
            method,
            &format!("/v2/keys/{key}"),
            &form,
            format!("value={value}").as_bytes(),
        )
        .unwrap()
    }

    pub(crate) fn v3(&self) -> V3 {
        V3::new(self.store.address())
    }

    pub(crate) fn metric(&self, name: &str) -> usize {
        let page = request(self.store.address(), "GET", "/metrics", &[], b"")
            .unwrap()
            .text();
        page.lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
            .unwrap()
    }

    async fn grpc(&self) -> Grpc {
        Grpc::connect(self.store.address(), WINDOW).await
    }
}

pub(crate) fn txn_of(count: usize, operation: impl Into<RequestOp>) -> TxnRequest {
    TxnRequest {
        success: vec![operation.into(); count],
        ..TxnRequest::default()
    }
}

#[track_caller]
fn expect_only(errors: &[String], text: &str) {
    assert!(
        !errors.is_empty() && errors.iter().all(|error| error.contains(text)),
        "{errors:?}"
    );
}

#[tokio::test]
async fn concurrent_puts_stop_at_the_quota_of_the_cgroup_and_a_full_store_is_cleaned_up() {
    let mut member = Limited::start();
    assert_eq!(member.metric("etcd_server_quota_backend_bytes"), LIMIT / 4);
    let client = member.grpc().await;
    assert!(
        client
            .errors_of(1, "KV/Put", framed(&put("k", 1_400_000)))
            .await
            .is_empty()
    );
    let again = PutRequest {
        ignore_value: true,
        ..put("k", 0)
    };
    expect_only(
        &client.errors_of(2_000, "KV/Put", framed(&again)).await,
        "database space exceeded",
    );
    assert!(member.metric("berth_memory_keys_bytes") <= LIMIT / 4 + 4096);

    let value = "v".repeat(1_400_000);
    let refused = (0..40)
        .map(|number| member.v2("PUT", &format!("big/{number}"), &value))
        .find(|response| response.status != 201);
    assert!(refused.unwrap().text().contains("--memory-budget"));
    member.store.kill();
    member.store.restart();
    assert_eq!(member.v2("DELETE", "big?recursive=true", "").status, 200);
    let deleted = member.v3().ok("kv/deleterange", &json!({"key": base64("k")}));
    member.v3().ok(
        "kv/compaction",
        &json!({"revision": deleted["header"]["revision"]}),
    );
    member.v3().put("k", &value).unwrap();
    assert_eq!(member.v2("PUT", "big/0", &value).status, 201);
}

#[tokio::test]
async fn honest_clients_wait_for_memory_and_all_succeed() {
    let member = Limited::start();
    let client = member.grpc().await;
    for (count, method, request) in [
        (100, "KV/Put", framed(&put("k", 1_000_000))),
        (6_000, "KV/Put", framed(&put("small", 10))),
        (200, "KV/Range", framed(&range("k", ""))),
    ] {
        assert_eq!(client.errors_of(count, method, request).await, [""; 0]);
    }
    let mut watches = tokio::task::JoinSet::new();
    for _ in 0..500 {
        watches.spawn(read(
            client
                .begin("Watch/Watch", framed(&watch("k")), false)
                .await
                .unwrap(),
            1_400_000,
        ));
    }
    assert!(
        client
            .errors_of(1, "KV/Put", framed(&put("k", 1_400_000)))
            .await
            .is_empty()
    );
    assert!(
        watches
            .join_all()
            .await
            .into_iter()
            .all(|bytes| bytes.unwrap() >= 1_400_000)
    );
}

#[tokio::test]
async fn a_transaction_is_bounded_in_parts_work_and_response() {
    let member = Limited::start();
    let client = member.grpc().await;
    let success = (0..128)
        .map(|number| put(&format!("k{number}"), 10_000).into())
        .collect();
    let fill = TxnRequest {
        success,
        ..TxnRequest::default()
    };
    assert!(client.errors_of(1, "KV/Txn", framed(&fill)).await.is_empty());
    let compare = Compare {
        key: "k".into(),
        range_end: "l".into(),
        value: Some(vec![0; 256].into()),
        ..Compare::default()
    };
    let costly = |copies| {
        let conditions = TxnRequest {
            compare: vec![compare.clone(); 64],
            ..TxnRequest::default()
        };
        let mut txn = txn_of(copies, conditions);
        txn.failure.push(put("done", 1).into());
        txn
    };
    for (txn, text) in [
        (
            txn_of(32, txn_of(32, txn_of(32, range("k0", "")))),
            "too many operations",
        ),
        (costly(64), "too many keys"),
        (txn_of(128, range("k", "l")), "more than 64 MiB"),
    ] {
        expect_only(&client.errors_of(1, "KV/Txn", framed(&txn)).await, text);
    }
    assert!(client.errors_of(3, "KV/Txn", framed(&costly(2))).await.is_empty());
    let refused = member
        .v3()
        .call("kv/txn", &json!({"compare": vec![json!({}); 100_000]}));
    assert!(refused.unwrap_err().contains("too many operations"));
}

#[test]
fn waiters_and_announced_bodies_take_no_room_and_a_deadline_ends_a_wait() {
    let member = Limited::start();
    let (address, v3) = (member.store.address(), member.v3());
    let lock = |lease: u8| {
        v3.ok("lease/grant", &json!({"ID": lease, "TTL": 600}));
        json!({"name": base64("job"), "lease": lease})
    };
    v3.ok("lock/lock", &lock(1));
    let late = request(
        address,
        "POST",
        "/v3/lock/lock",
        &[("Grpc-Timeout", "200m")],
        lock(2).to_string().as_bytes(),
    );
    assert_eq!(late.unwrap().status, 504);
    eventually("the waiter's key to go", TIMEOUT, || {
        v3.get("job/2").unwrap().is_none().then_some(())
    });

    let body = lock(3).to_string();
    let head = "POST /v3/lock/lock HTTP/1.1\r\nHost: a\r\n";
    let _waiters = crowd(
        address,
        60,
        format!(
            "{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
            body.len()
        )
        .as_bytes(),
    );
    let _silent = crowd(
        address,
        60,
        format!("{head}Content-Length: 2000000\r\n\r\n{{").as_bytes(),
    );
    eventually("a waiter", TIMEOUT, || v3.get("job/3").unwrap());
    v3.put("large", &"v".repeat(1_000_000)).unwrap();
    assert!(member.metric("berth_memory_clients_bytes") < 8 << 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn stalled_readers_of_snapshots_time_out() {
    let member = Limited::start();
    member.v3().put("large", &"v".repeat(1_000_000)).unwrap();
    let (stalled, request) = (
        Grpc::connect(member.store.address(), 0).await,
        framed(&berth_etcd3::Empty {}),
    );
    let mut bodies = Vec::new();
    for _ in 0..2 {
        bodies.push(
            stalled
                .begin("Maintenance/Snapshot", request.clone(), true)
                .await
                .unwrap()
                .await
                .unwrap()
                .into_body(),
        );
    }
    let backup = || {
        berth_harness::request(member.store.address(), "GET", "/berth/backup", &[], b"")
            .unwrap()
            .status
    };
    assert_eq!(backup(), 503);
    assert!(bodies[0].data().await.unwrap().is_err());
    eventually("a backup", TIMEOUT, || (backup() == 200).then_some(()));
}

#[test]
fn a_failed_comparison_quotes_only_the_beginning_of_a_long_value() {
    let member = Limited::start();
    assert_eq!(member.v2("PUT", "k", &"v".repeat(1_400_000)).status, 201);
    let error = member.v2("PUT", "k?prevValue=x", "y").text();
    assert!(error.contains(&format!("[x != {}...]", "v".repeat(1_024))));
}

#[test]
fn a_store_whose_v2_keys_fill_their_share_is_unhealthy() {
    let scratch = Scratch::new();
    let store = Store::start(
        &wrapped(&scratch, "exec $B \"$@\" --memory-budget 128m"),
        &scratch,
    );
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let status = |method, target, body: &str| {
        request(store.address(), method, target, &form, body.as_bytes())
            .unwrap()
            .status
    };
    for bytes in [1_000_000, 30_000] {
        let body = format!("value={}", "v".repeat(bytes));
        assert!((0..50).any(|_| status("POST", "/v2/keys/big", &body) == 503));
    }
    assert_eq!(status("GET", "/health", ""), 503);
    assert_eq!(status("DELETE", "/v2/keys/big?recursive=true", ""), 200);
    assert_eq!(status("GET", "/health", ""), 200);
}

#[test]
fn the_list_of_users_is_limited_although_it_repeats_their_roles() {
    let member = Limited::start();
    let send = |method, path: &str, body: serde_json::Value| {
        request(
            member.store.address(),
            method,
            &format!("/v2/auth/{path}"),
            &[],
            body.to_string().as_bytes(),
        )
        .unwrap()
    };
    let patterns: Vec<String> = (0..1_000).map(|number| format!("/{number:0200}")).collect();
    assert_eq!(
        send(
            "PUT",
            "roles/big",
            json!({"role": "big", "permissions": {"kv": {"read": patterns}}})
        )
        .status,
        201
    );
    for number in 0..90 {
        let name = format!("user{number}");
        member.v3().ok(
            "auth/user/add",
            &json!({"name": name, "options": {"no_password": true}}),
        );
        member
            .v3()
            .ok("auth/user/grant", &json!({"user": name, "role": "big"}));
    }
    assert!(send("GET", "users", json!({})).text().contains("exceeds 16 MiB"));
    assert_eq!(send("GET", "users/user0", json!({})).status, 200);
}
