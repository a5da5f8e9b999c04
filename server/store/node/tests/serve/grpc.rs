//! gRPC clients that do not read their responses.

use crate::client::{Server, TIMEOUT, runtime};
use berth_etcd3::kv::RangeRequest;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Sends `calls` Range requests for key `k`. The returned task exits when the connection closes.
async fn send_ranges(server: &Server, calls: usize) -> (Vec<ResponseFuture>, JoinHandle<Result<(), h2::Error>>) {
    let socket = tokio::net::TcpStream::connect(server.address()).await.unwrap();
    let (mut client, connection): (SendRequest<Bytes>, _) = h2::client::handshake(socket).await.unwrap();
    let connection = tokio::spawn(connection);
    let range = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    let mut responses = Vec::new();
    for _ in 0..calls {
        let head = http::Request::post("http://test/etcdserverpb.KV/Range").header("content-type", "application/grpc");
        client = client.ready().await.unwrap();
        let (response, mut request) = client.send_request(head.body(()).unwrap(), false).unwrap();
        request
            .send_data(berth_grpc::encode_framed_message(&range), true)
            .unwrap();
        responses.push(response);
    }
    (responses, connection)
}

async fn read_body_length(response: ResponseFuture) -> usize {
    let (mut body, mut bytes) = (response.await.unwrap().into_body(), 0);
    while let Some(data) = body.data().await {
        let count = data.unwrap().len();
        body.flow_control().release_capacity(count).unwrap();
        bytes += count;
    }
    bytes
}

#[test]
fn longest_stalled_connection_is_evicted() {
    let server = Server::start_with_config(|config| config.clients.memory = 256 << 20);
    let put = format!(r#"{{"key":"aw==","value":"{}"}}"#, "AAAA".repeat(350_000));
    assert_eq!(server.request("POST", "/v3/kv/put", &put).status, 200);
    runtime().block_on(async {
        // The server buffers three unread responses per connection, so five connections reach its memory
        // limit for slow readers.
        let (_unread, first) = send_ranges(&server, 70).await;
        let _others = futures_util::future::join_all([70; 4].map(|calls| send_ranges(&server, calls))).await;
        let started = tokio::time::Instant::now();
        while server
            .request("GET", "/metrics", "")
            .body
            .contains("http_waiting_bytes 0\n")
        {
            assert!(
                started.elapsed() < TIMEOUT,
                "stalled responses were not counted in the backlog"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(!first.is_finished(), "evicted before the backlog was full");
        let (responses, _second) = send_ranges(&server, 70).await;
        drop(
            tokio::time::timeout(TIMEOUT, first)
                .await
                .expect("the first connection is closed"),
        );
        let lengths = futures_util::future::join_all(responses.into_iter().map(read_body_length));
        let lengths = tokio::time::timeout(TIMEOUT, lengths).await.unwrap();
        assert!(lengths.iter().all(|length| *length > 1_050_000), "{lengths:?}");
    });
}
