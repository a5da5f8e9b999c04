//! One Raft member of the store as a pure state machine.
//!
//! A [`Replica`] takes [`Input`]s and a monotonic time and returns [`Effect`]s; it uses no clocks, files,
//! threads or locks. The node and the simulator both drive this same state machine.

#![forbid(unsafe_code)]

mod appends;
mod change;
mod codec;
mod compaction;
mod config;
mod effect;
mod election;
mod entry;
mod error;
mod expiry;
mod forward;
mod input;
mod leases;
mod log;
mod members;
mod pending;
mod reads;
mod ready;
mod reconfigure;
mod replica;
mod validate;
pub mod wal;
mod watches;

pub use change::decode_membership_change;
pub use codec::{MAX_ENTRY_BYTES, MAX_MESSAGE_BYTES, decode_entry, decode_message, encode_entry, encode_message};
pub use config::{Limits, Recovered, ReplicaConfig};
pub use effect::{ChangeReply, Effect, Persist, Reply, SnapshotMeta, Status};
pub use error::{ChangeError, CodecError, FatalError, ReplicaError, ReplyError};
pub use input::{Input, Millis, RequestId};
pub use leases::LeaseQuery;
pub use members::{Member, Membership, RaftMembershipChange};
pub use raft::StateRole as Role;
pub use raft::eraftpb::{Entry, HardState, Message, MessageType};
pub use ready::snapshot_index;
pub use replica::Replica;
