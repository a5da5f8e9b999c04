//! A prost-based stand-in for `protobuf` 2. raft-rs 0.7 uses that crate to size, encode and decode messages
//! with any codec; only the parts it calls are provided.
#![forbid(unsafe_code)]

use thiserror::Error;

/// A protobuf decoding error.
#[derive(Debug, Error)]
#[error(transparent)]
pub struct ProtobufError(#[from] prost::DecodeError);

/// The subset of `protobuf::Message` that raft-rs uses.
pub trait Message {
    /// The encoded size in bytes.
    fn compute_size(&self) -> u32;

    /// Encodes the message.
    ///
    /// # Errors
    /// Never fails; raft-rs expects a `Result`.
    fn write_to_bytes(&self) -> Result<Vec<u8>, ProtobufError>;

    /// Decodes `bytes` and merges them into this message.
    ///
    /// # Errors
    /// The bytes are not a valid message of this type.
    fn merge_from_bytes(&mut self, bytes: &[u8]) -> Result<(), ProtobufError>;
}

impl<M: prost::Message> Message for M {
    fn compute_size(&self) -> u32 {
        u32::try_from(self.encoded_len()).unwrap_or(u32::MAX)
    }

    fn write_to_bytes(&self) -> Result<Vec<u8>, ProtobufError> {
        Ok(self.encode_to_vec())
    }

    fn merge_from_bytes(&mut self, bytes: &[u8]) -> Result<(), ProtobufError> {
        Ok(self.merge(bytes)?)
    }
}
