//! The commands that are replicated.

mod codec;

use crate::auth::AuthChange;
use crate::key::{Key, Value};
use crate::transaction::Transaction;
use crate::v3::V3Command;

pub(crate) use codec::{read_condition, read_key_write, write_condition, write_kind};

/// The largest encoded command that is decoded. The HTTP side allows bodies far below this.
pub const MAX_COMMAND_BYTES: usize = 16 << 20;

/// The level of the commands that members of all versions know; see [`Kind::level`].
pub const FIRST_LEVEL: u16 = 1;

/// The level that brought transactions, and keys that hang on a lease.
pub(crate) const TRANSACTION_LEVEL: u16 = 2;

/// The level that brought the v3 API.
pub const V3_LEVEL: u16 = 3;

/// The level that brought transactions with limits, and the key for tokens.
pub const LIMITS_LEVEL: u16 = 4;

/// One replicated step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The leader's cluster time in milliseconds when it proposed this. The state's own time never goes back.
    pub cluster_ms: u64,
    /// What to do.
    pub kind: Kind,
}

/// What a command does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Creates or replaces.
    Set(Put),
    /// Creates; fails if the key is there. `refresh` means nothing here.
    Create(Put),
    /// Changes what is there; `dir` means nothing here.
    Update(Put),
    /// Changes a file if the condition holds; `dir` means nothing here.
    CompareAndSwap(Put, Condition),
    /// Creates a child of the key, named by the index of this write; `refresh` means nothing here.
    CreateInOrder(Put),
    /// Removes.
    Delete {
        /// What.
        key: Key,
        /// Whether it may be an empty directory.
        dir: bool,
        /// Whether it may be a directory with all below.
        recursive: bool,
    },
    /// Removes a file if the condition holds.
    CompareAndDelete {
        /// What.
        key: Key,
        /// On what condition.
        condition: Condition,
    },
    /// Lets cluster time move to `cluster_ms` and removes what is due, at most [`crate::EXPIRIES_PER_TICK`] nodes.
    Tick,
    /// Moves the index by one without a visible event: the cluster's own writes of other implementations.
    Bump,
    /// Changes users and roles.
    Auth(AuthChange),
    /// Several writes, or none of them.
    Transaction(Transaction),
    /// A write of the v3 API.
    V3(V3Command),
}

/// What to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    /// Where.
    pub key: Key,
    /// The value of a file; empty is the same as absent.
    pub value: Value,
    /// A directory instead of a file.
    pub dir: bool,
    /// Seconds to live, counted from the command's cluster time; `None` is for ever.
    pub ttl: Option<u64>,
    /// Keeps the value and wakes no watcher.
    pub refresh: bool,
    /// The key that this one lives as long as, instead of a time of its own. Members of early versions do not know this.
    pub lease: Option<Key>,
}

/// What has to hold for a compare-and-swap or -delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// The value that the file must have; `None` or empty is no condition.
    pub prev_value: Option<Value>,
    /// The `modifiedIndex` that the file must have; 0 is no condition.
    pub prev_index: u64,
}

impl Put {
    /// A permanent file.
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

    /// A permanent directory.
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

    /// The same with seconds to live.
    pub fn with_ttl(self, seconds: u64) -> Put {
        Put {
            ttl: Some(seconds),
            ..self
        }
    }
}

impl Kind {
    /// The version of the protocol between members that brought this command. Members of earlier versions end at such an entry
    /// of the log, so it is proposed only when all are known to speak that version. Once one is committed, that proves it.
    pub fn level(&self) -> u16 {
        let is_leased = self.put().is_some_and(|put| put.lease.is_some());
        if let Kind::V3(command) = self {
            command.write.level()
        } else if is_leased || matches!(self, Kind::Transaction(_)) {
            TRANSACTION_LEVEL
        } else {
            FIRST_LEVEL
        }
    }

    /// The one key that a client named; none for `Tick`, `Bump`, `Auth`, `Transaction` and `V3`.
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

    /// What it writes; nothing if it only removes, or writes several keys.
    pub fn put(&self) -> Option<&Put> {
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

    /// About the memory that it may add, with the directories above its keys.
    pub fn memory_bytes(&self) -> usize {
        if let Kind::V3(command) = self {
            return command.write.memory_bytes();
        }
        let bytes = |put: &Put| {
            let ends = put.key.ancestor_ends().chain([put.key.as_bytes().len()]);
            ends.map(|end| end + crate::pages::NODE_OVERHEAD_BYTES)
                .sum::<usize>()
                + put.value.len()
        };
        self.puts().map(bytes).sum::<usize>() + self.compared_bytes()
    }

    fn compared_bytes(&self) -> usize {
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
                .map(|one| one.key().map_or(0, |key| key.as_bytes().len()) + one.compared_bytes());
            conditions.chain(writes).sum()
        } else {
            0
        }
    }

    /// What it writes, in order; nothing if it only removes.
    pub fn puts(&self) -> impl Iterator<Item = &Put> {
        let writes = if let Kind::Transaction(transaction) = self {
            transaction.writes.as_slice()
        } else {
            std::slice::from_ref(self)
        };
        writes.iter().filter_map(Kind::put)
    }
}

impl From<Kind> for Command {
    fn from(kind: Kind) -> Command {
        Command { cluster_ms: 0, kind }
    }
}

impl Command {
    /// Moves cluster time and expires what is due.
    pub fn tick(cluster_ms: u64) -> Command {
        Command {
            cluster_ms,
            kind: Kind::Tick,
        }
    }

    /// Moves the index by one.
    pub fn bump() -> Command {
        Kind::Bump.into()
    }
}
