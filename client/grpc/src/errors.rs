//! Protobuf types for gRPC error details.

use prost::Message;

/// `google.rpc.Status`.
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

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, Message)]
pub struct Any {
    /// Identifies the message type.
    #[prost(string, tag = "1")]
    pub type_url: String,
    /// The encoded message.
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}
