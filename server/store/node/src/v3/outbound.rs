//! Encodes the response messages of an RPC.

use super::failure::RpcFailure;
use super::inbound::ApiMessage;
use berth_etcd3::json;
use bytes::Bytes;
use futures_util::stream::BoxStream;

/// A stream of encoded response bytes, ended by the first error.
pub(super) type ResponseStream = BoxStream<'static, Result<Bytes, RpcFailure>>;

/// A handler's encoded response, either complete or streamed.
pub(super) enum Reply {
    Complete(Bytes),
    Streaming(ResponseStream),
}

/// The wire format of an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Grpc,
    Json,
}

impl Encoding {
    /// Estimates a message's encoded length from its protobuf size.
    pub(super) fn estimate_encoded_len(self, bytes: usize) -> usize {
        match self {
            Encoding::Grpc => bytes,
            Encoding::Json => bytes.saturating_add(bytes / 2),
        }
    }

    /// Encodes a unary response.
    pub(super) fn encode_unary(self, message: &impl ApiMessage) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Encoding::Grpc => berth_grpc::append_framed_message(message, &mut out),
            Encoding::Json => out = json::to_string(message).into(),
        }
        out
    }

    /// Appends one message of a response stream.
    pub(super) fn append(self, message: &impl ApiMessage, out: &mut Vec<u8>) {
        match self {
            Encoding::Grpc => berth_grpc::append_framed_message(message, out),
            Encoding::Json => {
                out.extend_from_slice(b"{\"result\":");
                out.extend_from_slice(json::to_string(message).as_bytes());
                out.extend_from_slice(b"}\n");
            }
        }
    }

    /// Encodes one message of a response stream.
    pub(super) fn encode_streamed(self, message: &impl ApiMessage) -> Bytes {
        let mut out = Vec::new();
        self.append(message, &mut out);
        out.into()
    }
}
