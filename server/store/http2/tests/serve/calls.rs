//! Tests using the `h2` client, which validates the server's frames and flow control.

use crate::service::{CHUNK_BYTES, ERROR_MESSAGE_BYTES, Server, wait_until_idle, within_timeout};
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
    wait_until_idle().await;
    (server, client)
}

async fn connect_default() -> (Server, SendRequest<Bytes>) {
    connect(&Builder::new(), 1 << 16).await
}

fn grpc_request(path: &str) -> Head {
    Request::post(format!("http://server{path}")).header("content-type", "application/grpc+proto")
}

async fn start_call(client: &SendRequest<Bytes>, builder: Head) -> (ResponseFuture, SendStream<Bytes>) {
    let mut client = within_timeout(client.clone().ready())
        .await
        .expect("capacity for a call");
    client
        .send_request(builder.body(()).expect("a valid request"), false)
        .expect("a call")
}

/// Reads a response, and returns its body and the header fields that carry its status.
async fn read_response(response: ResponseFuture) -> Result<(Vec<u8>, HeaderMap), h2::Error> {
    let ((head, mut body), mut bytes) = (within_timeout(response).await?.into_parts(), Vec::new());
    assert_eq!(head.headers["content-type"], "application/grpc");
    while let Some(data) = within_timeout(body.data()).await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        bytes.extend_from_slice(&data);
    }
    Ok((bytes, body.trailers().await?.unwrap_or(head.headers)))
}

async fn send_and_read_response(
    client: &SendRequest<Bytes>,
    builder: Head,
    bytes: &[u8],
) -> Result<(Vec<u8>, HeaderMap), h2::Error> {
    let (response, mut request) = start_call(client, builder).await;
    request.send_data(Bytes::copy_from_slice(bytes), true)?;
    read_response(response).await
}

async fn assert_echoes(client: &SendRequest<Bytes>, length: usize) {
    let sent: Vec<u8> = (0..length).map(|at| (at % 251).to_le_bytes()[0]).collect();
    let (bytes, status) = send_and_read_response(client, grpc_request("/echo"), &sent)
        .await
        .expect("a response");
    assert!(
        bytes == sent && status["grpc-status"] == "0",
        "{length} bytes: {status:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_work_with_any_window_socket_and_table_size() {
    for (window, socket_bytes, table, max_length) in [
        (65_535, 1 << 16, 4_096, 3 << 20),
        (1 << 30, 1 << 20, 100, 3 << 20),
        (100, 7, 0, 20_000),
    ] {
        let mut builder = Builder::new();
        builder.initial_window_size(window).header_table_size(table);
        builder.initial_connection_window_size(window.max(65_535));
        let (server, client) = connect(&builder, socket_bytes).await;
        let lengths = [0, 1, 16_384, 16_385, max_length, max_length / 2, max_length / 3];
        for _ in 0..2 {
            join_all(lengths.map(|length| assert_echoes(&client, length))).await;
        }
        assert_eq!(server.live_call_count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_beyond_the_task_budget_all_complete() {
    let (_server, client) = connect_default().await;
    // Send 256 bytes per call: the `h2` client treats thousands of unread frames smaller than that as an attack.
    let sent = [7; 256];
    for response in join_all((0..3_000).map(|_| send_and_read_response(&client, grpc_request("/busy"), &sent))).await {
        assert_eq!(response.expect("a response").0, sent);
    }
}

#[tokio::test(start_paused = true)]
async fn arbitrary_metadata_survives_dynamic_table_evictions() {
    let (_server, client) = connect_default().await;
    let allowed: Vec<u8> = (0..=u8::MAX)
        .filter(|byte| HeaderValue::from_bytes(&[*byte]).is_ok())
        .collect();
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..600 {
        random.seed(round % 200 / 2);
        let length = [1, 2, 30, 300, 5_000][random.usize(..5)];
        let value: Vec<u8> = (0..length).map(|_| allowed[random.usize(..allowed.len())]).collect();
        let request = grpc_request("/metadata").header(format!("name-{}", round % 3), &value[..]);
        assert_eq!(
            send_and_read_response(&client, request, b"")
                .await
                .expect("a response")
                .0,
            value
        );
    }
}

#[tokio::test(start_paused = true)]
async fn error_status_is_sent_in_headers_or_trailers() {
    let mut builder = Builder::new();
    let (_server, client) = connect(builder.max_header_list_size(1 << 20), 1 << 16).await;
    for (path, expected) in [("/fail", ""), ("/late", "a"), ("/fail", "")] {
        let (bytes, status) = send_and_read_response(&client, grpc_request(path), b"")
            .await
            .expect("a response");
        assert_eq!(
            (&bytes[..], status["grpc-message"].len()),
            (expected.as_bytes(), ERROR_MESSAGE_BYTES)
        );
        assert_eq!(status["grpc-status"], "5");
        assert_echoes(&client, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_request_is_rejected_without_closing_the_connection() {
    let (_server, client) = connect_default().await;
    let (response, _request) = start_call(&client, Request::get("http://server/v2/keys")).await;
    assert_eq!(
        read_response(response).await.expect_err("a reset").reason(),
        Some(Reason::HTTP_1_1_REQUIRED)
    );
    let (response, _request) = start_call(&client, grpc_request("/echo").header("token", "t".repeat(20_000))).await;
    let status = read_response(response).await.expect("a response").1;
    assert_eq!(status["grpc-message"], "the metadata has more than 16 KiB");
    assert_echoes(&client, 1).await;
}

#[tokio::test(start_paused = true)]
async fn stalled_calls_do_not_block_other_calls() {
    let mut builder = Builder::new();
    let (server, client) = connect(builder.initial_connection_window_size(1 << 20), 1 << 16).await;
    for round in 1..=5 {
        let unread = start_call(&client, grpc_request("/endless")).await;
        let mut not_reading = start_call(&client, grpc_request("/deaf")).await;
        not_reading
            .1
            .send_data(vec![0; 2 << 20].into(), false)
            .expect("a request");
        wait_until_idle().await;
        assert_eq!(server.live_call_count(), 2);
        if round == 1 {
            assert_eq!(
                server.pulled_chunk_count(),
                65_535_usize.div_ceil(CHUNK_BYTES),
                "only what fills the window"
            );
        }
        assert_echoes(&client, 2 << 20).await;
        // Cancelling the stalled calls must free their part of the connection's flow-control window, or later
        // iterations would hang.
        not_reading.1.send_reset(Reason::CANCEL);
        drop((unread, not_reading));
        wait_until_idle().await;
        assert_eq!(server.live_call_count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn endless_responses_do_not_starve_a_short_call() {
    let mut builder = Builder::new();
    let (_server, client) = connect(builder.initial_window_size(1 << 30), 1 << 16).await;
    for _ in 0..3 {
        let (response, _) = start_call(&client, grpc_request("/endless")).await;
        tokio::spawn(async move {
            let mut body = response.await.expect("a response").into_body();
            for _ in 0..5_000 {
                let data = body.data().await.expect("no end").expect("data");
                body.flow_control()
                    .release_capacity(data.len())
                    .expect("released capacity");
            }
            unreachable!("the short call was starved");
        });
    }
    assert_echoes(&client, 100_000).await;
}

#[tokio::test(start_paused = true)]
async fn graceful_shutdown_finishes_open_calls_and_rejects_new_ones() {
    let (server, client) = connect_default().await;
    let (response, mut request) = start_call(&client, grpc_request("/echo")).await;
    server.shut_down.notify_one();
    wait_until_idle().await;
    assert!(client.clone().ready().await.expect_err("no more calls").is_go_away());
    assert!(!server.task.is_finished());
    request.send_data("last".into(), true).expect("a request");
    assert_eq!(read_response(response).await.expect("a response").0, b"last");
    within_timeout(server.task)
        .await
        .expect("no panic")
        .expect("a clean shutdown");
}
