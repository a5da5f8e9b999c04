//! HTTP/2 connections, which go to the store unchanged.

use std::io;
use std::time::Duration;

use http::StatusCode;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::caller::Caller;
use crate::rate::{REQUEST_COST, RateLimit, cost_of_bytes};
use crate::response::KeysError;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const DATA_FRAME: u8 = 0;
const HEADERS_FRAME: u8 = 1;
/// Also bounds the calls that reach the store at once.
const BUFFER_BYTES: usize = 8 << 10;

/// Relays both directions until either ends. A client above its rate is slowed down.
pub(crate) async fn pipe(rate: &RateLimit, client: impl AsyncRead + AsyncWrite, mut store: UnixStream) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_store, mut to_store) = store.split();
    let requests = async {
        let (mut buffer, mut meter) = (vec![0; BUFFER_BYTES], FrameMeter::new());
        while let count @ 1.. = from_client.read(&mut buffer).await? {
            rate.pay(meter.cost(&buffer[..count]) + cost_of_bytes(count)).await;
            to_store.write_all(&buffer[..count]).await?;
        }
        io::Result::Ok(())
    };
    let responses = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let count @ 1.. = from_store.read(&mut buffer).await? {
            rate.pay(cost_of_bytes(count)).await;
            to_client.write_all(&buffer[..count]).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        _ = requests => {}
        _ = responses => {}
    }
}

/// Finds the frames in what a client sends.
pub(crate) struct FrameMeter {
    /// The bytes before the next frame header.
    skip: usize,
    header: Vec<u8>,
}

impl FrameMeter {
    pub(crate) fn new() -> Self {
        Self {
            skip: PREFACE_BYTES,
            header: Vec::with_capacity(FRAME_HEADER_BYTES),
        }
    }

    pub(crate) fn cost(&mut self, mut bytes: &[u8]) -> Duration {
        let mut cost = Duration::ZERO;
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            let [byte, rest @ ..] = &bytes[skipped..] else {
                return cost;
            };
            bytes = rest;
            self.header.push(*byte);
            if let [high, middle, low, kind, _, _, _, _, _] = self.header[..] {
                self.skip = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.header.clear();
                // A call is one frame of each of these kinds. The others manage the connection.
                cost += REQUEST_COST
                    / if matches!(kind, DATA_FRAME | HEADERS_FRAME) {
                        2
                    } else {
                        64
                    };
            }
        }
    }
}

/// Fails every call on the connection.
pub(crate) async fn reject(caller: &Caller, client: impl AsyncRead + AsyncWrite + Unpin, error: &KeysError) {
    let (code, summary) = match error.status {
        StatusCode::UNAUTHORIZED => ("7", "permission denied: "),
        StatusCode::TOO_MANY_REQUESTS => ("8", "too many requests: "),
        _ => ("14", ""),
    };
    let message = format!(
        "etcdserver: {summary}{}",
        utf8_percent_encode(&error.body.cause, CONTROLS)
    );
    let Ok(mut connection) = h2::server::handshake(client).await else {
        return;
    };
    while let Some(Ok((request, mut sender))) = connection.accept().await {
        caller.audit("v3", request.uri().path(), error);
        let response = http::Response::builder()
            .header("content-type", "application/grpc")
            .header("grpc-status", code)
            .header("grpc-message", &message);
        if let Ok(response) = response.body(()) {
            drop(sender.send_response(response, true));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_however_the_bytes_are_split() {
        let frame = |kind| [&[0, 1, 2, kind, 0, 0, 0, 0, 1][..], &[1; 258]].concat();
        let call = [frame(HEADERS_FRAME), frame(DATA_FRAME)].concat();
        let bytes = [vec![b'P'; PREFACE_BYTES], call.repeat(3)].concat();
        for size in [1, 7, 9, 300, 5000] {
            let mut meter = FrameMeter::new();
            assert_eq!(
                bytes.chunks(size).map(|chunk| meter.cost(chunk)).sum::<Duration>(),
                3 * REQUEST_COST
            );
        }
    }
}
