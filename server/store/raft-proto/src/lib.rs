//! A drop-in replacement for `raft-proto`: the Raft message and storage types that raft-rs 0.7 expects.
//!
//! The published crate generates them at build time, which needs `protoc` and about thirty crates. They have
//! not changed since 2021, so they are written by hand here, matching raft-rs's `eraftpb.proto`.
#![forbid(unsafe_code)]

mod changes;
pub mod eraftpb;

pub use changes::{ConfChangeI, conf_state_eq, new_conf_change_single};

/// The re-exports that raft-rs imports.
pub mod prelude {
    pub use crate::eraftpb::{
        ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType,
        HardState, Message, MessageType, Snapshot, SnapshotMetadata,
    };
}
