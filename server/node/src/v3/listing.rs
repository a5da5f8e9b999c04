//! `Range`. A long answer is measured first and then written in pieces out of the shared state, so a hundred lists of everything
//! cost little more than their sockets' buffers.

use super::call::{Call, Freshness};
use super::failure::Failure;
use super::outbound::{Encoding, Reply};
use crate::metrics::Metrics;
use berth_etcd3::kv::{KeyValue, RangeRequest, RangeResponse};
use berth_etcd3::{Message as _, ResponseHeader, json};
use berth_grpc::Code;
use berth_mvcc::{Found, Keyspace, Span, check_range};
use berth_store::{Access, Rights};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use std::sync::Arc;

/// Bytes of keys and values in one piece, unless one key has more.
const PIECE_BYTES: usize = 64 << 10;

/// The longest message that clients of gRPC can take.
const MAX_MESSAGE_BYTES: usize = (2 << 30) - 1;

pub(super) async fn range(call: Call, request: RangeRequest) -> Result<Reply, Failure> {
    check_range(&request)?;
    let freshness = if request.serializable {
        Freshness::Serializable
    } else {
        Freshness::Linearizable
    };
    let span = Span::new(&request.key, &request.range_end);
    let may_read = |rights: &Rights<'_>, _: &Keyspace| rights.check(span, Access::Read);
    let keyspace = Arc::clone(call.read(freshness, may_read).await?.1.view.v3());
    Metrics::add(&call.shared().v3.counts.ranges, 1);
    let (header, encoding) = (call.header_at(keyspace.revision()), call.encoding);
    if keyspace.is_short(&request) {
        reply(keyspace.range(&request)?, header, encoding)
    } else {
        call.aside(move || reply(keyspace.range(&request)?, header, encoding))
            .await?
    }
}

fn reply(mut found: Found, header: ResponseHeader, encoding: Encoding) -> Result<Reply, Failure> {
    let mut first = RangeResponse {
        header: Some(header),
        kvs: piece(&mut found),
        more: found.more,
        count: found.count,
    };
    if found.is_drained() {
        return Ok(encoding.whole(&first));
    }
    let rest = found.clone();
    let pieces = std::iter::from_fn(move || Some(piece(&mut found)).filter(|kvs| !kvs.is_empty()));
    let pieces: Box<dyn Iterator<Item = Bytes> + Send> = match encoding {
        // Messages that follow each other are one message with the keys of all.
        Encoding::Grpc => {
            let length = first.encoded_len() + rest.map(|kv| of_keys(vec![kv]).encoded_len()).sum::<usize>();
            if length > MAX_MESSAGE_BYTES {
                let text = "the answer would have more than 2 GiB; ask with a limit";
                return Err(Failure::new(Code::ResourceExhausted, text));
            }
            let head = [&berth_grpc::prefix(length)[..], &first.encode_to_vec()].concat();
            let pieces = pieces.map(|kvs| of_keys(kvs).encode_to_vec());
            Box::new(std::iter::once(head).chain(pieces).map(Bytes::from))
        }
        Encoding::Json => {
            let kvs = std::mem::take(&mut first.kvs);
            let header = json::to_string(&first.header.take());
            let head = format!(r#"{{"header":{header},"kvs":[{}"#, documents(&kvs));
            // There is always a count behind the keys.
            let tail = format!("],{}", &json::to_string(&first)[1..]);
            let pieces = pieces.map(|kvs| format!(",{}", documents(&kvs)));
            Box::new(std::iter::once(head).chain(pieces).chain([tail]).map(Bytes::from))
        }
    };
    // Other calls get their turn between two pieces.
    let in_turns = stream::iter(pieces).then(async |piece| {
        tokio::task::yield_now().await;
        Ok(piece)
    });
    Ok(Reply::Pieces(in_turns.boxed()))
}

fn piece(found: &mut Found) -> Vec<KeyValue> {
    let (mut kvs, mut bytes) = (Vec::new(), 0);
    while bytes < PIECE_BYTES
        && let Some(kv) = found.next()
    {
        bytes += kv.encoded_len();
        kvs.push(kv);
    }
    kvs
}

fn of_keys(kvs: Vec<KeyValue>) -> RangeResponse {
    RangeResponse {
        kvs,
        ..RangeResponse::default()
    }
}

fn documents(kvs: &[KeyValue]) -> String {
    kvs.iter().map(json::to_string).collect::<Vec<_>>().join(",")
}
