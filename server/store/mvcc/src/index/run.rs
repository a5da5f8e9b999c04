//! The sorted items of one node, with enough of their keys to search them.
//!
//! ```text
//!   keys     /services/api/10.0.0.7   /services/api/10.0.1.12   /services/db/10.0.0.3
//!   prefix   /services/
//!   heads              api/10.0                 api/10.0                  db/10.0.
//! ```
//!
//! Heads have the order of their keys, so keys are compared only if their heads are equal.

use super::Keyed;

/// The most items of a node. Tests use small nodes, so that few keys make a deep tree.
pub(super) const CAPACITY: usize = if cfg!(debug_assertions) { 8 } else { 32 };

/// If the keys share more, their heads are equal, and a search compares the keys.
const MAX_PREFIX_BYTES: usize = 80;

/// Memory for items grows in steps of this many, since doubling would leave much of it unused.
const GROWTH: usize = 4;

#[derive(Clone)]
pub(super) struct Run<T> {
    /// One more than [`CAPACITY`] fits, until the node is split.
    items: Vec<T>,
    /// All keys begin with `prefix[..prefix_len]`.
    prefix_len: usize,
    prefix: [u8; MAX_PREFIX_BYTES],
    /// The next eight bytes of each key, padded with zeros.
    heads: [u64; CAPACITY + 1],
}

impl<T: Keyed> Run<T> {
    pub(super) fn new(mut items: Vec<T>) -> Run<T> {
        items.shrink_to(items.len().next_multiple_of(GROWTH));
        let (mut prefix, mut prefix_len, mut heads) = ([0; MAX_PREFIX_BYTES], 0, [0; CAPACITY + 1]);
        if let [first, .., last] = &items[..] {
            prefix_len = common_length(first.key(), last.key()).min(MAX_PREFIX_BYTES);
            prefix[..prefix_len].copy_from_slice(&first.key()[..prefix_len]);
        }
        for (at, item) in items.iter().enumerate() {
            heads[at] = head(&item.key()[prefix_len..]);
        }
        Run {
            items,
            prefix_len,
            prefix,
            heads,
        }
    }

    pub(super) fn items(&self) -> &[T] {
        &self.items
    }

    /// The item must keep its key.
    pub(super) fn item_mut(&mut self, at: usize) -> &mut T {
        &mut self.items[at]
    }

    pub(super) fn take(&mut self) -> Vec<T> {
        std::mem::take(&mut self.items)
    }

    /// The position of the key, or else where it belongs.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = &self.prefix[..self.prefix_len];
        let Some(rest) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.items.len() });
        };
        // Counting reads all heads at once, while a binary search would wait for each.
        let (heads, wanted) = (&self.heads[..self.items.len()], head(rest));
        let first = heads.iter().filter(|head| **head < wanted).count();
        let equal = heads[first..].iter().take_while(|head| **head == wanted).count();
        let found = self.items[first..first + equal].binary_search_by(|item| item.key().cmp(key));
        found.map(|at| first + at).map_err(|at| first + at)
    }

    /// The number of items whose key is not above this one.
    pub(super) fn count_up_to(&self, key: &[u8]) -> usize {
        self.search(key).map_or_else(|at| at, |at| at + 1)
    }

    pub(super) fn insert(&mut self, at: usize, item: T) {
        let (len, rest) = (
            self.items.len(),
            item.key().strip_prefix(&self.prefix[..self.prefix_len]),
        );
        let head = rest.map(head);
        if len == self.items.capacity() {
            self.items.reserve_exact(GROWTH);
        }
        self.items.insert(at, item);
        match head {
            Some(head) => {
                self.heads.copy_within(at..len, at + 1);
                self.heads[at] = head;
            }
            None => *self = Run::new(self.take()),
        }
    }

    pub(super) fn remove(&mut self, at: usize) -> T {
        self.heads.copy_within(at + 1..self.items.len(), at);
        self.items.remove(at)
    }
}

fn head(rest: &[u8]) -> u64 {
    u64::from_be_bytes(rest.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; 8];
        padded[..rest.len()].copy_from_slice(rest);
        padded
    }))
}

/// The number of bytes with which both begin.
pub(super) fn common_length(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}
