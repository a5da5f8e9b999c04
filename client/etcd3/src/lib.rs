//! The messages and errors of etcd's v3 API, as protocol buffers and as JSON.
//!
//! Field names and numbers follow etcd's `rpc.proto`, which documents each field. `oneof` members are
//! optional fields here, which is wire-compatible.

#![forbid(unsafe_code)]

#[macro_use]
mod define;

pub mod auth;
pub mod cluster;
pub mod concurrency;
mod error;
pub mod json;
pub mod kv;
pub mod lease;
pub mod maintenance;
pub mod watch;

pub use bytes::Bytes;
pub use error::Error;
pub use prost::Message;

messages! {
    /// Identifies the responding cluster and member, and the current revision.
    ResponseHeader { 1 cluster_id: uint64, 2 member_id: uint64, 3 revision: int64, 4 raft_term: uint64, }

    /// Used for all requests without fields.
    Empty {}

    /// The message type of all etcd v3 responses that contain only a header.
    Done { 1 header: (one ResponseHeader), }
}
