//! The keyspace as a pure, deterministic state machine: a tree of files and directories with etcd v2
//! semantics, plus the v3 keys. `Store::apply` applies one replicated command at a time, with no clock,
//! randomness or I/O.
//!
//! Equal command sequences give equal states and equal [`Store::digest`]s on every member. Time is *cluster
//! time*: a replicated, monotonic millisecond counter carried by each command.

#![forbid(unsafe_code)]

mod apply;
mod auth;
mod codec;
mod command;
mod digest;
mod error;
mod event;
mod history;
mod key;
mod lease;
mod pages;
mod position;
mod read;
mod redact;
mod remove;
mod snapshot;
mod stats;
mod transaction;
mod tree;
mod ttl;
mod v3;
mod watch;
mod write;

pub use apply::{ApplyOutcome, EXPIRIES_PER_TICK, MAX_TTL_SECONDS, Store};
pub use auth::{
    Access, Auth, AuthChange, AuthOutcome, Caller, CallerPermissions, Denied, GUEST, MAX_AUTH_BYTES,
    MAX_AUTH_NAME_BYTES, MAX_PATTERN_BYTES, NO_PASSWORD, Permissions, ROOT, Role, User, UserChange,
};
pub use berth_mvcc::Keyspace;
pub use codec::CodecError;
pub use command::{
    BASE_FEATURE_LEVEL, Command, Condition, Kind, MAX_COMMAND_BYTES, Put, TXN_LIMITS_FEATURE_LEVEL, V3_FEATURE_LEVEL,
};
pub use error::{StoreError, code, message};
pub use event::{Action, Event, EventNode, remaining_seconds};
pub use history::MAX_HISTORY_EVENTS;
pub use key::{Key, KeyError, MAX_DEPTH, MAX_KEY_BYTES, Value};
pub use pages::RemovedNodes;
pub use position::Position;
pub use read::{NodeView, View};
pub use snapshot::{CHUNK_BYTES, Restorer, SnapshotChecker, SnapshotChunks, SnapshotError, restore};
pub use stats::{OutcomeCounts, Stats};
pub use transaction::{Precondition, Transaction};
pub use v3::{RANGE_READ_OVERHEAD_BYTES, TokenKey, V3Applied, V3Command, V3Write};
pub use watch::{RegisterOutcome, WatchId, WatchNotification, Watches};
