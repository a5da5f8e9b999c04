//! The messages that a client gets in a call.

use super::failure::Failure;
use super::inbound::Wire;
use berth_etcd3::json;
use bytes::Bytes;
use futures_util::stream::BoxStream;

/// Bytes of an answer as they come. The first failure ends it.
pub(super) type Pieces = BoxStream<'static, Result<Bytes, Failure>>;

/// The answer of a call that has begun well.
pub(super) enum Reply {
    Whole(Bytes),
    Pieces(Pieces),
}

/// How the client wants its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Grpc,
    Json,
}

impl Encoding {
    /// The only answer of a call.
    pub(super) fn whole(self, message: &impl Wire) -> Reply {
        Reply::Whole(match self {
            Encoding::Grpc => berth_grpc::framed(message),
            Encoding::Json => json::to_string(message).into(),
        })
    }

    /// Adds one of the answers of a stream.
    pub(super) fn append(self, message: &impl Wire, out: &mut Vec<u8>) {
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
    pub(super) fn streamed(self, message: &impl Wire) -> Bytes {
        let mut out = Vec::new();
        self.append(message, &mut out);
        out.into()
    }
}
