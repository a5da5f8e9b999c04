//! The error for a client that is not admitted, in a format that it prints.

use std::io;

use berth_tls::close_lingering;
use berth_wire::message::{Message, Remedy};
use http::{Response, StatusCode};
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::connection::{Server, TlsStream};

/// These bound the memory of a gRPC client without a grant. Further or larger calls are reset.
const MAX_CALLS: u32 = 8;
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// An error of etcd's v2 API.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct KeysError<'a> {
    error_code: u16,
    message: &'a str,
    cause: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    remedies: &'a [Remedy],
}

impl Server {
    /// Fails the client's requests. `message` has the form `PROBLEM: ADVICE`.
    pub(crate) async fn reject(&self, mut stream: TlsStream, status: StatusCode, message: &Message) -> io::Result<()> {
        // Either "unauthorized" and PermissionDenied, or "Raft internal error" and Unavailable.
        let (v2_code, grpc_code) = if status == StatusCode::FORBIDDEN {
            (110, 7)
        } else {
            (300, 14)
        };
        if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
            return reject_calls(stream, grpc_code, message.text()).await;
        }

        let body = match message.text().split_once(": ").filter(|_| self.serves_keys) {
            Some((problem, advice)) => serde_json::to_string(&KeysError {
                error_code: v2_code,
                message: problem,
                cause: advice,
                remedies: message.remedies(),
            })?,
            None => serde_json::to_string(message)?,
        } + "\n";

        // Go's client discards a response that precedes its request.
        let is_head = stream.read_u8().await? == b'H';
        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{}",
            body.len(),
            if is_head { "" } else { &body }
        );
        stream.write_all(response.as_bytes()).await?;
        close_lingering(stream).await;
        Ok(())
    }
}

/// If the connection just closed, a gRPC client would reconnect in silence.
async fn reject_calls(stream: TlsStream, code: u16, message: &str) -> io::Result<()> {
    let mut builder = h2::server::Builder::new();
    builder
        .max_concurrent_streams(MAX_CALLS)
        .max_header_list_size(MAX_HEADER_BYTES);
    let mut connection = builder
        .handshake::<_, &'static [u8]>(stream)
        .await
        .map_err(io::Error::other)?;
    while let Some(Ok((_, mut sender))) = connection.accept().await {
        let response = Response::builder()
            .header("content-type", "application/grpc")
            .header("grpc-status", code)
            .header("grpc-message", message);
        drop(sender.send_response(response.body(()).map_err(io::Error::other)?, true));
    }
    Ok(())
}
