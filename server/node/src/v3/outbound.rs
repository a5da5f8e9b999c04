//! The messages that a client gets in a call.

use super::failure::RpcFailure;
use super::inbound::ApiMessage;
use berth_etcd3::json;
use bytes::Bytes;
use futures_util::stream::BoxStream;

/// Bytes of an answer as they come. The first failure ends it.
pub(super) type ResponseStream = BoxStream<'static, Result<Bytes, RpcFailure>>;

/// The answer of a call that has begun well.
pub(super) enum Reply {
    Complete(Bytes),
    Streaming(ResponseStream),
}

/// How the client wants its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Grpc,
    Json,
}

impl Encoding {
    /// About the length of a message that has so many bytes as a protocol buffer.
    pub(super) fn estimate(self, bytes: usize) -> usize {
        match self {
            Encoding::Grpc => bytes,
            Encoding::Json => bytes.saturating_add(bytes / 2),
        }
    }

    /// The only answer of a call.
    pub(super) fn encode_unary(self, message: &impl ApiMessage) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Encoding::Grpc => berth_grpc::append(message, &mut out),
            Encoding::Json => out = json::to_string(message).into(),
        }
        out
    }

    /// Adds one of the answers of a stream.
    pub(super) fn append(self, message: &impl ApiMessage, out: &mut Vec<u8>) {
        match self {
            Encoding::Grpc => berth_grpc::append(message, out),
            Encoding::Json => {
                out.extend_from_slice(b"{\"result\":");
                out.extend_from_slice(json::to_string(message).as_bytes());
                out.extend_from_slice(b"}\n");
            }
        }
    }

    /// One of the answers of a stream.
    pub(super) fn encode_streamed(self, message: &impl ApiMessage) -> Bytes {
        let mut out = Vec::new();
        self.append(message, &mut out);
        out.into()
    }
}
