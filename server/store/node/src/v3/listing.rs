//! The `Range` RPC. A large response is sized first and then streamed in chunks from the shared state, so a
//! hundred full listings cost little more than their socket buffers.

use super::call::{Call, ReadConsistency};
use super::failure::RpcFailure;
use super::outbound::{Encoding, Reply};
use crate::budget::ConnectionMemory;
use crate::metrics::Metrics;
use berth_etcd3::kv::{KeyValue, RangeRequest, RangeResponse};
use berth_etcd3::{Message as _, ResponseHeader, json};
use berth_grpc::Code;
use berth_mvcc::{Keyspace, RangeResult, Span, check_range};
use berth_store::CallerPermissions;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use std::sync::Arc;

/// Target bytes of keys and values per chunk. A single key may exceed it.
const RESPONSE_CHUNK_BYTES: usize = 64 << 10;

/// Estimated overhead per key in a chunk of a range response: in memory here, and once encoded in
/// `ENCODED_OVERHEAD_BYTES`.
const KEY_OVERHEAD_BYTES: usize = 160;
const ENCODED_OVERHEAD_BYTES: usize = 24;

/// The largest message that gRPC clients can accept.
const MAX_MESSAGE_BYTES: usize = (2 << 30) - 1;

/// Serves a `Range` call. A result that fits in one chunk is sent at once, and a larger one is streamed.
pub(super) async fn range(call: Call, mut request: RangeRequest) -> Result<Reply, RpcFailure> {
    check_range(&request)?;
    call.client.narrow_prefix(&mut request.key, &mut request.range_end);

    let consistency = if request.serializable {
        ReadConsistency::Serializable
    } else {
        ReadConsistency::Linearizable
    };
    let span = Span::new(&request.key, &request.range_end);
    let may_read = |permissions: &CallerPermissions<'_>, _: &Keyspace| permissions.check_listing(span);
    let (keyspace, hidden) = {
        let (caller, published) = call.read(consistency, may_read).await?;
        (Arc::clone(published.view.v3()), call.hidden_keys(&caller, &published))
    };
    Metrics::add(&call.shared().v3.counts.ranges, 1);

    let header = call.header_at(keyspace.revision());
    let encoding = call.encoding;
    let is_cheap = keyspace.is_cheap_range(&request);
    let read = move || ChunkedRangeResponse::new(keyspace.range_without(&request, hidden)?, header, encoding);
    let listing = if is_cheap {
        read()?
    } else {
        Box::pin(call.run_blocking(read)).await??
    };

    if listing.rest.is_drained() {
        let ChunkedRangeResponse { first, rest, .. } = listing;
        drop(rest);
        let _key_memory = call
            .connection_memory()
            .track_memory(first.kvs.len().saturating_sub(1) * KEY_OVERHEAD_BYTES);
        return Ok(call.respond(&first).await);
    }

    // The response has several chunks. The state that they are read from counts against the memory budget until the
    // last is sent.
    let held = (
        call.pin_store_version(),
        call.connection_memory()
            .track_memory(listing.rest.unshared_bytes() + listing.first.kvs.len() * KEY_OVERHEAD_BYTES),
    );
    let chunks = stream::unfold((listing, held), async |(mut listing, held)| {
        // Yield to other calls between chunks.
        tokio::task::yield_now().await;
        let chunk = listing.next(&held.1.account).await?;
        Some((Ok(chunk), (listing, held)))
    });
    Ok(Reply::Streaming(chunks.boxed()))
}

struct ChunkedRangeResponse {
    /// The first part of the range response, with the header and the first chunk of keys. The header becomes
    /// `None` once this part is sent.
    first: RangeResponse,
    rest: RangeResult,
    encoding: Encoding,
    /// The encoded size of the key-values after the first chunk, needed for the gRPC length prefix.
    rest_bytes: usize,
}

impl ChunkedRangeResponse {
    fn new(
        mut rest: RangeResult,
        header: ResponseHeader,
        encoding: Encoding,
    ) -> Result<ChunkedRangeResponse, RpcFailure> {
        let first = RangeResponse {
            header: Some(header),
            kvs: take_chunk(&mut rest),
            more: rest.more,
            count: rest.count,
        };
        let mut rest_bytes = 0;
        if encoding == Encoding::Grpc && !rest.is_drained() {
            rest_bytes = rest.clone().map(|kv| kvs_response(vec![kv]).encoded_len()).sum();
            if first.encoded_len() + rest_bytes > MAX_MESSAGE_BYTES {
                let text = "the response would exceed 2 GiB; set a limit";
                return Err(RpcFailure::new(Code::ResourceExhausted, text));
            }
        }
        Ok(ChunkedRangeResponse {
            first,
            rest,
            encoding,
            rest_bytes,
        })
    }

    async fn next(&mut self, account: &Arc<ConnectionMemory>) -> Option<Bytes> {
        let part = match self.first.header.take() {
            None if self.rest.is_drained() => return None,
            None => kvs_response(take_chunk(&mut self.rest)),
            header => RangeResponse {
                header,
                kvs: std::mem::take(&mut self.first.kvs),
                ..self.first
            },
        };
        let bytes = part
            .kvs
            .iter()
            .map(|kv| kv.key.len() + kv.value.len() + ENCODED_OVERHEAD_BYTES)
            .sum();
        let reservation = account.reserve(self.encoding.estimate_encoded_len(bytes)).await;
        Some(reservation.attach_to_buffer(self.encode(&part)))
    }

    fn encode(&self, part: &RangeResponse) -> Vec<u8> {
        let mut text = match (self.encoding, &part.header) {
            // Encode each later chunk as a separate message. Protobuf decodes concatenated messages as one,
            // appending their repeated fields.
            (Encoding::Grpc, None) => return part.encode_to_vec(),
            (Encoding::Grpc, Some(_)) => {
                return [
                    &berth_grpc::encode_length_prefix(part.encoded_len() + self.rest_bytes)[..],
                    &part.encode_to_vec(),
                ]
                .concat();
            }
            (Encoding::Json, None) => ",".to_owned(),
            (Encoding::Json, Some(header)) => format!(r#"{{"header":{},"kvs":["#, json::to_string(header)),
        };
        text += &kvs_json(&part.kvs);
        if self.rest.is_drained() {
            // Close the `kvs` array and append the remaining JSON fields. The comma is always valid because
            // `count` always follows.
            text = text + "]," + &json::to_string(&self.first)[1..];
        }
        text.into()
    }
}

fn take_chunk(remaining: &mut RangeResult) -> Vec<KeyValue> {
    let mut kvs = Vec::new();
    let mut bytes = 0;
    while bytes < RESPONSE_CHUNK_BYTES
        && let Some(kv) = remaining.next()
    {
        bytes += kv.encoded_len();
        kvs.push(kv);
    }
    kvs
}

fn kvs_response(kvs: Vec<KeyValue>) -> RangeResponse {
    RangeResponse {
        kvs,
        ..RangeResponse::default()
    }
}

fn kvs_json(kvs: &[KeyValue]) -> String {
    kvs.iter().map(json::to_string).collect::<Vec<_>>().join(",")
}
