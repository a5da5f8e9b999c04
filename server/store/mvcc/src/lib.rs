//! The keyspace of etcd's v3 API as a pure state machine: revisions, transactions, leases, watches.
//!
//! An ordered map holds the newest version of each key, and a list holds every change since the last
//! compaction. Historical reads, watches, compaction and snapshots all use that list. Both are persistent
//! data structures, so a clone is a cheap, immutable snapshot.

#![forbid(unsafe_code)]

mod builder;
mod check;
mod cost;
mod encode;
mod hidden;
mod history;
mod index;
mod key;
mod keyspace;
mod lease;
mod range;
mod span;
mod twin;
mod txn;
mod version;
mod watch;

pub use builder::{Builder, InvalidKeyspace};
pub use check::{check_range, check_txn};
pub use cost::TxnCost;
pub use encode::EventEncoder;
pub use hidden::HiddenKeys;
pub use history::Change;
pub use index::{Entries, Index, Keyed};
pub use keyspace::{KeyVersionIter, Keyspace, WriteCounts};
pub use lease::{Lease, MAX_LEASE_SECONDS};
pub use range::RangeResult;
pub use span::Span;
pub use twin::{Editable, Savepoint, Twin};
pub use txn::{OpResult, TxnOutcome};
pub use version::Version;
pub use watch::{Batch, WatchCompacted, WatchSlot, WatchSpec, Watches};
