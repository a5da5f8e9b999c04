//! Runs a member in a 512 MiB cgroup and sends requests that could push it over that limit.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_etcd3::kv::{Compare, PutRequest, RequestOp, TxnRequest};
use berth_harness::{Response, Scratch, Store, V3JsonClient, base64, eventually, need_root, request};
use serde_json::json;

use crate::grpc::{GrpcConnection, encode_grpc_frame, put_request, range_request, read_response_bytes, watch_request};
use crate::raw::{open_connections, wrapper_script};

const MEMORY_LIMIT: usize = 512 << 20;
pub(crate) const HTTP2_WINDOW: u32 = 1 << 20;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

struct Cgroup(PathBuf);

impl Drop for Cgroup {
    fn drop(&mut self) {
        eventually("the cgroup to be removed", TIMEOUT, || {
            std::fs::remove_dir(&self.0).ok()
        });
    }
}

/// A store that is OOM-killed if it uses more than [`MEMORY_LIMIT`].
pub(crate) struct MemoryLimitedStore {
    pub(crate) store: Store,
    _cgroup: Cgroup,
    _scratch: Scratch,
}

impl MemoryLimitedStore {
    pub(crate) fn start() -> MemoryLimitedStore {
        Self::start_with(&[])
    }

    fn start_with(flags: &[&str]) -> MemoryLimitedStore {
        need_root();
        let (scratch, v1) = (Scratch::new(), Path::new("/sys/fs/cgroup/memory"));
        let (parent, file) = if v1.exists() {
            (v1, "memory.limit_in_bytes")
        } else {
            (v1.parent().unwrap(), "memory.max")
        };
        let cgroup = Cgroup(parent.join(scratch.name()));
        std::fs::create_dir(&cgroup.0).unwrap();
        std::fs::write(cgroup.0.join(file), MEMORY_LIMIT.to_string()).unwrap();
        let berth = wrapper_script(
            &scratch,
            &format!("echo $$ > {}/cgroup.procs && exec $B \"$@\"", cgroup.0.display()),
        );
        MemoryLimitedStore {
            store: Store::start_in(&berth, &scratch.join("store"), flags),
            _cgroup: cgroup,
            _scratch: scratch,
        }
    }

    pub(crate) fn v2_request(&self, method: &str, key: &str, value: &str) -> Response {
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

    pub(crate) fn v3_client(&self) -> V3JsonClient {
        V3JsonClient::new(self.store.address())
    }

    pub(crate) fn metric(&self, name: &str) -> usize {
        let metrics = request(self.store.address(), "GET", "/metrics", &[], b"")
            .unwrap()
            .text();
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
            .unwrap()
    }

    async fn connect_grpc(&self) -> GrpcConnection {
        GrpcConnection::connect(self.store.address(), HTTP2_WINDOW).await
    }
}

pub(crate) fn txn_with_repeated_op(count: usize, operation: impl Into<RequestOp>) -> TxnRequest {
    TxnRequest {
        success: vec![operation.into(); count],
        ..TxnRequest::default()
    }
}

#[track_caller]
fn assert_all_errors_contain(errors: &[String], text: &str) {
    assert!(
        !errors.is_empty() && errors.iter().all(|error| error.contains(text)),
        "{errors:?}"
    );
}

#[tokio::test]
async fn concurrent_puts_stop_at_cgroup_derived_quota_and_deletes_free_space() {
    let mut member = MemoryLimitedStore::start();
    assert_eq!(member.metric("etcd_server_quota_backend_bytes"), MEMORY_LIMIT / 4);
    let client = member.connect_grpc().await;
    assert!(
        client
            .concurrent_call_errors(1, "KV/Put", encode_grpc_frame(&put_request("k", 1_400_000)))
            .await
            .is_empty()
    );
    let again = PutRequest {
        ignore_value: true,
        ..put_request("k", 0)
    };
    assert_all_errors_contain(
        &client
            .concurrent_call_errors(2_000, "KV/Put", encode_grpc_frame(&again))
            .await,
        "database space exceeded",
    );
    assert!(member.metric("berth_memory_keys_bytes") <= MEMORY_LIMIT / 4 + 4096);

    let value = "v".repeat(1_400_000);
    let refused = (0..40)
        .map(|number| member.v2_request("PUT", &format!("big/{number}"), &value))
        .find(|response| response.status != 201);
    assert!(refused.unwrap().text().contains("--memory-budget"));
    member.store.kill();
    member.store.restart();
    assert_eq!(member.v2_request("DELETE", "big?recursive=true", "").status, 200);
    let deleted = member.v3_client().ok("kv/deleterange", &json!({"key": base64("k")}));
    member
        .v3_client()
        .ok("kv/compaction", &json!({"revision": deleted["header"]["revision"]}));
    member.v3_client().put("k", &value).unwrap();
    assert_eq!(member.v2_request("PUT", "big/0", &value).status, 201);
}

#[tokio::test]
async fn well_behaved_clients_wait_for_memory_and_all_succeed() {
    let member = MemoryLimitedStore::start();
    let client = member.connect_grpc().await;
    for (count, method, request) in [
        (100, "KV/Put", encode_grpc_frame(&put_request("k", 1_000_000))),
        (6_000, "KV/Put", encode_grpc_frame(&put_request("small", 10))),
        (200, "KV/Range", encode_grpc_frame(&range_request("k", ""))),
    ] {
        assert_eq!(client.concurrent_call_errors(count, method, request).await, [""; 0]);
    }
    let mut watches = tokio::task::JoinSet::new();
    for _ in 0..500 {
        watches.spawn(read_response_bytes(
            client
                .start_call("Watch/Watch", encode_grpc_frame(&watch_request("k")), false)
                .await
                .unwrap(),
            1_400_000,
        ));
    }
    assert!(
        client
            .concurrent_call_errors(1, "KV/Put", encode_grpc_frame(&put_request("k", 1_400_000)))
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
async fn transactions_have_limits_on_operation_count_cost_and_response_size() {
    let member = MemoryLimitedStore::start();
    let client = member.connect_grpc().await;
    let success = (0..128)
        .map(|number| put_request(&format!("k{number}"), 10_000).into())
        .collect();
    let fill = TxnRequest {
        success,
        ..TxnRequest::default()
    };
    assert!(
        client
            .concurrent_call_errors(1, "KV/Txn", encode_grpc_frame(&fill))
            .await
            .is_empty()
    );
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
        let mut txn = txn_with_repeated_op(copies, conditions);
        txn.failure.push(put_request("done", 1).into());
        txn
    };
    for (txn, text) in [
        (
            txn_with_repeated_op(
                32,
                txn_with_repeated_op(32, txn_with_repeated_op(32, range_request("k0", ""))),
            ),
            "too many operations",
        ),
        (costly(64), "too many keys"),
        (txn_with_repeated_op(128, range_request("k", "l")), "more than 64 MiB"),
    ] {
        assert_all_errors_contain(
            &client
                .concurrent_call_errors(1, "KV/Txn", encode_grpc_frame(&txn))
                .await,
            text,
        );
    }
    assert!(
        client
            .concurrent_call_errors(3, "KV/Txn", encode_grpc_frame(&costly(2)))
            .await
            .is_empty()
    );
    let refused = member
        .v3_client()
        .call("kv/txn", &json!({"compare": vec![json!({}); 100_000]}));
    assert!(refused.unwrap_err().contains("too many operations"));
}

#[test]
fn lock_waiters_and_unsent_bodies_reserve_no_memory_and_deadline_cancels_wait() {
    let member = MemoryLimitedStore::start();
    let (address, v3) = (member.store.address(), member.v3_client());
    let lock = |lease: u8| {
        v3.ok("lease/grant", &json!({"ID": lease, "TTL": 600}));
        json!({"name": base64("job"), "lease": lease})
    };
    v3.ok("lock/lock", &lock(1));
    let timed_out = request(
        address,
        "POST",
        "/v3/lock/lock",
        &[("Grpc-Timeout", "200m")],
        lock(2).to_string().as_bytes(),
    );
    assert_eq!(timed_out.unwrap().status, 504);
    eventually("the waiter's key to be deleted", TIMEOUT, || {
        v3.get("job/2").unwrap().is_none().then_some(())
    });

    let body = lock(3).to_string();
    let head = "POST /v3/lock/lock HTTP/1.1\r\nHost: a\r\n";
    let _waiters = open_connections(
        address,
        60,
        format!(
            "{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
            body.len()
        )
        .as_bytes(),
    );
    let _silent = open_connections(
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
    let member = MemoryLimitedStore::start();
    member.v3_client().put("large", &"v".repeat(1_000_000)).unwrap();
    let (stalled, request) = (
        GrpcConnection::connect(member.store.address(), 0).await,
        encode_grpc_frame(&berth_etcd3::Empty {}),
    );
    let mut bodies = Vec::new();
    for _ in 0..2 {
        bodies.push(
            stalled
                .start_call("Maintenance/Snapshot", request.clone(), true)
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
fn failed_comparison_truncates_long_value_in_error() {
    let member = MemoryLimitedStore::start();
    assert_eq!(member.v2_request("PUT", "k", &"v".repeat(1_400_000)).status, 201);
    let error = member.v2_request("PUT", "k?prevValue=x", "y").text();
    assert!(error.contains(&format!("[x != {}...]", "v".repeat(1_024))));
}

#[test]
fn store_is_unhealthy_when_v2_keys_exhaust_their_memory_budget() {
    let scratch = Scratch::new();
    let store = Store::start(
        &wrapper_script(&scratch, "exec $B \"$@\" --memory-budget 128m"),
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
fn concurrent_grants_on_a_large_role_stay_within_the_budget() {
    let member = MemoryLimitedStore::start();
    let address = member.store.address();
    // JSON responses escape `<` to six bytes, so each is 1.4 MB.
    let patterns: Vec<String> = (0..1_000).map(|number| format!("/{number:<<230}")).collect();
    let role = json!({"role": "big", "permissions": {"kv": {"read": patterns}}}).to_string();
    assert_eq!(
        request(address, "PUT", "/v2/auth/roles/big", &[], role.as_bytes())
            .unwrap()
            .status,
        201
    );
    crate::hostile::raise_connection_limit(1_000);
    let grants = (0..1_000).flat_map(|number| {
        let action = ["grant", "revoke"][number % 2];
        let body = json!({"role": "big", action: {"kv": {"write": ["/x"]}}}).to_string();
        let head = format!(
            "PUT /v2/auth/roles/big HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        open_connections(address, 1, (head + &body).as_bytes())
    });
    for socket in grants.collect::<Vec<_>>() {
        // Wait for the response, or for the member to close the connection to free memory.
        drop(socket.peek(&mut [0]));
    }
    assert_eq!(member.v2_request("PUT", "k", "v").status, 201);
}

#[test]
fn user_list_response_size_is_limited_when_many_users_share_roles() {
    let member = MemoryLimitedStore::start();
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
        member.v3_client().ok(
            "auth/user/add",
            &json!({"name": name, "options": {"no_password": true}}),
        );
        member
            .v3_client()
            .ok("auth/user/grant", &json!({"user": name, "role": "big"}));
    }
    assert!(send("GET", "users", json!({})).text().contains("exceeds 16 MiB"));
    assert_eq!(send("GET", "users/user0", json!({})).status, 200);
    let repeated = json!({"user": "u", "password": "p", "roles": vec!["big"; 1_000]});
    assert_eq!(send("PUT", "users/u", repeated).status, 200);
    assert_eq!(
        send("GET", "users/u", json!({})).json()["roles"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn roles_per_user_are_limited_and_leases_need_access_to_every_key() {
    let member = MemoryLimitedStore::start();
    let client = member.v3_client();
    client.ok("auth/role/add", &json!({"name": "r"}));
    for number in [1, 3] {
        client.ok(
            "auth/role/grant",
            &json!({"name": "r", "perm": {"permType": "READWRITE", "key": base64(number.to_string())}}),
        );
    }
    for (path, body) in [
        (
            "users/u",
            json!({"user": "u", "password": "p", "roles": vec!["r"; 1_000]}),
        ),
        ("users/root", json!({"user": "root", "password": "p"})),
        ("enable", json!({})),
    ] {
        let response = request(
            member.store.address(),
            "PUT",
            &format!("/v2/auth/{path}"),
            &[],
            body.to_string().as_bytes(),
        )
        .unwrap();
        assert!(response.status < 300, "{path}: {}", response.text());
    }
    let [root, user] = ["root", "u"].map(|name| {
        let login = client.ok("auth/authenticate", &json!({"name": name, "password": "p"}));
        V3JsonClient {
            token: login["token"].as_str().unwrap().to_owned(),
            ..member.v3_client()
        }
    });
    let granted = root.call("auth/user/grant", &json!({"user": "u", "role": "root"}));
    assert!(granted.unwrap_err().contains("at most 1000 roles"));
    user.ok("lease/grant", &json!({"ID": 7, "TTL": 600}));
    let put = |client: &V3JsonClient, key: &str| client.call("kv/put", &json!({"key": base64(key), "lease": 7}));
    for key in ["1", "3", "1"] {
        put(&user, key).unwrap();
    }
    let puts = (7..12).map(|lease| json!({"request_put": {"key": base64(format!("3{lease}")), "lease": lease}}));
    let many_leases = json!({"failure": puts.collect::<Vec<_>>()});
    root.ok(
        "auth/role/grant",
        &json!({"name": "r", "perm": {"permType": "WRITE", "key": base64("3"), "range_end": base64("4")}}),
    );
    user.ok("kv/txn", &many_leases);
    put(&root, "1\0").unwrap();
    for result in [
        put(&user, "3"),
        user.call("kv/txn", &many_leases),
        user.call("lease/revoke", &json!({"ID": 7})),
    ] {
        assert!(result.unwrap_err().contains("permission denied"));
    }
}

#[test]
fn decoded_user_requests_count_against_the_budget() {
    let member = MemoryLimitedStore::start();
    // Each request decodes to 3 MB, which it holds while it waits for its password hash.
    let body = json!({"user": "u", "password": "p", "roles": vec!["r"; 60_000]}).to_string();
    let head = format!(
        "PUT /v2/auth/users/u HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    for socket in open_connections(member.store.address(), 200, (head + &body).as_bytes()) {
        drop(socket.peek(&mut [0]));
    }
    assert_eq!(member.v2_request("PUT", "k", "v").status, 201);
}

#[test]
fn one_byte_chunks_are_charged_with_their_overhead() {
    let member = MemoryLimitedStore::start();
    let head = "PUT /v2/auth/roles/r HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    let unfinished = head.to_owned() + &"1\r\n \r\n".repeat(30_000);
    let _socket = open_connections(member.store.address(), 1, unfinished.as_bytes());
    eventually("the charge", TIMEOUT, || {
        (member.metric("berth_memory_clients_bytes") > 2 << 20).then_some(())
    });
}

#[test]
fn transactions_on_keys_with_thousands_of_v2_streams_stay_within_the_budget() {
    crate::hostile::raise_connection_limit(5_000);
    // This extends the request timeout, which the backlog could exceed on a busy machine.
    let member = MemoryLimitedStore::start_with(&["--election-timeout", "30000"]);
    let (address, keys) = (member.store.address(), ["/d/a", "/d/b"]);
    // Successive events have different sets of watchers.
    let mut streams = [("/d", 4_000), (keys[0], 1)].map(|(key, count)| {
        let watch = format!("GET /v2/keys{key}?wait=true&stream=true&recursive=true HTTP/1.1\r\nHost: a\r\n\r\n");
        open_connections(address, count, watch.as_bytes())
    });
    // The headers of a response arrive once its watch is open.
    for stream in streams.iter_mut().flatten() {
        let headers = crate::raw::read_headers(stream);
        assert!(headers.starts_with("HTTP/1.1 200"), "{headers}");
    }
    let writes: Vec<_> = (0..100)
        .map(|number| json!({"action": "set", "key": keys[number % 2], "value": "v"}))
        .collect();
    let body = json!({ "writes": writes }).to_string();
    let head = "POST /berth/transaction HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n";
    let transaction = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    // As many as the share for unapplied writes admits at once. More would wait, and fail after 30 s.
    for mut socket in open_connections(address, 190, transaction.as_bytes()) {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let headers = crate::raw::read_headers(&mut socket);
        assert!(headers.starts_with("HTTP/1.1 200"), "{headers}");
    }
    assert_eq!(member.v2_request("PUT", "k", "v").status, 201);
}

#[test]
fn long_polls_share_the_large_events_that_they_replay() {
    let member = MemoryLimitedStore::start();
    // Control characters take six bytes in JSON, so an event does not fit into a socket's buffers.
    let value = "\u{1}".repeat(900_000);
    let polls = ["a", "b"].map(|key| {
        let index = &member.v2_request("PUT", key, &value).json()["node"]["modifiedIndex"];
        format!("GET /v2/keys/{key}?wait=true&waitIndex={index} HTTP/1.1\r\nHost: a\r\n\r\n")
    });
    let sockets = (0..40).flat_map(|number| open_connections(member.store.address(), 1, polls[number % 2].as_bytes()));
    let mut sockets: Vec<_> = sockets.collect();
    for bytes in [1_000, 5_000_000] {
        for socket in &mut sockets {
            std::io::Read::read_exact(socket, &mut vec![0; bytes]).unwrap();
        }
    }
    assert_eq!(member.metric("berth_http_cut_connections_total"), 0);
}
