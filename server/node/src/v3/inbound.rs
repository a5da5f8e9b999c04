//! The messages that a client sends in a call.

use super::failure::Failure;
use crate::handle::{Handle, Reserved};
use crate::metrics::Metrics;
use crate::v2::body::{self, FormError};
use berth_etcd3::json::{self, Json};
use berth_etcd3::{Error, Message};
use berth_grpc::{Code, Messages};
use berth_http2::RequestBody;
use bytes::{Buf as _, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::Value;
use std::time::Duration;

/// What gRPC itself takes beyond the limit of a request, as in etcd: so a request that is a little too large hears etcd's words.
const OVERHEAD_BYTES: usize = 512 << 10;

/// The longest message on a stream. It names a lease, or the range of a watch.
const MAX_STREAMED_BYTES: usize = 64 << 10;

/// A request of more bytes is accounted for with the bodies of all others, and has [`BODY_TIME`] to arrive.
const SMALL_BYTES: usize = 4 << 10;
const BODY_TIME: Duration = Duration::from_secs(30);

/// A message of the API.
pub(super) trait Wire: Message + Json + 'static {}

impl<M: Message + Json + 'static> Wire for M {}

/// The body of a call.
#[derive(Debug)]
pub(super) enum Inbound {
    Grpc(Messages<RequestBody>),
    /// Documents one after the other, and what was read of the next.
    Json(Incoming, BytesMut),
}

impl Inbound {
    /// The only request of a call, and its account.
    pub(super) async fn only<M: Wire>(self, handle: &Handle) -> Result<(M, Option<Reserved>), Failure> {
        let most = handle.shared.limits.v3.request_bytes + OVERHEAD_BYTES;
        let missing = || Failure::new(Code::InvalidArgument, "the call has no request");
        match self {
            Inbound::Grpc(mut messages) => {
                let length = messages.next_length().await?.ok_or_else(missing)?;
                check_length(length, most)?;
                Metrics::add(&handle.shared.v3.counts.received_bytes, length as u64);
                if length <= SMALL_BYTES {
                    return Ok((messages.next().await?.ok_or_else(missing)?, None));
                }
                let reserved = handle.reserve(length)?;
                let message = Box::pin(in_time(messages.next())).await??.ok_or_else(missing)?;
                Ok((message, Some(reserved)))
            }
            Inbound::Json(incoming, _) => {
                // Base64 makes four bytes of three.
                let most = most / 3 * 4;
                let reserved = handle.reserve(body::expected_within(&incoming, most))?;
                let document = Box::pin(in_time(body::read_within(incoming, false, most))).await?;
                let document = document.map_err(|error| match error {
                    FormError::TooLarge => Failure::from(Error::RequestTooLarge),
                    FormError::Cut => unreadable("the request ends too early"),
                })?;
                Metrics::add(&handle.shared.v3.counts.received_bytes, document.len() as u64);
                let message = match serde_json::Deserializer::from_slice(&document).into_iter().next() {
                    Some(value) => from_value(&value.map_err(unreadable)?)?,
                    None => M::default(),
                };
                Ok((message, Some(reserved)))
            }
        }
    }

    /// The next request of a stream; none when the client has sent all. Dropped on the way, it loses nothing.
    pub(super) async fn next<M: Wire>(&mut self) -> Result<Option<M>, Failure> {
        let (incoming, read) = match self {
            Inbound::Grpc(messages) => {
                let Some(length) = messages.next_length().await? else {
                    return Ok(None);
                };
                check_length(length, MAX_STREAMED_BYTES)?;
                return Ok(messages.next().await?);
            }
            Inbound::Json(incoming, read) => (incoming, read),
        };
        loop {
            let mut documents = serde_json::Deserializer::from_slice(read).into_iter::<Value>();
            match documents.next() {
                Some(Ok(value)) => {
                    read.advance(documents.byte_offset());
                    return from_value(&value).map(Some);
                }
                Some(Err(error)) if !error.is_eof() => return Err(unreadable(error)),
                Some(Err(_)) => check_length(read.len(), 2 * MAX_STREAMED_BYTES)?,
                None => read.clear(),
            }
            match incoming.frame().await {
                Some(frame) => {
                    read.extend_from_slice(&frame.map_err(unreadable)?.into_data().unwrap_or_default())
                }
                None if read.is_empty() => return Ok(None),
                None => return Err(unreadable("the request ends too early")),
            }
        }
    }
}

/// In the words of Go's gRPC, which clients know.
fn check_length(length: usize, most: usize) -> Result<(), Failure> {
    if length > most {
        let text = format!("grpc: received message larger than max ({length} vs. {most})");
        return Err(Failure::new(Code::ResourceExhausted, text));
    }
    Ok(())
}

async fn in_time<T>(read: impl Future<Output = T>) -> Result<T, Failure> {
    let read = tokio::time::timeout(BODY_TIME, read).await;
    read.map_err(|_| Failure::new(Code::DeadlineExceeded, "the request did not arrive within 30 s"))
}

fn from_value<M: Wire>(value: &Value) -> Result<M, Failure> {
    json::from_value(value).map_err(unreadable)
}

fn unreadable(why: impl ToString) -> Failure {
    Failure::new(Code::InvalidArgument, why.to_string())
}
