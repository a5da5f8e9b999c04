//! Tests the store and engine clients against scripted mock servers.

use std::net::SocketAddr;

use berth_sdk::{
    AttachStreams, Endpoint, EngineClient, EtcdClient, GetOptions, ImportOptions, LogsOptions, SdkError, SetOptions,
    WaitCondition, WatchOptions,
};
use berth_wire::docker::{Stream, encode_frame};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// Serves one canned response per connection and returns the requests received.
async fn start_mock_server(replies: Vec<Vec<u8>>) -> (SocketAddr, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let served = tokio::spawn(async move {
        let mut requests = Vec::new();
        for reply in replies {
            let (stream, _) = listener.accept().await.expect("a connection");
            let mut stream = BufReader::new(stream);
            requests.push(read_request(&mut stream).await);
            stream.write_all(&reply).await.expect("a written response");
            stream.shutdown().await.expect("a shutdown");
        }
        requests
    });
    (address, served)
}

/// Reads a request line and body, decoding chunked encoding.
async fn read_request(stream: &mut BufReader<TcpStream>) -> String {
    let mut headers = String::new();
    while !headers.ends_with("\r\n\r\n") {
        assert!(
            stream.read_line(&mut headers).await.expect("a line") > 0,
            "cut off: {headers}"
        );
    }
    let lower = headers.to_lowercase();
    let length = lower.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = Vec::new();
    if let Some(length) = length {
        body.resize(length.parse().expect("a number"), 0);
        stream.read_exact(&mut body).await.expect("a body");
    } else if lower.contains("transfer-encoding: chunked") {
        loop {
            let mut size = String::new();
            stream.read_line(&mut size).await.expect("a size");
            let size = usize::from_str_radix(size.trim(), 16).expect("hexadecimal digits");
            let mut chunk = vec![0; size + 2];
            stream.read_exact(&mut chunk).await.expect("a chunk");
            if size == 0 {
                break;
            }
            body.extend_from_slice(&chunk[..size]);
        }
    }
    format!(
        "{}\n{}",
        headers.lines().next().unwrap_or_default(),
        String::from_utf8_lossy(&body)
    )
}

fn http_response(status: &str, body: &str) -> Vec<u8> {
    format!(
        "HTTP/1.1 {status}\r\nX-Etcd-Index: 7\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

const GET_RESPONSE_JSON: &str =
    r#"{"action":"get","node":{"key":"/m","value":"Hello","modifiedIndex":4,"createdIndex":4}}"#;

#[tokio::test]
async fn a_value_is_read_and_written() {
    let (address, served) = start_mock_server(vec![
        http_response("200 OK", GET_RESPONSE_JSON),
        http_response("201 Created", GET_RESPONSE_JSON),
    ])
    .await;
    let client = EtcdClient::from_list(&address.to_string()).expect("a client");
    let response = client.get("/m", GetOptions::default()).await.expect("a response");
    assert_eq!(
        (response.event.node.value.as_deref(), response.index),
        (Some("Hello"), 7)
    );
    assert_eq!(response.document, GET_RESPONSE_JSON);
    let options = SetOptions {
        ttl: Some(5),
        prev_exist: Some(false),
        ..SetOptions::default()
    };
    client.set("/a b", "x&y", &options).await.expect("a response");
    let requests = served.await.expect("requests");
    assert_eq!(requests[0], "GET /v2/keys/m?sorted=true HTTP/1.1\n");
    assert_eq!(
        requests[1],
        "PUT /v2/keys/a%20b?prevExist=false HTTP/1.1\nttl=5&value=x%26y"
    );
}

#[tokio::test]
async fn store_error_has_error_code() {
    let body = r#"{"errorCode":100,"message":"Key not found","cause":"/nope","index":3}"#;
    let (address, _served) = start_mock_server(vec![http_response("404 Not Found", body)]).await;
    let client = EtcdClient::from_list(&address.to_string()).expect("a client");
    let error = client.get("/nope", GetOptions::default()).await.expect_err("an error");
    assert_eq!(error.store_code(), Some(100));
    assert_eq!(error.to_string(), "100: Key not found (/nope) [3]");
}

#[tokio::test]
async fn fails_over_when_a_member_is_down() {
    let down = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let closed_address = down.local_addr().expect("an address");
    drop(down);
    let (address, _served) = start_mock_server(vec![http_response("200 OK", GET_RESPONSE_JSON)]).await;
    let client = EtcdClient::from_list(&format!("{closed_address},{address}")).expect("a client");
    client
        .get("/m", GetOptions::default())
        .await
        .expect("a response from the second member");
    let alone = EtcdClient::from_list(&closed_address.to_string()).expect("a client");
    let error = alone
        .get("/m", GetOptions::default())
        .await
        .expect_err("a connection error");
    assert!(
        error.is_connection() && error.to_string().contains(&closed_address.to_string()),
        "{error}"
    );
}

#[tokio::test]
async fn a_write_is_not_sent_twice() {
    // The first member receives the write but never responds, so it may have been applied.
    let (silent, _first) = start_mock_server(vec![Vec::new()]).await;
    let (second, _second) = start_mock_server(vec![http_response("200 OK", GET_RESPONSE_JSON)]).await;
    let client = EtcdClient::from_list(&format!("{silent},{second}")).expect("a client");
    let error = client
        .set("/m", "x", &SetOptions::default())
        .await
        .expect_err("an unknown outcome");
    assert!(matches!(error, SdkError::Broken { .. }), "{error:?}");
}

#[tokio::test]
async fn watch_retries_after_empty_response() {
    let (address, served) = start_mock_server(vec![
        http_response("200 OK", ""),
        http_response("200 OK", GET_RESPONSE_JSON),
    ])
    .await;
    let client = EtcdClient::from_list(&address.to_string()).expect("a client");
    let options = WatchOptions {
        recursive: true,
        wait_index: Some(4),
    };
    let response = client.watch("/m", options).await.expect("an event");
    assert_eq!(response.event.node.modified_index, 4);
    let requests = served.await.expect("requests");
    assert_eq!(
        requests,
        ["GET /v2/keys/m?recursive=true&wait=true&waitIndex=4 HTTP/1.1\n"; 2]
    );
}

fn engine_client(address: SocketAddr) -> EngineClient {
    EngineClient::new(Endpoint::parse(&address.to_string(), None).expect("an address"))
}

#[tokio::test]
async fn engine_error_has_message() {
    let (address, _served) = start_mock_server(vec![
        http_response("404 Not Found", r#"{"message":"No such container: web"}"#),
        http_response("400 Bad Request", "client version 1.11 is too old\n"),
        http_response("304 Not Modified", ""),
    ])
    .await;
    let error = engine_client(address).inspect("web").await.expect_err("an error");
    assert_eq!(
        (error.engine_status(), error.to_string().as_str()),
        (Some(404), "No such container: web")
    );
    let error = engine_client(address).version().await.expect_err("an error");
    assert_eq!(error.to_string(), "client version 1.11 is too old");
    engine_client(address).start("web").await.expect("it runs already");
}

#[tokio::test]
async fn import_uploads_archive_and_reports_errors() {
    let (address, served) = start_mock_server(vec![
        http_response("200 OK", "{\"status\":\"sha256:12\"}\r\n"),
        http_response(
            "200 OK",
            "{\"status\":\"half\"}\r\n{\"errorDetail\":{\"message\":\"m\"},\"error\":\"no tar\"}\r\n",
        ),
    ])
    .await;
    let options = ImportOptions {
        reference: Some("app:1".to_owned()),
        changes: vec!["CMD a b".to_owned()],
        message: None,
    };
    let id = engine_client(address)
        .import(&b"archive"[..], &options)
        .await
        .expect("an id");
    assert_eq!(id, "sha256:12");
    let error = engine_client(address)
        .import(&b"x"[..], &ImportOptions::default())
        .await;
    assert_eq!(error.expect_err("a failure").to_string(), "no tar");
    let requests = served.await.expect("requests");
    assert_eq!(
        requests[0],
        "POST /v1.44/images/create?fromSrc=-&repo=app%3A1&changes=CMD%20a%20b HTTP/1.1\narchive"
    );
}

#[tokio::test]
async fn logs_are_demultiplexed() {
    let mut body = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n".to_vec();
    encode_frame(Stream::Stdout, b"out\n", &mut body);
    encode_frame(Stream::Stderr, b"err\n", &mut body);
    let (address, _served) = start_mock_server(vec![body]).await;
    let mut frames = engine_client(address)
        .logs("web", &LogsOptions::default())
        .await
        .expect("logs");
    let first = frames.next().await.expect("bytes").expect("a frame");
    let second = frames.next().await.expect("bytes").expect("a frame");
    assert_eq!(
        (first.stream, first.payload.as_slice()),
        (Stream::Stdout, &b"out\n"[..])
    );
    assert_eq!(
        (second.stream, second.payload.as_slice()),
        (Stream::Stderr, &b"err\n"[..])
    );
    assert!(frames.next().await.expect("the end").is_none());
}

#[tokio::test]
async fn wait_returns_exit_code() {
    let (address, _served) = start_mock_server(vec![http_response("200 OK", r#"{"StatusCode":3}"#)]).await;
    let wait = engine_client(address)
        .wait("web", WaitCondition::NextExit)
        .await
        .expect("a wait");
    assert_eq!(wait.code().await.expect("a code"), 3);
}

#[tokio::test]
async fn attach_reads_output_after_stdin_is_closed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let container = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.expect("a connection");
        let mut stream = BufReader::new(stream);
        read_request(&mut stream).await;
        let headers = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
        stream.write_all(headers).await.expect("headers");
        let mut input = Vec::new();
        stream
            .read_to_end(&mut input)
            .await
            .expect("input up to the half close");
        let mut output = Vec::new();
        encode_frame(Stream::Stdout, &input, &mut output);
        stream.write_all(&output).await.expect("output");
    });
    let streams = AttachStreams {
        stdin: true,
        stdout: true,
        stderr: true,
    };
    let mut attached = engine_client(address)
        .attach("web", streams, None)
        .await
        .expect("an attach");
    let mut input = attached.take_input().expect("the input");
    input.write_all(b"piped").await.expect("a write");
    input.shutdown().await.expect("a half close");
    let frame = attached.next().await.expect("output").expect("a frame");
    assert_eq!(frame.payload, b"piped");
    assert!(attached.next().await.expect("the end").is_none());
    container.await.expect("a container");
}
