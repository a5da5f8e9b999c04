//! The messages and errors of etcd's v3 API, as protocol buffers and as JSON.
//!
//! Names and numbers are those of etcd's `rpc.proto`, which also says what each field means. The alternatives of a `oneof` are
//! optional fields here, which is the same on the wire.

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
    /// Who answers, and at which revision.
    ResponseHeader { 1 cluster_id: uint64, 2 member_id: uint64, 3 revision: int64, 4 raft_term: uint64, }

    /// Every request that has no fields.
    Empty {}

    /// Every answer that has nothing but its header.
    Done { 1 header: (one ResponseHeader), }
}
