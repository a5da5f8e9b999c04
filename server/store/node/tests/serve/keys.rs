//! Reads and writes of keys.

use crate::client::{Server, wait_until};
use std::time::{Duration, Instant};

#[test]
fn a_key_is_set_read_changed_and_deleted() {
    let server = Server::start();
    let mut client = server.client();
    let response = client.request("GET", "/v2/keys", "");
    assert_eq!(response.body, "{\"action\":\"get\",\"node\":{\"dir\":true}}\n");
    assert_eq!(response.header("X-Etcd-Index"), Some("3"));
    let response = client.request("PUT", "/v2/keys/message", "value=Hello");
    assert_eq!(response.status, 201);
    assert_eq!(
        response.body,
        "{\"action\":\"set\",\"node\":{\"key\":\"/message\",\"value\":\"Hello\",\"modifiedIndex\":4,\"createdIndex\":4}}\n"
    );
    for (name, value) in [
        ("Content-Type", "application/json"),
        ("X-Etcd-Index", "4"),
        ("X-Raft-Term", "1"),
    ] {
        assert_eq!(response.header(name), Some(value), "{response:?}");
    }
    assert!(response.header("X-Raft-Index").unwrap().parse::<u64>().unwrap() >= 4);
    assert!(u64::from_str_radix(response.header("X-Etcd-Cluster-Id").unwrap(), 16).is_ok());
    let response = client.request("GET", "/v2/keys/message", "");
    assert_eq!(
        (response.status, response.json()["node"]["value"].as_str()),
        (200, Some("Hello"))
    );
    let response = client.request("GET", "/v2/keys/message?quorum=true", "");
    assert_eq!(response.json()["node"]["value"], "Hello");
    let response = client.request("PUT", "/v2/keys/message?prevValue=Hello", "value=World");
    assert_eq!(
        (response.status, response.json()["action"].as_str()),
        (200, Some("compareAndSwap"))
    );
    let response = client.request("PUT", "/v2/keys/message?prevIndex=4", "value=x");
    assert_eq!(response.status, 412);
    assert_eq!(
        response.body,
        "{\"errorCode\":101,\"message\":\"Compare failed\",\"cause\":\"[4 != 5]\",\"index\":5}\n"
    );
    assert_eq!(response.header("X-Raft-Index"), None);
    assert_eq!(client.request("DELETE", "/v2/keys/message", "").status, 200);
    let response = client.request("GET", "/v2/keys/message", "");
    assert_eq!(response.status, 404);
    assert_eq!(
        response.body,
        "{\"errorCode\":100,\"message\":\"Key not found\",\"cause\":\"/message\",\"index\":6}\n"
    );
    assert_eq!(response.header("X-Etcd-Index"), Some("6"));
    server.stop();
}

#[test]
fn head_is_get_without_the_body() {
    let server = Server::start();
    let mut client = server.client();
    for status in [404, 200] {
        let whole = client.request("GET", "/v2/keys/k", "");
        let head = client.request("HEAD", "/v2/keys/k", "");
        assert_eq!((head.status, whole.status), (status, status));
        assert_eq!(
            head.header("Content-Length"),
            Some(whole.body.len().to_string().as_str())
        );
        assert_eq!(head.header("X-Etcd-Index"), whole.header("X-Etcd-Index"));
        client.request("PUT", "/v2/keys/k", "value=1");
    }
}

#[test]
fn concurrent_in_order_keys_are_named_by_index() {
    let server = Server::start();
    let response = server.request("POST", "/v2/keys/queue", "value=a");
    assert_eq!(
        (response.status, response.json()["node"]["key"].as_str()),
        (201, Some("/queue/00000000000000000004"))
    );
    std::thread::scope(|scope| {
        for number in 0..32 {
            let server = &server;
            scope.spawn(move || server.request("POST", "/v2/keys/queue", &format!("value={number}")));
        }
    });
    let listed = server.request("GET", "/v2/keys/queue?sorted=true", "").json();
    let keys: Vec<String> = listed["node"]["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["key"].as_str().unwrap().to_owned())
        .collect();
    let expected: Vec<String> = (4..37).map(|index| format!("/queue/{index:020}")).collect();
    assert_eq!(keys, expected);
}

#[test]
fn exactly_one_concurrent_compare_and_swap_wins() {
    let server = Server::start();
    server.request("PUT", "/v2/keys/k", "value=0");
    let statuses: Vec<u16> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..16)
            .map(|number| {
                let server = &server;
                scope.spawn(move || {
                    server
                        .request("PUT", "/v2/keys/k?prevIndex=4", &format!("value={number}"))
                        .status
                })
            })
            .collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    });
    assert_eq!(
        statuses.iter().filter(|status| **status == 200).count(),
        1,
        "{statuses:?}"
    );
    assert_eq!(
        statuses.iter().filter(|status| **status == 412).count(),
        15,
        "{statuses:?}"
    );
}

#[test]
fn key_expires_at_its_ttl_and_not_before() {
    let server = Server::start();
    let started = Instant::now();
    let set = server.request("PUT", "/v2/keys/t", "value=x&ttl=1").json();
    assert_eq!(set["node"]["ttl"], 1);
    let got = server.request("GET", "/v2/keys/t", "").json();
    assert_eq!(got["node"]["expiration"], set["node"]["expiration"]);
    wait_until("key expiry", || {
        (server.request("GET", "/v2/keys/t", "").status == 404).then_some(())
    });
    let lived = started.elapsed();
    assert!(
        lived >= Duration::from_secs(1) && lived < Duration::from_secs(3),
        "{lived:?}"
    );
    assert_eq!(server.request("GET", "/v2/stats/store", "").json()["expireCount"], 1);
}

#[test]
fn body_is_parsed_only_with_form_content_type() {
    let server = Server::start();
    let mut client = server.client();
    client.send(
        b"PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\nContent-Type: application/json\r\nContent-Length: 7\r\n\r\nvalue=x",
    );
    assert_eq!(client.read_response(false).json()["node"]["value"], "");
    client.send(b"PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\n\r\n");
    assert_eq!(client.read_response(false).json()["node"]["value"], "");
    client.send(
        b"PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\nContent-Type: application/x-www-form-urlencoded; =\r\nContent-Length: 7\r\n\r\nvalue=x",
    );
    let rejected = client.read_response(false);
    assert_eq!(
        (rejected.status, rejected.json()["errorCode"].as_u64()),
        (400, Some(210))
    );
    let mut client = server.client();
    client.send(
        b"PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\nContent-Type: APPLICATION/x-www-form-urlencoded; charset=utf-8\r\n\
          Transfer-Encoding: chunked\r\n\r\n6\r\nvalue=\r\n4\r\nab%2\r\n1\r\n0\r\n0\r\n\r\n",
    );
    assert_eq!(client.read_response(false).json()["node"]["value"], "ab ");
}

#[test]
fn refresh_and_no_value_on_success() {
    let server = Server::start();
    server.request("PUT", "/v2/keys/k", "value=kept&ttl=100");
    let refreshed = server
        .request("PUT", "/v2/keys/k", "refresh=true&ttl=50&prevExist=true")
        .json();
    assert_eq!(
        (refreshed["node"]["value"].as_str(), refreshed["node"]["ttl"].as_u64()),
        (Some("kept"), Some(50))
    );
    let response = server.request("PUT", "/v2/keys/new", "value=1&noValueOnSuccess=true");
    assert_eq!(
        (response.status, response.body.as_str()),
        (201, "{\"action\":\"set\"}\n")
    );
}

#[test]
fn group_commit_acknowledges_all_writes_as_writers_finish() {
    let server = Server::start();
    let write = |writer: u64| {
        let mut client = server.client();
        let index = |_| {
            client.request("PUT", &format!("/v2/keys/{writer}"), "value=1").json()["node"]["modifiedIndex"].as_u64()
        };
        (0..writer * 2)
            .map(index)
            .collect::<Option<Vec<u64>>>()
            .expect("indexes")
    };
    let mut indexes: Vec<u64> = std::thread::scope(|scope| {
        let writers: Vec<_> = (1..=40).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });
    indexes.sort_unstable();
    assert_eq!(indexes, Vec::from_iter(indexes[0]..indexes[0] + 40 * 41));
}

#[test]
fn keep_lease_keeps_an_apps_lease_but_not_an_engines() {
    let server = Server::start();
    let body = r#"{"writes": [
        {"action": "set", "key": "/_berth/leases/a", "ttl": 600},
        {"action": "set", "key": "/services/lease", "ttl": 600},
        {"action": "set", "key": "/services/web", "lease": "/_berth/leases/a"},
        {"action": "set", "key": "/services/app", "lease": "/services/lease"}]}"#;
    let head = "POST /berth/transaction HTTP/1.1\r\nHost: test\r\nContent-Type: application/json";
    let mut client = server.client();
    client.send(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes());
    assert_eq!(client.read_response(false).status, 200);
    assert_eq!(server.node().registered_keys(), ["/services/web"]);

    let save = |key: &str, fields: &str| {
        let target = format!("/v2/keys/services/{key}");
        let index = server.request("GET", &target, "").json()["node"]["modifiedIndex"].clone();
        let response = server.request("PUT", &target, &format!("value=1&ttl=9000&prevIndex={index}{fields}"));
        response.json()["node"]["ttl"].as_u64().unwrap()
    };
    assert!(save("app", "&keepLease=true") <= 600);
    assert_eq!(save("lease", "&keepLease=true"), 9_000, "it is on no lease itself");

    let unconditional = server.request("PUT", "/v2/keys/services/web", "value=2&keepLease=true");
    assert_eq!(unconditional.status, 400);
    assert_eq!(save("app", ""), 9_000);
    assert_eq!(save("web", "&keepLease=true"), 9_000, "no engine would delete it");
    assert!(server.node().registered_keys().is_empty());
}
