//! Protobuf types for gRPC error details.

use prost::Message;

/// The `google.rpc.Status` protobuf message: a gRPC error with optional details.
#[derive(Clone, PartialEq, Message)]
pub struct RpcStatus {
    /// A [`crate::Code`] value or any other gRPC status code.
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// The human-readable error message.
    #[prost(string, tag = "2")]
    pub message: String,
    /// Machine-readable error details.
    #[prost(message, repeated, tag = "3")]
    pub details: Vec<Any>,
}

/// A protobuf message of arbitrary type, with its type URL (`google.protobuf.Any`).
#[derive(Clone, PartialEq, Message)]
pub struct Any {
    /// A URL that identifies the protobuf type of the wrapped message.
    #[prost(string, tag = "1")]
    pub type_url: String,
    /// The protobuf-encoded message that this `Any` wraps.
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}
