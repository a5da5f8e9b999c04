//! The store's state machine: its state and how commands are applied.

use crate::auth::{Auth, AuthOutcome};
use crate::command::{
    BASE_FEATURE_LEVEL, Command, Kind, Put, TRANSACTION_FEATURE_LEVEL, TXN_LIMITS_FEATURE_LEVEL, V3_FEATURE_LEVEL,
};
use crate::digest::mix;
use crate::error::{StoreError, code};
use crate::event::{Event, EventNode};
use crate::history::History;
use crate::key::Key;
use crate::lease::Leases;
use crate::pages::RemovedNodes;
use crate::stats::Stats;
use crate::tree::{Node, Tree};
use crate::ttl::Deadlines;
use crate::v3::{V3Applied, V3State};
use std::fmt;
use std::sync::Arc;

/// Maximum nodes expired by one `Tick`, so that it cannot stall the apply loop; [`ApplyOutcome::more_due`] signals
/// that more remain.
pub const EXPIRIES_PER_TICK: usize = 1000;

/// Longer TTLs are capped at this value: about 292 years, where etcd's nanosecond count overflows.
pub const MAX_TTL_SECONDS: u64 = 9_223_372_036;

/// The keyspace as of one log index. Cloning is cheap because nodes are shared.
#[derive(Clone, Default)]
pub struct Store {
    pub(crate) tree: Tree,
    pub(crate) deadlines: Deadlines,
    pub(crate) leases: Leases,
    pub(crate) history: History,
    pub(crate) index: u64,
    pub(crate) cluster_ms: u64,
    pub(crate) stats: Stats,
    pub(crate) auth: Auth,
    pub(crate) v3: V3State,
}

/// The result of applying a command.
#[derive(Clone, Debug, Default)]
pub struct ApplyOutcome {
    /// The events, in the order of their indexes: one for a write, any number for a `Tick` and a transaction, none for a
    /// `Bump`.
    pub events: Vec<Arc<Event>>,
    /// Whether more keys have expired than one `Tick` command can remove, so that another `Tick` must be proposed.
    pub more_due: bool,
    /// The result of a change to users or roles.
    pub auth: Option<AuthOutcome>,
    /// The result of a v3 write, which may be an error.
    pub v3: Option<V3Applied>,
    /// For each event that removed a non-empty directory: its index and the tree just before it.
    pub(crate) removals: Vec<(u64, Tree)>,
    /// The contents of those directories. Freeing many takes long, so the caller may want to do it elsewhere.
    pub removed: RemovedNodes,
}

impl ApplyOutcome {
    /// The first event that the command produced. A single write has only one; a transaction may have more.
    pub fn event(&self) -> Option<&Arc<Event>> {
        self.events.first()
    }

    /// The key tree as it was just before the event at `index`; `None` unless that event removed more than one node.
    pub(crate) fn tree_before_removal(&self, index: u64) -> Option<&Tree> {
        self.removals.iter().find(|(at, _)| *at == index).map(|(_, tree)| tree)
    }
}

impl Store {
    /// The empty keyspace, with index 0.
    pub fn new() -> Store {
        Store::default()
    }

    /// The v2 store index: the index of the most recent change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Cluster time in milliseconds, as advanced by the applied commands.
    pub fn cluster_ms(&self) -> u64 {
        self.cluster_ms
    }

    /// The cluster time, in milliseconds, at which the next key expires; 0 if a key is still attached to an
    /// expired or revoked lease.
    pub fn next_deadline(&self) -> Option<u64> {
        self.leases
            .next_key_to_expire()
            .map(|_| 0)
            .or_else(|| self.deadlines.earliest())
    }

    /// The highest feature level (command set version, see [`Kind::feature_level`]) that the stored data
    /// requires. This is a lower bound: a higher-level command may have been applied without leaving any
    /// data.
    pub fn feature_level(&self) -> u16 {
        if self.v3.token_key.is_some() {
            TXN_LIMITS_FEATURE_LEVEL
        } else if self.has_v3() {
            V3_FEATURE_LEVEL
        } else if self.leases.is_empty() {
            BASE_FEATURE_LEVEL
        } else {
            TRANSACTION_FEATURE_LEVEL
        }
    }

    /// Estimates the bytes of keys and values that stay in memory only because the v2 event history refers to them.
    pub fn history_bytes(&self) -> usize {
        self.history.memory_bytes()
    }

    /// The counts of v2 write operations applied so far.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// The store's current users and roles.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// The approximate size of the keys in a snapshot, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.tree.stored_bytes() as u64 + self.v3().stored_bytes()
    }

    /// A hash of the state and history: equal for equal command sequences, and almost certainly different for
    /// different states or histories.
    pub fn digest(&self) -> u64 {
        let hash = mix(mix(self.tree.hash(), self.history.hash()), self.index);
        let hash = self.leases.mix_into_hash(hash);
        let hash = self.auth.mix_into_hash(mix(hash, self.cluster_ms));
        if !self.has_v3() {
            return hash;
        }
        let learners = self.v3.manual_learners.iter().copied();
        learners.fold(mix(hash, self.v3().digest()), mix)
    }

    /// Applies one command. A rejected command changes only cluster time and the counters.
    pub fn apply(&mut self, command: &Command) -> Result<ApplyOutcome, StoreError> {
        self.cluster_ms = self.cluster_ms.max(command.cluster_ms);
        let mut result = match &command.kind {
            Kind::Tick => Ok(self.expire_due_keys()),
            Kind::Bump => Ok(self.increment_index()),
            Kind::Auth(change) => self.change_auth(change),
            Kind::Transaction(transaction) => self.transact(transaction),
            Kind::V3(command) => Ok(self.apply_v3(command)),
            Kind::Set(_)
            | Kind::Create(_)
            | Kind::Update(_)
            | Kind::CompareAndSwap(..)
            | Kind::CreateInOrder(_)
            | Kind::Delete { .. }
            | Kind::CompareAndDelete { .. } => self.write(&command.kind),
        };
        // Both free memory, which the spare map must not hold on to.
        if let Ok(applied) = &mut result
            && (!applied.removals.is_empty() || command.kind == Kind::Bump)
        {
            self.tree.catch_up(&mut applied.removed);
        }
        self.update_stats(&command.kind, result.is_ok());
        result
    }

    /// Applies a single-key write. A rejected write changes nothing.
    pub(crate) fn write(&mut self, kind: &Kind) -> Result<ApplyOutcome, StoreError> {
        if let Some(put) = kind.single_put() {
            self.check_lease(put)?;
        }
        match kind {
            Kind::Set(put) => self.set(put),
            Kind::Create(put) => self.create(put),
            Kind::Update(put) => self.update(put),
            Kind::CompareAndSwap(put, condition) => self.compare_and_swap(put, condition),
            Kind::CreateInOrder(put) => self.create_in_order(put),
            Kind::Delete { key, dir, recursive } => self.delete(key, *dir, *recursive),
            Kind::CompareAndDelete { key, condition } => self.compare_and_delete(key, condition),
            Kind::Tick | Kind::Bump | Kind::Auth(_) | Kind::Transaction(_) | Kind::V3(_) => {
                self.reject(code::INVALID_FIELD, "not a write of one key")
            }
        }
    }

    pub(crate) fn increment_index(&mut self) -> ApplyOutcome {
        self.index += 1;
        self.history.push(None);
        ApplyOutcome::default()
    }

    pub(crate) fn update_stats(&mut self, kind: &Kind, success: bool) {
        let count = match kind {
            Kind::Set(_) => &mut self.stats.sets,
            Kind::Create(_) | Kind::CreateInOrder(_) => &mut self.stats.creates,
            Kind::Update(_) => &mut self.stats.updates,
            Kind::CompareAndSwap(..) => &mut self.stats.swaps,
            Kind::Delete { .. } => &mut self.stats.deletes,
            Kind::CompareAndDelete { .. } => &mut self.stats.compare_deletes,
            Kind::Tick | Kind::Bump | Kind::Auth(_) | Kind::Transaction(_) | Kind::V3(_) => return,
        };
        count.add(success);
    }

    /// Appends an event to the history. It must have the next index.
    pub(crate) fn record_event(&mut self, event: Event) -> Arc<Event> {
        debug_assert_eq!(event.index, self.index + 1, "indexes are consecutive");
        self.index = event.index;
        let event = Arc::new(event);
        self.history.push(Some(Arc::clone(&event)));
        event
    }

    pub(crate) fn put_node(&mut self, key: &Key, node: Node) {
        let (deadline, lease) = (node.deadline, node.lease);
        let old = self.tree.insert(key, node);
        self.deadlines.cancel(old.as_ref().and_then(|old| old.deadline), key);
        self.deadlines.add(deadline, key);
        self.leases.reattach(key, old.and_then(|old| old.lease), lease);
        self.leases.renew(key, deadline);
    }

    pub(crate) fn remove_node(&mut self, key: &Key) {
        if let Some(old) = self.tree.remove(key) {
            self.deadlines.cancel(old.deadline, key);
            self.leases.reattach(key, old.lease, None);
            self.leases.revoke(key, self.cluster_ms);
        }
    }

    /// Converts a node to its representation in an event.
    pub(crate) fn build_event_node(&self, key: &Key, node: &Node) -> EventNode {
        EventNode {
            deadline: self.leases.deadline_of(node),
            ..EventNode::from_node(key, node)
        }
    }

    /// The expiry deadline computed from a put's TTL; `None` if it has no TTL or is attached to a lease.
    pub(crate) fn deadline(&self, put: &Put) -> Option<u64> {
        put.ttl
            .filter(|_| put.lease.is_none())
            .map(|seconds| self.cluster_ms.saturating_add(seconds.min(MAX_TTL_SECONDS) * 1000))
    }

    pub(crate) fn reject<T>(&self, code: u16, cause: impl fmt::Display) -> Result<T, StoreError> {
        Err(StoreError::new(code, cause, self.index))
    }

    pub(crate) fn reject_root_write<T>(&self) -> Result<T, StoreError> {
        self.reject(code::ROOT_READ_ONLY, "/")
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("index", &self.index)
            .field("cluster_ms", &self.cluster_ms)
            .field("nodes", &self.tree.len())
            .finish_non_exhaustive()
    }
}
