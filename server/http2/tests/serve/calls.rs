//! Calls by h2's client, which checks the server's frames and windows.

use crate::service::{FAILURE_BYTES, PIECE_BYTES, Server, settle, soon};
use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use http::request::Builder as Head;
use http::{HeaderMap, HeaderValue, Request};

async fn connect(builder: &Builder, socket_bytes: usize) -> (Server, SendRequest<Bytes>) {
    let (server, socket) = Server::start(socket_bytes);
    let (client, connection) = builder.handshake(socket).await.expect("a handshake");
    tokio::spawn(connection);
    settle().await;
    (server, client)
}

async fn usual() -> (Server, SendRequest<Bytes>) {
    connect(&Builder::new(), 1 << 16).await
}

fn head(path: &str) -> Head {
    Request::post(format!("http://server{path}")).header("content-type", "application/grpc+proto")
}

async fn begin(client: &SendRequest<Bytes>, head: Head) -> (ResponseFuture, SendStream<Bytes>) {
    let mut client = soon(client.clone().ready()).await.expect("room for a call");
    client
        .send_request(head.body(()).expect("a head"), false)
        .expect("a call")
}

/// The bytes of an answer, and the fields that have its status.
async fn read(answer: ResponseFuture) -> Result<(Vec<u8>, HeaderMap), h2::Error> {
    let ((head, mut body), mut bytes) = (soon(answer).await?.into_parts(), Vec::new());
    assert_eq!(head.headers["content-type"], "application/grpc");
    while let Some(data) = soon(body.data()).await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        bytes.extend_from_slice(&data);
    }
    Ok((bytes, body.trailers().await?.unwrap_or(head.headers)))
}

async fn call(
    client: &SendRequest<Bytes>,
    head: Head,
    bytes: &[u8],
) -> Result<(Vec<u8>, HeaderMap), h2::Error> {
    let (answer, mut request) = begin(client, head).await;
    request.send_data(Bytes::copy_from_slice(bytes), true)?;
    read(answer).await
}

async fn echoes(client: &SendRequest<Bytes>, length: usize) {
    let sent: Vec<u8> = (0..length).map(|at| (at % 251).to_le_bytes()[0]).collect();
    let (bytes, status) = call(client, head("/echo"), &sent).await.expect("an answer");
    assert!(
        bytes == sent && status["grpc-status"] == "0",
        "{length} bytes: {status:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn calls_at_once_pass_through_windows_sockets_and_tables_of_any_size() {
    for (window, socket_bytes, table, longest) in [
        (65_535, 1 << 16, 4_096, 3 << 20),
        (1 << 30, 1 << 20, 100, 3 << 20),
        (100, 7, 0, 20_000),
    ] {
        let mut builder = Builder::new();
        builder.initial_window_size(window).header_table_size(table);
        builder.initial_connection_window_size(window.max(65_535));
        let (server, client) = connect(&builder, socket_bytes).await;
        let lengths = [0, 1, 16_384, 16_385, longest, longest / 2, longest / 3];
        for _ in 0..2 {
            join_all(lengths.map(|length| echoes(&client, length))).await;
        }
        assert_eq!(server.calls(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn more_calls_than_a_task_may_serve_at_a_time_are_all_answered() {
    let (_server, client) = usual().await;
    // h2 takes thousands of shorter frames that it has not read yet for an attack.
    let sent = [7; 256];
    for answer in join_all((0..3_000).map(|_| call(&client, head("/busy"), &sent))).await {
        assert_eq!(answer.expect("an answer").0, sent);
    }
}

#[tokio::test(start_paused = true)]
async fn metadata_of_every_byte_arrives_while_the_table_turns_over() {
    let (_server, client) = usual().await;
    let allowed: Vec<u8> = (0..=u8::MAX)
        .filter(|byte| HeaderValue::from_bytes(&[*byte]).is_ok())
        .collect();
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..600 {
        random.seed(round % 200 / 2);
        let length = [1, 2, 30, 300, 5_000][random.usize(..5)];
        let value: Vec<u8> = (0..length)
            .map(|_| allowed[random.usize(..allowed.len())])
            .collect();
        let head = head("/metadata").header(format!("name-{}", round % 3), &value[..]);
        assert_eq!(call(&client, head, b"").await.expect("an answer").0, value);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_stands_in_the_head_or_behind_the_messages() {
    let mut builder = Builder::new();
    let (_server, client) = connect(builder.max_header_list_size(1 << 20), 1 << 16).await;
    for (path, expected) in [("/fail", ""), ("/late", "a"), ("/fail", "")] {
        let (bytes, status) = call(&client, head(path), b"").await.expect("an answer");
        assert_eq!(
            (&bytes[..], status["grpc-message"].len()),
            (expected.as_bytes(), FAILURE_BYTES)
        );
        assert_eq!(status["grpc-status"], "5");
        echoes(&client, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_no_call_is_refused_and_the_connection_goes_on() {
    let (_server, client) = usual().await;
    let (answer, _request) = begin(&client, Request::get("http://server/v2/keys")).await;
    assert_eq!(
        read(answer).await.expect_err("a reset").reason(),
        Some(Reason::HTTP_1_1_REQUIRED)
    );
    let (answer, _request) = begin(&client, head("/echo").header("token", "t".repeat(20_000))).await;
    let status = read(answer).await.expect("an answer").1;
    assert_eq!(status["grpc-message"], "the metadata has more than 16 KiB");
    echoes(&client, 1).await;
}

#[tokio::test(start_paused = true)]
async fn calls_that_do_not_read_or_are_not_read_hold_up_no_other() {
    let mut builder = Builder::new();
    let (server, client) = connect(builder.initial_connection_window_size(1 << 20), 1 << 16).await;
    for round in 1..=5 {
        let unread = begin(&client, head("/endless")).await;
        let mut deaf = begin(&client, head("/deaf")).await;
        deaf.1
            .send_data(vec![0; 2 << 20].into(), false)
            .expect("a request");
        settle().await;
        assert_eq!(server.calls(), 2);
        if round == 1 {
            assert_eq!(
                server.pieces(),
                65_535_usize.div_ceil(PIECE_BYTES),
                "only what fills the window"
            );
        }
        echoes(&client, 2 << 20).await;
        // Their bytes come back to the connection's window, or the next rounds would hang.
        deaf.1.send_reset(Reason::CANCEL);
        drop((unread, deaf));
        settle().await;
        assert_eq!(server.calls(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_call_gets_its_turn_beside_endless_ones() {
    let mut builder = Builder::new();
    let (_server, client) = connect(builder.initial_window_size(1 << 30), 1 << 16).await;
    for _ in 0..3 {
        let (answer, _) = begin(&client, head("/endless")).await;
        tokio::spawn(async move {
            let mut body = answer.await.expect("an answer").into_body();
            for _ in 0..5_000 {
                let data = body.data().await.expect("no end").expect("data");
                body.flow_control().release_capacity(data.len()).expect("room");
            }
            unreachable!("the short call has had no turn");
        });
    }
    echoes(&client, 100_000).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_ends_finishes_its_calls_and_takes_no_more() {
    let (server, client) = usual().await;
    let (answer, mut request) = begin(&client, head("/echo")).await;
    server.shut_down.notify_one();
    settle().await;
    assert!(
        client
            .clone()
            .ready()
            .await
            .expect_err("no more calls")
            .is_go_away()
    );
    assert!(!server.ended.is_finished());
    request.send_data("last".into(), true).expect("a request");
    assert_eq!(read(answer).await.expect("an answer").0, b"last");
    soon(server.ended).await.expect("no panic").expect("a good end");
}
