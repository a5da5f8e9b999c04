//! Tests the wire format and member failover of requests in the style of etcd's client.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use berth_sdk::{EtcdClient, KeysCall, MembersError, Method, SdkError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Serves one canned response per request and returns the requests received.
async fn start_mock_server(replies: Vec<(&'static str, &'static str)>) -> (SocketAddr, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let served = tokio::spawn(async move {
        let mut requests = Vec::new();
        for (status, body) in replies {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut text = String::new();
            let mut chunk = [0; 4096];
            while !text.contains("\r\n\r\n") {
                let count = stream.read(&mut chunk).await.expect("a request");
                text.push_str(&String::from_utf8_lossy(&chunk[..count]));
            }
            requests.push(text);
            let length = body.len();
            let reply = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(reply.as_bytes()).await.expect("a written response");
        }
        requests
    });
    (address, served)
}

fn store_client(addresses: &[SocketAddr]) -> EtcdClient {
    let list: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    EtcdClient::from_list(&list.join(",")).expect("a client")
}

/// An address with no listener.
async fn closed_address() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    listener.local_addr().expect("an address")
}

const SET_RESPONSE_JSON: &str =
    r#"{"action":"set","node":{"key":"/a","value":"1","modifiedIndex":7,"createdIndex":7}}"#;

#[tokio::test]
async fn request_has_credentials_and_is_passed_to_observer() {
    let (address, served) = start_mock_server(vec![("201 Created", SET_RESPONSE_JSON)]).await;
    let observed = Arc::new(Mutex::new(Vec::new()));
    let recorder = Arc::clone(&observed);
    let client = store_client(&[address])
        .with_user("root", "x")
        .with_observer(move |method, url, form| {
            let line = format!("{method} {url} {}", form.unwrap_or_default());
            recorder.lock().expect("a list").push(line);
        });
    let call = KeysCall::put("/a b").query("prevExist", false).form("value", "x y");
    let reply = client.send(&call).await.expect("a response");
    assert_eq!(reply.event.node.modified_index, 7);
    let wanted = format!("PUT http://{address}/v2/keys/a%20b?prevExist=false value=x+y");
    assert_eq!(*observed.lock().expect("a list"), [wanted]);
    let request = served.await.expect("requests").remove(0).to_lowercase();
    assert!(
        request.contains("authorization: basic cm9vddp4"),
        "the credentials are missing: {request}"
    );
}

#[tokio::test]
async fn every_member_that_was_tried_is_reported() {
    let (one, two) = (closed_address().await, closed_address().await);
    let failures = store_client(&[one, two])
        .send(&KeysCall::get("/a", false, false, false))
        .await
        .expect_err("a connection error");
    assert_eq!(failures.errors().len(), 2);
    assert!(failures.refusal().is_none());
    assert!(matches!(failures.into_error(), SdkError::NoEndpoint(texts) if texts.len() == 2));
}

#[tokio::test]
async fn store_error_is_not_retried() {
    let body = r#"{"errorCode":105,"message":"Key already exists","cause":"/a","index":9}"#;
    let (address, _served) = start_mock_server(vec![("412 Precondition Failed", body)]).await;
    let failures = store_client(&[address, closed_address().await])
        .send(&KeysCall::put("/a").query("prevExist", false))
        .await
        .expect_err("an error");
    assert_eq!(failures.refusal().and_then(SdkError::store_code), Some(105));
    assert_eq!(failures.errors().len(), 1);
    assert!(!failures.may_pass());
}

#[tokio::test]
async fn unavailable_member_is_not_tried_first_again() {
    let no_leader = r#"{"errorCode":300,"message":"Raft Internal Error","cause":"no leader","index":0}"#;
    let (one, _served) = start_mock_server(vec![("503 Service Unavailable", no_leader)]).await;
    let (two, _served) = start_mock_server(vec![
        ("200 OK", SET_RESPONSE_JSON),
        ("500 Internal Server Error", no_leader),
    ])
    .await;
    let client = store_client(&[one, two]);
    let call = KeysCall::put("/a").form("value", 1);
    let refused = client.send(&call).await.expect_err("no leader there");
    assert!(refused.may_pass());
    client.send(&call).await.expect("the other member");
    let reply = client.request(Method::PUT, "/mod/v2/lock/a").await;
    assert_eq!(reply.expect("the same again").status, 500);
    let result = client.request(Method::PUT, "/mod/v2/lock/a").await;
    assert!(result.expect_err("both servers have stopped").may_pass());
}

#[tokio::test]
async fn members_and_member_errors_are_parsed() {
    let list = r#"{"members":[{"id":"a1","name":"one","peerURLs":["http://p:1"],"clientURLs":["http://c:1"]}]}"#;
    let error_body = r#"{"message":"No such member: zz"}"#;
    let (address, served) = start_mock_server(vec![("200 OK", list), ("404 Not Found", error_body)]).await;
    let client = store_client(&[address]);
    let members = client.members().await.expect("members");
    assert_eq!((members.len(), members[0].client_urls[0].as_str()), (1, "http://c:1"));
    let refused = client.remove_member("z/z").await.expect_err("an error");
    assert!(
        matches!(&refused, MembersError::Refused { status: 404, message } if message.text().contains("zz")),
        "{refused}"
    );
    let requests = served.await.expect("requests");
    assert!(requests[1].starts_with("DELETE /v2/members/z%2Fz "), "{}", requests[1]);
}

#[tokio::test]
async fn health_accepts_string_or_boolean() {
    let replies = vec![
        ("200 OK", r#"{"health": "true"}"#),
        ("200 OK", r#"{"health":true}"#),
        ("503 Service Unavailable", r#"{"health":"false"}"#),
        ("200 OK", "fine"),
    ];
    let (address, _served) = start_mock_server(replies).await;
    let client = store_client(&[address]);
    let endpoint = client.endpoints().next().expect("an endpoint").clone();
    assert!(client.health(&endpoint).await.expect("a string"));
    assert!(client.health(&endpoint).await.expect("a boolean"));
    assert!(!client.health(&endpoint).await.expect("a string"));
    assert!(client.health(&endpoint).await.is_err());
}
