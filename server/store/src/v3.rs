//! The commands of etcd's v3 API. Its keys are a state of their own beside the v2 tree; the two share only users and roles.
//!
//! Rights are checked here, where a command is applied: a change of users never makes another client's request fail.

mod codec;
mod snapshot;

pub(crate) use codec::{read_command, write_command};
pub(crate) use snapshot::{KeyspaceRestorer, RecordCursor, is_record};

use crate::apply::{Applied, Store};
use crate::auth::{Caller, UserChange};
use crate::command::{LIMITS_LEVEL, V3_LEVEL};
use berth_etcd3::kv::{Operation, TxnRequest};
use berth_etcd3::{Error, Message as _};
use berth_mvcc::{Keyspace, TxnOutcome};
use imbl::OrdSet;
use std::sync::Arc;

/// About what a condition or a write takes in memory beside its bytes.
const OPERATION_BYTES: usize = 256;
/// About what a range takes in a transaction that writes: it keeps the parts of the map that the next write changes.
pub const RANGE_BYTES: usize = 4 << 10;

/// A write of the v3 API, and who asks for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct V3Command {
    /// Whose rights count.
    pub caller: Caller,
    /// What to do.
    pub write: V3Write,
}

/// What a command of the v3 API does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum V3Write {
    /// A transaction, or a lone put or delete.
    Txn(TxnRequest),
    /// The same with limits on its [`berth_mvcc::Cost`]. They are in the log, so that all members decide alike.
    LimitedTxn {
        /// The transaction.
        txn: TxnRequest,
        /// The most steps.
        max_steps: u64,
        /// The size of the keyspace that the values which it keeps must not pass.
        quota: u64,
    },
    /// Sets the key for tokens, unless there is one.
    SetTokenKey(TokenKey),
    /// Forgets the history before a revision.
    Compact(i64),
    /// Makes a lease.
    Grant {
        /// Its id.
        id: i64,
        /// Seconds to live.
        ttl: i64,
    },
    /// Ends a lease.
    Revoke(i64),
    /// Ends leases whose time is over, each named by its id and its serial.
    Expire(Vec<(i64, u64)>),
    /// The member with this id is about to be added, and gets no vote before a client promotes it.
    MarkManualLearner(u64),
    /// Changes users and roles.
    Users(UserChange),
}

/// The secret that tokens are signed with. Members replicate it, and no backup or snapshot for clients has it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TokenKey(pub [u8; 32]);

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenKey")
    }
}

/// What a command of the v3 API came to.
#[derive(Clone, Debug)]
pub struct V3Applied {
    /// The revision afterwards.
    pub revision: i64,
    /// Why it was refused; else what a transaction did, or nothing for the other commands.
    pub outcome: Result<Option<TxnOutcome>, Error>,
}

/// What the state holds for v3 beside its part of users and roles.
#[derive(Clone, Debug, Default)]
pub(crate) struct V3State {
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) manual_learners: OrdSet<u64>,
    pub(crate) token_key: Option<TokenKey>,
}

impl V3Write {
    fn txn(&self) -> Option<&TxnRequest> {
        if let V3Write::Txn(txn) | V3Write::LimitedTxn { txn, .. } = self {
            Some(txn)
        } else {
            None
        }
    }

    /// See [`crate::Kind::level`].
    pub(crate) fn level(&self) -> u16 {
        if matches!(self, V3Write::LimitedTxn { .. } | V3Write::SetTokenKey(_)) {
            LIMITS_LEVEL
        } else {
            V3_LEVEL
        }
    }

    /// The bytes of what can be large in it.
    pub fn bytes(&self) -> usize {
        self.txn().map_or(0, TxnRequest::encoded_len)
    }

    /// See [`crate::Kind::memory_bytes`].
    pub(crate) fn memory_bytes(&self) -> usize {
        if let V3Write::Users(change) = self {
            return change.bytes();
        }
        let Some(txn) = self.txn() else { return 0 };
        let mut bytes = txn.encoded_len() + txn.compare.len() * OPERATION_BYTES;
        txn.any(&mut |operation| {
            bytes += match operation {
                Operation::Range(_) => RANGE_BYTES,
                Operation::Put(_) | Operation::Delete(_) => OPERATION_BYTES,
                Operation::Txn(nested) => (1 + nested.compare.len()) * OPERATION_BYTES,
            };
            false
        });
        bytes
    }

    /// Whether it may make the keyspace larger.
    pub fn grows(&self) -> bool {
        matches!(self, V3Write::Grant { .. }) || self.txn().is_some_and(TxnRequest::puts)
    }
}

impl Store {
    /// The keys and leases of the v3 API.
    pub fn v3(&self) -> &Arc<Keyspace> {
        &self.v3.keyspace
    }

    /// Puts the keys and leases of another store in place of these. Only for a state that no log has entries for yet.
    pub fn set_v3(&mut self, keyspace: Keyspace) {
        self.v3.keyspace = Arc::new(keyspace);
    }

    /// Whether a member stays without a vote until a client promotes it.
    pub fn needs_manual_promotion(&self, id: u64) -> bool {
        self.v3.manual_learners.contains(&id)
    }

    /// Whether a command of v3 has left a trace. A state without is stored as members of earlier versions store it.
    pub(crate) fn has_v3(&self) -> bool {
        !self.v3.keyspace.is_untouched()
            || !self.v3.manual_learners.is_empty()
            || self.auth.revision() > 0
            || self.v3.token_key.is_some()
    }

    pub(crate) fn apply_v3(&mut self, command: &V3Command) -> Applied {
        let outcome = self.write_v3(&command.caller, &command.write);
        let revision = self.v3.keyspace.revision();
        Applied {
            v3: Some(V3Applied { revision, outcome }),
            ..Applied::default()
        }
    }

    fn write_v3(&mut self, caller: &Caller, write: &V3Write) -> Result<Option<TxnOutcome>, Error> {
        let permissions = self.auth.caller_permissions(caller)?;
        let keyspace = &mut self.v3.keyspace;
        match write {
            V3Write::Txn(txn) => {
                permissions.check_txn(txn, keyspace)?;
                return Arc::make_mut(keyspace).txn(txn).map(Some);
            }
            V3Write::LimitedTxn {
                txn,
                max_steps,
                quota,
            } => {
                permissions.check_txn(txn, keyspace)?;
                keyspace.check_cost(txn, *max_steps, *quota)?;
                return Arc::make_mut(keyspace).txn(txn).map(Some);
            }
            V3Write::SetTokenKey(key) => {
                permissions.check_root()?;
                self.v3.token_key.get_or_insert(*key);
            }
            V3Write::Grant { id, ttl } => Arc::make_mut(keyspace).grant(*id, *ttl)?,
            V3Write::Revoke(id) => {
                permissions.check_lease(*id, keyspace)?;
                Arc::make_mut(keyspace).revoke(*id)?;
            }
            V3Write::Compact(revision) => {
                permissions.check_root()?;
                Arc::make_mut(keyspace).compact(*revision)?;
            }
            V3Write::Expire(leases) => {
                permissions.check_root()?;
                for (id, serial) in leases {
                    Arc::make_mut(keyspace).expire(*id, *serial);
                }
            }
            V3Write::MarkManualLearner(id) => {
                permissions.check_root()?;
                self.v3.manual_learners.insert(*id);
            }
            V3Write::Users(change) => {
                permissions.check_root()?;
                self.auth.change_v3(change)?;
            }
        }
        Ok(None)
    }
}
