//! Size-limited protobuf encoding of log entries and messages, for the WAL and the wire.

use crate::error::CodecError;
use prost::Message as _;
use prost::bytes::Bytes;
use raft::eraftpb::{Entry, Message};

/// The largest entry: a value of 1.5 MiB (the limit of a request body), its key, and the framing.
pub const MAX_ENTRY_BYTES: usize = 2 << 20;

/// The largest message: one batch of entries fills at most 1 MiB, unless a single entry is larger than that.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Encodes a log entry.
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    entry.encode_to_vec()
}

/// Decodes a log entry.
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, CodecError> {
    decode_shared_entry(Bytes::copy_from_slice(bytes))
}

/// Decodes a log entry whose data refers to `bytes`.
pub(crate) fn decode_shared_entry(bytes: Bytes) -> Result<Entry, CodecError> {
    check_size(&bytes, MAX_ENTRY_BYTES)?;
    Entry::decode(bytes).map_err(CodecError::Malformed)
}

/// Encodes a Raft message.
pub fn encode_message(message: &Message) -> Vec<u8> {
    message.encode_to_vec()
}

/// Decodes a Raft message. The result is well-formed but untrusted; the replica validates it before use.
pub fn decode_message(bytes: &[u8]) -> Result<Message, CodecError> {
    check_size(bytes, MAX_MESSAGE_BYTES)?;
    Message::decode(bytes).map_err(CodecError::Malformed)
}

fn check_size(bytes: &[u8], limit: usize) -> Result<(), CodecError> {
    if bytes.len() > limit {
        return Err(CodecError::TooLarge {
            bytes: bytes.len(),
            limit,
        });
    }
    Ok(())
}
