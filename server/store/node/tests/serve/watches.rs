//! v2 watch tests: long polls and streams.

use crate::client::{Client, Server, wait_until};

fn start_watch(server: &Server, target: &str) -> Client {
    let mut client = server.client();
    client.send(format!("GET {target} HTTP/1.1\r\nHost: t\r\n\r\n").as_bytes());
    client
}

#[test]
fn long_poll_sends_headers_immediately_then_one_event() {
    let server = Server::start();
    server.request("PUT", "/v2/keys/before", "value=1");
    let mut poll = start_watch(&server, "/v2/keys/w?wait=true");
    let head = poll.read_headers();
    assert_eq!((head.status, head.header("X-Etcd-Index")), (200, Some("4")));
    server.request("PUT", "/v2/keys/other", "value=1");
    server.request("PUT", "/v2/keys/w", "value=seen");
    server.request("PUT", "/v2/keys/w", "value=unseen");
    let event = poll.read_event().unwrap();
    assert_eq!(
        (event["node"]["value"].as_str(), event["node"]["modifiedIndex"].as_u64()),
        (Some("seen"), Some(6))
    );
    assert!(poll.read_event().is_none());
    let again = poll.request("GET", "/v2/keys/w", "");
    assert_eq!(again.json()["node"]["value"], "unseen", "the connection is reusable");
}

#[test]
fn stream_replays_history_then_live_events() {
    let server = Server::start();
    for number in 1..=300 {
        server.request("PUT", "/v2/keys/k", &format!("value={number}"));
    }
    let mut stream = start_watch(&server, "/v2/keys/k?wait=true&stream=true&waitIndex=5");
    assert_eq!(stream.read_headers().status, 200);
    server.request("PUT", "/v2/keys/k", "value=301");
    let mut seen = Vec::new();
    while seen.last().is_none_or(|value| value != "301") {
        seen.push(
            stream.read_event().unwrap()["node"]["value"]
                .as_str()
                .unwrap()
                .to_owned(),
        );
    }
    assert_eq!(
        seen,
        (2..=301).map(|number: u32| number.to_string()).collect::<Vec<_>>()
    );
}

#[test]
fn idle_watch_receives_progress_notifications() {
    let server = Server::start();
    let written = server.request("PUT", "/v2/keys/other", "value=1").json();
    let progress =
        |index: &serde_json::Value| serde_json::json!({ "action": "progress", "node": { "modifiedIndex": index } });
    let mut poll = start_watch(&server, "/v2/keys/w?wait=true&progress=1");
    let mut stream = start_watch(&server, "/v2/keys/w?wait=true&stream=true&progress=1");
    assert_eq!((poll.read_headers().status, stream.read_headers().status), (200, 200));
    assert_eq!(poll.remaining_events(), [progress(&written["node"]["modifiedIndex"])]);
    let seen = poll.request("PUT", "/v2/keys/w", "value=seen").json();
    let written = server.request("PUT", "/v2/keys/other", "value=2").json();
    let last = progress(&written["node"]["modifiedIndex"]);
    let before = std::iter::from_fn(|| stream.read_event()).take_while(|event| *event != last);
    let events: Vec<_> = before.filter(|event| event["action"] != "progress").collect();
    assert_eq!(events, [seen]);
    assert_eq!(stream.read_event(), Some(last), "progress notifications repeat");
}

#[test]
fn recursive_watch_receives_descendant_events() {
    let server = Server::start();
    let mut stream = start_watch(&server, "/v2/keys/a?wait=true&recursive=true&stream=true");
    stream.read_headers();
    for (method, target, form) in [
        ("PUT", "/v2/keys/ab", "value=1"),
        ("PUT", "/v2/keys/a/_hidden", "value=1"),
        ("PUT", "/v2/keys/a/b/c", "value=1"),
        ("DELETE", "/v2/keys/a?recursive=true", ""),
    ] {
        assert!(server.request(method, target, form).status < 300);
    }
    assert_eq!(stream.read_event().unwrap()["node"]["key"], "/a/b/c");
    let removal = stream.read_event().unwrap();
    assert_eq!(
        (removal["action"].as_str(), removal["node"]["key"].as_str()),
        (Some("delete"), Some("/a"))
    );
}

#[test]
fn cleared_history_returns_error_401_with_current_index() {
    let server = Server::start();
    let mut client = server.client();
    for number in 0..1_010 {
        client.request("PUT", "/v2/keys/many", &format!("value={number}"));
    }
    let response = client.request("GET", "/v2/keys/many?wait=true&waitIndex=5", "");
    let body = response.json();
    assert_eq!(
        (response.status, body["errorCode"].as_u64(), body["index"].as_u64()),
        (400, Some(401), Some(1_013))
    );
    assert_eq!(body["cause"], "the requested history has been cleared [14/5]");
    let kept = client.request("GET", "/v2/keys/many?wait=true&waitIndex=14", "");
    assert_eq!(kept.json()["node"]["modifiedIndex"], 14);
}

#[test]
fn client_disconnect_closes_watch() {
    let server = Server::start();
    let watchers = |server: &Server| server.request("GET", "/v2/stats/store", "").json()["watchers"].as_u64();
    let polls: Vec<Client> = (0..10)
        .map(|number| {
            let mut poll = start_watch(&server, &format!("/v2/keys/quiet{number}?wait=true"));
            poll.read_headers();
            poll
        })
        .collect();
    assert_eq!(watchers(&server), Some(10));
    drop(polls);
    wait_until("the watches to close", || (watchers(&server) == Some(0)).then_some(()));
}

#[test]
fn unread_stream_is_closed() {
    let server = Server::start();
    let mut stream = start_watch(&server, "/v2/keys/big?wait=true&stream=true");
    stream.read_headers();
    let form = format!("value={}", "x".repeat(1 << 18));
    let mut client = server.client();
    // Each event is 512 KiB. The server buffers at most 128 MiB for slow readers, and must close the watch
    // soon after reaching that.
    let ended = (0..400).any(|_| {
        client.request("PUT", "/v2/keys/big", &form);
        client.request("GET", "/v2/stats/store", "").json()["watchers"] == 0
    });
    assert!(ended, "the watch is still open");
    let mut last = 0;
    for event in stream.remaining_events() {
        let index = event["node"]["modifiedIndex"].as_u64().unwrap();
        assert!(last == 0 || index == last + 1, "{index} follows {last}");
        last = index;
    }
    assert!(last > 0);
}

#[test]
fn requests_can_be_pipelined_around_a_watch() {
    let server = Server::start();
    let mut client = server.client();
    client.send(
        b"PUT /v2/keys/a?value=1 HTTP/1.1\r\nHost: t\r\n\r\nGET /v2/keys/w?wait=true HTTP/1.1\r\nHost: t\r\n\r\n\
          GET /v2/keys/a HTTP/1.1\r\nHost: t\r\n\r\nGET /v2/ke",
    );
    assert_eq!(client.read_response(false).status, 201);
    assert_eq!(client.read_headers().status, 200);
    client.send(b"ys/none HTTP/1.1\r\nHost: t\r\n\r\n");
    server.request("PUT", "/v2/keys/w", "value=1");
    assert_eq!(client.read_event().unwrap()["node"]["key"], "/w");
    assert!(client.read_event().is_none());
    assert_eq!(client.read_response(false).json()["node"]["value"], "1");
    assert_eq!(client.read_response(false).status, 404);
}

#[test]
fn watches_work_for_old_clients_and_with_bodies() {
    let server = Server::start();
    for request in [
        "GET /v2/keys/w?wait=true HTTP/1.0\r\n\r\n",
        "GET /v2/keys/w?wait=true HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n",
        "GET /v2/keys/w?wait=true HTTP/1.1\r\nHost: t\r\nContent-Length: 3\r\n\r\nabc",
    ] {
        let mut client = server.client();
        client.send(request.as_bytes());
        let head = client.read_headers();
        assert_eq!(head.status, 200, "{request}");
        server.request("PUT", "/v2/keys/w", "value=1");
        if head.header("Transfer-Encoding").is_some() {
            assert_eq!(client.read_event().unwrap()["node"]["key"], "/w", "{request}");
            assert!(client.read_event().is_none());
        } else {
            let mut rest = String::new();
            std::io::Read::read_to_string(&mut client.reader, &mut rest).unwrap();
            assert!(
                rest.starts_with("{\"action\":\"set\"") && rest.ends_with("}\n"),
                "{rest}"
            );
        }
    }
}
