//! The commands that are replicated.

mod codec;

use crate::auth::AuthChange;
use crate::key::{Key, Value};
use crate::transaction::Transaction;
use crate::v3::V3Command;

pub(crate) use codec::{read_condition, read_key_write, write_condition, write_kind};

/// Maximum size of an encoded command. The HTTP body limit is far lower.
pub const MAX_COMMAND_BYTES: usize = 16 << 20;

/// The lowest feature level (command set version), which every Berth release supports; see [`Kind::feature_level`].
pub const BASE_FEATURE_LEVEL: u16 = 1;

/// The feature level that introduced transactions and keys attached to a lease.
pub(crate) const TRANSACTION_FEATURE_LEVEL: u16 = 2;

/// The feature level that introduced the v3 API.
pub const V3_FEATURE_LEVEL: u16 = 3;

/// The feature level (command set version) that introduced cost-limited v3 transactions and the signing key
/// for auth tokens.
pub const TXN_LIMITS_FEATURE_LEVEL: u16 = 4;

/// A replicated command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The leader's cluster time in milliseconds at the time of the proposal. The store's time never decreases.
    pub cluster_ms: u64,
    /// The operation to apply.
    pub kind: Kind,
}

/// A command's operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Creates or replaces a key.
    Set(Put),
    /// Creates a key; fails if it exists. `refresh` is ignored.
    Create(Put),
    /// Updates an existing key; `dir` is ignored.
    Update(Put),
    /// Updates a file if the condition holds; `dir` is ignored.
    CompareAndSwap(Put, Condition),
    /// Creates a key in the given directory, named after this write's store index (a v2 in-order key).
    /// `refresh` is ignored.
    CreateInOrder(Put),
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: Key,
        /// Allows deleting an empty directory.
        dir: bool,
        /// Allows deleting a directory with its contents.
        recursive: bool,
    },
    /// Removes a file if the condition holds.
    CompareAndDelete {
        /// The key to delete.
        key: Key,
        /// The condition that must hold.
        condition: Condition,
    },
    /// Advances cluster time to `cluster_ms` and expires up to [`crate::EXPIRIES_PER_TICK`] due nodes.
    Tick,
    /// A no-op write that increments the store index without a visible event. Used to push large events out
    /// of the fixed-length event history.
    Bump,
    /// Changes users and roles.
    Auth(AuthChange),
    /// Several writes, applied atomically.
    Transaction(Transaction),
    /// A write of the v3 API.
    V3(V3Command),
}

/// The parameters of a v2 command that creates or updates a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    /// The key to write.
    pub key: Key,
    /// The value to store in a non-directory key. An empty value is equivalent to giving none.
    pub value: Value,
    /// Whether to write a directory instead of a file.
    pub dir: bool,
    /// TTL in seconds from the command's cluster time; `None` means no expiry.
    pub ttl: Option<u64>,
    /// Refreshes the TTL only: keeps the value and notifies no watchers.
    pub refresh: bool,
    /// Another key to use as this key's lease: this key then expires with it instead of having its own TTL.
    /// Early Berth releases do not support this.
    pub lease: Option<Key>,
}

/// The condition of a compare-and-swap or compare-and-delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// The value that the file must have; `None` or empty is no condition.
    pub prev_value: Option<Value>,
    /// The `modifiedIndex` that the file must have; 0 is no condition.
    pub prev_index: u64,
}

impl Put {
    /// Creates a put of a v2 file (a key with a value) without a TTL.
    pub fn file(key: Key, value: impl Into<Value>) -> Put {
        Put {
            key,
            value: value.into(),
            dir: false,
            ttl: None,
            refresh: false,
            lease: None,
        }
    }

    /// Creates a put of a v2 directory without a TTL.
    pub fn directory(key: Key) -> Put {
        Put {
            key,
            value: Value::default(),
            dir: true,
            ttl: None,
            refresh: false,
            lease: None,
        }
    }

    /// Sets the TTL in seconds.
    pub fn with_ttl(self, seconds: u64) -> Put {
        Put {
            ttl: Some(seconds),
            ..self
        }
    }
}

impl Kind {
    /// The command's feature level: the peer protocol version that introduced it. Snapshots record the
    /// highest one that has been committed.
    pub fn feature_level(&self) -> u16 {
        let is_leased = self.single_put().is_some_and(|put| put.lease.is_some());
        if let Kind::V3(command) = self {
            command.write.feature_level()
        } else if is_leased || matches!(self, Kind::Transaction(_)) {
            TRANSACTION_FEATURE_LEVEL
        } else {
            BASE_FEATURE_LEVEL
        }
    }

    /// The key that the command targets; `None` for `Tick`, `Bump`, `Auth`, `Transaction` and `V3`.
    pub fn key(&self) -> Option<&Key> {
        match self {
            Kind::Set(put)
            | Kind::Create(put)
            | Kind::Update(put)
            | Kind::CompareAndSwap(put, _)
            | Kind::CreateInOrder(put) => Some(&put.key),
            Kind::Delete { key, .. } | Kind::CompareAndDelete { key, .. } => Some(key),
            Kind::Tick | Kind::Bump | Kind::Auth(_) | Kind::Transaction(_) | Kind::V3(_) => None,
        }
    }

    /// The command's single put; `None` for deletes and multi-key commands.
    pub fn single_put(&self) -> Option<&Put> {
        match self {
            Kind::Set(put)
            | Kind::Create(put)
            | Kind::Update(put)
            | Kind::CompareAndSwap(put, _)
            | Kind::CreateInOrder(put) => Some(put),
            Kind::Delete { .. }
            | Kind::CompareAndDelete { .. }
            | Kind::Tick
            | Kind::Bump
            | Kind::Auth(_)
            | Kind::Transaction(_)
            | Kind::V3(_) => None,
        }
    }

    /// Approximate memory that the command may add, including the parent directories of its keys.
    pub fn memory_bytes(&self) -> usize {
        if let Kind::V3(command) = self {
            return command.write.memory_bytes();
        }
        let bytes = |put: &Put| {
            let ends = put.key.ancestor_path_lengths().chain([put.key.as_bytes().len()]);
            ends.map(|end| end + crate::pages::NODE_OVERHEAD_BYTES).sum::<usize>() + put.value.len()
        };
        self.puts().map(bytes).sum::<usize>() + self.condition_value_bytes()
    }

    fn condition_value_bytes(&self) -> usize {
        let bytes = |condition: &Condition| condition.prev_value.as_deref().map_or(0, <[u8]>::len);
        if let Kind::CompareAndSwap(_, condition) | Kind::CompareAndDelete { condition, .. } = self {
            bytes(condition)
        } else if let Kind::Transaction(transaction) = self {
            let conditions = transaction
                .conditions
                .iter()
                .map(|one| one.key.as_bytes().len() + bytes(&one.condition));
            let writes = transaction
                .writes
                .iter()
                .map(|one| one.key().map_or(0, |key| key.as_bytes().len()) + one.condition_value_bytes());
            conditions.chain(writes).sum()
        } else {
            0
        }
    }

    /// All of the command's puts, in order; empty if it only deletes.
    pub fn puts(&self) -> impl Iterator<Item = &Put> {
        let writes = if let Kind::Transaction(transaction) = self {
            transaction.writes.as_slice()
        } else {
            std::slice::from_ref(self)
        };
        writes.iter().filter_map(Kind::single_put)
    }
}

impl From<Kind> for Command {
    fn from(kind: Kind) -> Command {
        Command { cluster_ms: 0, kind }
    }
}

impl Command {
    /// A command that advances cluster time and expires due nodes.
    pub fn tick(cluster_ms: u64) -> Command {
        Command {
            cluster_ms,
            kind: Kind::Tick,
        }
    }

    /// Creates a no-op command that only increments the store index.
    pub fn bump_index() -> Command {
        Kind::Bump.into()
    }
}
