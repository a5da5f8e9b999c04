//! Reads from an immutable view of the store.

use crate::apply::Store;
use crate::auth::Auth;
use crate::command::Kind;
use crate::error::{StoreError, code};
use crate::event::remaining_seconds;
use crate::key::{Key, Value, descendant_range};
use crate::lease::Leases;
use crate::stats::Stats;
use crate::tree::{LookupResult, Node, Tree};
use crate::v3::{TokenKey, V3Write};
use crate::watch::is_hidden;
use berth_mvcc::Keyspace;
use imbl::OrdSet;
use std::sync::Arc;

/// Maximum value size of an essential write, one that is still accepted when the disk is nearly full.
const MAX_FULL_DISK_VALUE_BYTES: usize = 4 << 10;

/// An immutable view of the keyspace as of one log index; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct View {
    tree: Tree,
    leases: Leases,
    index: u64,
    cluster_ms: u64,
    stats: Stats,
    auth: Auth,
    v3: Arc<Keyspace>,
    manual_learners: OrdSet<u64>,
    token_key: Option<TokenKey>,
}

/// A node as returned by a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// The node's key.
    pub key: Key,
    /// The value of a file.
    pub value: Option<Value>,
    /// Whether the node is a directory.
    pub dir: bool,
    /// The expiry time, in milliseconds of cluster time.
    pub deadline: Option<u64>,
    /// `modifiedIndex`; 0 for the root.
    pub modified: u64,
    /// `createdIndex`; 0 for the root.
    pub created: u64,
    /// The non-hidden children, sorted by key; empty below the requested depth.
    pub nodes: Vec<NodeView>,
}

impl NodeView {
    /// The node's remaining TTL in seconds at the given cluster time, for the response's `ttl` field.
    pub fn ttl(&self, cluster_ms: u64) -> Option<i64> {
        Some(remaining_seconds(self.deadline?, cluster_ms)).filter(|seconds| *seconds != 0)
    }

    fn new(key: &Key, node: &Node, leases: &Leases) -> NodeView {
        NodeView {
            key: key.clone(),
            value: node.value.clone(),
            dir: node.is_dir(),
            deadline: leases.deadline_of(node),
            modified: node.modified,
            created: node.created,
            nodes: Vec::new(),
        }
    }
}

impl Store {
    /// An immutable view that readers can hold while the store keeps changing.
    pub fn view(&self) -> View {
        View {
            tree: self.tree.clone(),
            leases: self.leases.clone(),
            index: self.index,
            cluster_ms: self.cluster_ms,
            stats: self.stats,
            auth: self.auth.clone(),
            v3: Arc::clone(self.v3()),
            manual_learners: self.v3.manual_learners.clone(),
            token_key: self.v3.token_key,
        }
    }
}

impl View {
    /// Splits this view's key tree into small chunks, so that the caller can free the memory incrementally.
    pub fn into_chunks(self) -> impl Iterator<Item = impl Sized> {
        self.tree.into_chunks()
    }

    /// The index of the last change in this view.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The cluster time of the last applied command, in milliseconds; it may lag behind the leader's clock.
    pub fn cluster_ms(&self) -> u64 {
        self.cluster_ms
    }

    /// The counts of v2 write operations at the time this view was taken.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// The users and roles at the time this view was taken.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// The keys and leases of the v3 API.
    pub fn v3(&self) -> &Arc<Keyspace> {
        &self.v3
    }

    /// Whether the member stays a learner until a client explicitly promotes it.
    pub fn needs_manual_promotion(&self, id: u64) -> bool {
        self.manual_learners.contains(&id)
    }

    /// Whether a command must still be accepted when the log is nearly out of disk space: deletes, and
    /// renewals or small updates of existing keys with a TTL.
    pub fn is_allowed_on_full_disk(&self, kind: &Kind) -> bool {
        match kind {
            Kind::Delete { .. } | Kind::CompareAndDelete { .. } => true,
            Kind::Transaction(transaction) => transaction.writes.iter().all(|kind| self.is_allowed_on_full_disk(kind)),
            Kind::Set(put) | Kind::Update(put) | Kind::CompareAndSwap(put, _) => {
                let has_ttl = put.ttl.is_some() || put.lease.is_some();
                let is_short = put.value.len() <= MAX_FULL_DISK_VALUE_BYTES;
                let existing = self.tree.get(&put.key);
                put.refresh
                    || (has_ttl && is_short && existing.is_some_and(|node| self.leases.deadline_of(node).is_some()))
            }
            Kind::V3(command) => !command.write.may_grow_keyspace() && !matches!(command.write, V3Write::Users(_)),
            Kind::Create(_) | Kind::CreateInOrder(_) | Kind::Tick | Kind::Bump | Kind::Auth(_) => false,
        }
    }

    /// Whether a command may make the state larger.
    pub fn may_grow_state(&self, kind: &Kind) -> bool {
        if let Kind::V3(command) = kind {
            return command.write.may_grow_keyspace();
        }
        kind.puts().any(|put| match self.tree.get(&put.key) {
            Some(_) if matches!(kind, Kind::CreateInOrder(_)) => true,
            Some(node) => put.value.len() > node.value.as_deref().map_or(0, <[u8]>::len),
            None => true,
        })
    }

    /// Approximate memory used by the v2 and v3 keys, including the v3 history.
    pub fn memory_bytes(&self) -> u64 {
        self.tree.memory_bytes() as u64 + self.v3.bytes()
    }

    /// Whether a node exists.
    pub fn contains(&self, key: &Key) -> bool {
        self.tree.contains(key)
    }

    /// The secret that v3's tokens are signed with; none before the first login.
    pub fn token_key(&self) -> Option<&TokenKey> {
        self.token_key.as_ref()
    }

    /// How many nodes there are, hidden ones included.
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// The nodes that no listing of their parent shows, parents first.
    pub fn hidden_keys(&self) -> impl Iterator<Item = &Key> {
        let (from, to) = descendant_range(b"/");
        let keys = self.tree.nodes_between(&from, &to).map(|(key, _)| key);
        keys.filter(|key| matches!(key.as_bytes().rsplit(|byte| *byte == b'/').next(), Some([b'_', ..])))
    }

    /// The key that represents the v2 lease to which `key` is attached.
    pub fn lease_of(&self, key: &Key) -> Option<&Key> {
        self.leases.key_of(self.tree.get(key)?)
    }

    /// Whether removing `key` would revoke a v2 lease with keys in one of `directories`.
    pub fn is_lease_of_keys_in(&self, key: &Key, directories: &[Key]) -> bool {
        self.leases.holds_keys_in(key, directories)
    }

    /// The keys that are attached to a v2 lease below `directory`.
    pub fn keys_leased_below<'a>(&'a self, directory: &'a Key) -> impl Iterator<Item = &'a Key> {
        let attachments = self.leases.attachments();
        attachments.filter_map(move |(key, lease)| directory.is_ancestor_of(lease).then_some(key))
    }

    /// Whether there is no node but the root.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Gets a node. A directory includes its non-hidden children, or with `recursive` all descendants, always sorted.
    pub fn get(&self, key: &Key, recursive: bool) -> Result<NodeView, StoreError> {
        self.read(key, recursive, &mut { usize::MAX })
    }

    /// Like `get`, but returns `None` if there are more than `limit` descendants to read, which would be slow.
    pub fn get_limited(&self, key: &Key, recursive: bool, limit: usize) -> Result<Option<NodeView>, StoreError> {
        let mut budget = limit.saturating_add(1);
        let node = self.read(key, recursive, &mut budget)?;
        Ok((budget > 0).then_some(node))
    }

    /// The files that a recursive listing of `directory` shows, in byte order, continuing after the key `after`.
    pub fn files<'a>(&'a self, directory: &'a Key, after: Option<&Key>) -> impl Iterator<Item = NodeView> + use<'a> {
        let (first, to) = descendant_range(directory.as_bytes());
        let from = after.map_or(first, |after| [after.as_bytes(), b"\0"].concat());
        self.tree
            .nodes_between(&from, &to)
            .filter(move |(key, node)| !node.is_dir() && !is_hidden(directory, key))
            .map(move |(key, node)| NodeView::new(key, node, &self.leases))
    }

    /// Reads a node and at most `budget` descendants.
    fn read(&self, key: &Key, recursive: bool, budget: &mut usize) -> Result<NodeView, StoreError> {
        let refuse = |code, end| Err(StoreError::new(code, key.prefix(end), self.index));
        match self.tree.locate(key) {
            LookupResult::Root => Ok(NodeView {
                key: key.clone(),
                value: None,
                dir: true,
                deadline: None,
                modified: 0,
                created: 0,
                nodes: self.children(key, recursive, budget),
            }),
            LookupResult::Found(node) if node.is_dir() => Ok(NodeView {
                nodes: self.children(key, recursive, budget),
                ..NodeView::new(key, &node, &self.leases)
            }),
            LookupResult::Found(node) => Ok(NodeView::new(key, &node, &self.leases)),
            LookupResult::Missing { first } => refuse(code::KEY_NOT_FOUND, first),
            LookupResult::Blocked { file } => refuse(code::NOT_A_DIRECTORY, file),
        }
    }

    /// Lists a directory's non-hidden children, reading at most `budget` nodes. The recursion is limited by
    /// the maximum key depth.
    fn children(&self, parent: &Key, recursive: bool, budget: &mut usize) -> Vec<NodeView> {
        let mut children = Vec::new();
        let (mut from, to) = descendant_range(parent.as_bytes());
        let start = from.len();
        'seek: loop {
            for (key, node) in self.tree.nodes_between(&from, &to) {
                let name = &key.as_bytes()[start..];
                if let Some(end) = name.iter().position(|byte| *byte == b'/') {
                    // This key is not a direct child but lies inside a subdirectory, so skip all keys of that
                    // subdirectory.
                    from = descendant_range(&key.as_bytes()[..start + end]).1;
                    continue 'seek;
                }
                if name.first() == Some(&b'_') {
                    continue;
                }
                if *budget == 0 {
                    return children;
                }
                *budget -= 1;
                let mut child = NodeView::new(key, node, &self.leases);
                if recursive && child.dir {
                    child.nodes = self.children(key, recursive, budget);
                }
                children.push(child);
            }
            return children;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MAX_FULL_DISK_VALUE_BYTES;
    use crate::{Condition, Key, Kind, Precondition, Put, Store, Transaction};

    #[test]
    fn limited_get_returns_everything_or_nothing() {
        let key = |path: &str| Key::parse(path).expect("a key");
        let mut store = Store::new();
        for path in ["/a/1", "/a/2", "/a/b/3", "/a/_hidden", "/c"] {
            store
                .apply(&Kind::Set(Put::file(key(path), b"x".to_vec())).into())
                .expect("the write succeeds");
        }
        let view = store.view();
        for (path, recursive, nodes) in [("/a", true, 4), ("/a", false, 3), ("/", true, 6), ("/c", true, 0)] {
            let whole = view.get(&key(path), recursive).expect("a node");
            let short = |limit| view.get_limited(&key(path), recursive, limit).expect("a node");
            assert_eq!(short(nodes), Some(whole), "{path}");
            if nodes > 0 {
                assert_eq!(short(nodes - 1), None, "{path}");
            }
        }
        assert!(view.get_limited(&key("/d"), true, 0).is_err());
    }

    #[test]
    fn renewals_and_deletes_are_allowed_on_a_full_disk() {
        let key = |path: &str| Key::parse(path).expect("a key");
        let file = |path, value: &[u8]| Put::file(key(path), value.to_vec());
        let lease = Some(key("/lease"));
        let attached = |path| Put {
            lease: lease.clone(),
            ..file(path, b"1")
        };
        let mut store = Store::new();
        let both = vec![Kind::Set(file("/lease", b"1").with_ttl(9)), Kind::Set(attached("/on"))];
        let transaction = |writes| {
            Kind::Transaction(Transaction {
                writes,
                conditions: vec![Precondition {
                    key: key("/"),
                    exists: None,
                    condition: Condition::default(),
                }],
            })
        };
        for kind in [transaction(both), Kind::Set(file("/for-ever", b"1"))] {
            store.apply(&kind.into()).expect("the write succeeds");
        }
        let delete = Kind::Delete {
            key: key("/for-ever"),
            dir: false,
            recursive: false,
        };
        let renewal = Kind::Set(file("/lease", b"2").with_ttl(9));
        let fresh = Kind::Set(file("/new", b"1").with_ttl(9));
        let refresh = Kind::Update(Put {
            refresh: true,
            ..file("/lease", b"").with_ttl(9)
        });
        let view = store.view();
        for (kind, is_essential) in [
            (refresh, true),
            (renewal.clone(), true),
            (delete.clone(), true),
            (Kind::Set(attached("/on")), true),
            (Kind::Set(attached("/new")), false),
            (
                Kind::Set(file("/lease", &[0; MAX_FULL_DISK_VALUE_BYTES + 1]).with_ttl(9)),
                false,
            ),
            (Kind::Set(file("/lease", b"1")), false),
            (Kind::Set(file("/for-ever", b"2").with_ttl(9)), false),
            (Kind::CreateInOrder(file("/lease", b"1").with_ttl(9)), false),
            (transaction(vec![renewal.clone(), delete]), true),
            (transaction(vec![renewal, fresh.clone()]), false),
            (fresh, false),
        ] {
            assert_eq!(view.is_allowed_on_full_disk(&kind), is_essential, "{kind:?}");
        }
    }
}
