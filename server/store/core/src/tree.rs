//! The nodes, in one flat ordered map: a directory's descendants are the keys that begin with it and a slash.
//!
//! Invariant: every ancestor of a key in the map, except the root, is in the map as a directory.

use crate::digest::{mix, mix_bytes, mix_optional};
use crate::key::{Key, Value, descendant_range};
use crate::lease::LeaseNumber;
use crate::pages::{Edit, Entry, NODE_OVERHEAD_BYTES, PagedNodeMap, RemovedNodes};
use berth_mvcc::{Savepoint, Twin};
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

/// What a node takes in a snapshot beside its key and value, roughly.
const STORED_OVERHEAD_BYTES: usize = 16;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Node {
    /// The node's value; `None` for a directory.
    pub(crate) value: Option<Value>,
    pub(crate) created: u64,
    pub(crate) modified: u64,
    /// The expiry time in milliseconds of cluster time. `None` if the node is attached to a lease.
    pub(crate) deadline: Option<u64>,
    pub(crate) lease: Option<LeaseNumber>,
}

impl Node {
    pub(crate) fn is_dir(&self) -> bool {
        self.value.is_none()
    }

    /// Whether the node has a TTL or lease.
    pub(crate) fn can_expire(&self) -> bool {
        self.deadline.is_some() || self.lease.is_some()
    }

    fn hash(&self, key: &Key) -> u64 {
        let mut hash = mix_bytes(0, key.as_bytes());
        hash = match &self.value {
            Some(value) => mix_bytes(mix(hash, 1), value),
            None => mix(hash, 0),
        };
        hash = mix_optional(mix(mix(hash, self.created), self.modified), self.deadline);
        // Mix in the lease only if there is one, since stored digests depend on that.
        self.lease.map_or(hash, |lease| mix(hash, lease.get()))
    }
}

/// The result of looking up a key.
pub(crate) enum LookupResult {
    Root,
    Found(Arc<Node>),
    /// The key does not exist; `first` is the byte length of its shortest path prefix that is missing.
    Missing {
        first: usize,
    },
    /// The key cannot exist because an ancestor is a file, not a directory; `file` is the byte length of that
    /// ancestor's path.
    Blocked {
        file: usize,
    },
}

/// The v2 node tree; clones are cheap and share all data.
#[derive(Clone, Default)]
pub(crate) struct Tree {
    nodes: Twin<PagedNodeMap>,
}

impl Tree {
    pub(crate) fn locate(&self, key: &Key) -> LookupResult {
        if key.is_root() {
            return LookupResult::Root;
        }
        if let Some(node) = self.nodes.get(key.as_bytes()) {
            return LookupResult::Found(Arc::clone(node));
        }
        for end in key.ancestor_path_lengths() {
            match self.nodes.get(&key.as_bytes()[..end]) {
                Some(node) if node.is_dir() => {
                    return LookupResult::Missing {
                        first: key.next_component_end(end),
                    };
                }
                Some(_) => return LookupResult::Blocked { file: end },
                None => {}
            }
        }
        LookupResult::Missing {
            first: key.next_component_end(0),
        }
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        key.is_root() || self.get(key).is_some()
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<Node>> {
        self.nodes.get(key.as_bytes())
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.nodes.memory_bytes()
    }

    pub(crate) fn stored_bytes(&self) -> usize {
        self.memory_bytes() - self.len() * (NODE_OVERHEAD_BYTES - STORED_OVERHEAD_BYTES)
    }

    /// The sum of the hashes of all nodes.
    pub(crate) fn hash(&self) -> u64 {
        self.nodes.hash()
    }

    pub(crate) fn insert(&mut self, key: &Key, node: Node) -> Option<Arc<Node>> {
        let (hash, key, node) = (node.hash(key), key.clone(), Arc::new(node));
        self.nodes.edit(Edit::Insert(Entry { key, node, hash })).0
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Arc<Node>> {
        self.nodes.edit(Edit::Remove(key.clone())).0
    }

    /// Removes all descendants of a key, at a cost that depends on their pages.
    pub(crate) fn remove_descendants(&mut self, key: &Key) -> RemovedNodes {
        self.nodes.edit(Edit::RemoveDescendants(key.clone())).1
    }

    /// See [`Twin::catch_up`].
    pub(crate) fn catch_up(&mut self, removed: &mut RemovedNodes) {
        self.nodes.catch_up(|(_, pages)| removed.append(pages));
    }

    /// See [`Twin::detached`].
    pub(crate) fn detached(&self) -> Tree {
        let nodes = self.nodes.detached();
        Tree { nodes }
    }

    pub(crate) fn savepoint(&mut self) -> Savepoint<PagedNodeMap> {
        self.nodes.savepoint()
    }

    pub(crate) fn roll_back(&mut self, savepoint: Savepoint<PagedNodeMap>) {
        self.nodes.roll_back(savepoint);
    }

    /// All descendants of a key, in byte order.
    pub(crate) fn descendants<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = (&'a Key, &'a Arc<Node>)> + use<'a> {
        let (from, to) = descendant_range(key);
        self.nodes_between(&from, &to)
    }

    /// The nodes with `from <= key < to`.
    pub(crate) fn nodes_between<'a>(
        &'a self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (&'a Key, &'a Arc<Node>)> + use<'a> {
        let to = to.to_vec();
        self.nodes
            .range(Bound::Included(from))
            .take_while(move |(key, _)| *key.as_bytes() < *to)
    }

    pub(crate) fn into_chunks(self) -> impl Iterator<Item = impl Sized> {
        self.nodes.to_chunks()
    }

    /// The nodes after a key, in byte order.
    pub(crate) fn nodes_after<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = (&'a Key, &'a Arc<Node>)> + use<'a> {
        self.nodes.range(Bound::Excluded(key))
    }
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tree({} nodes)", self.nodes.len())
    }
}
