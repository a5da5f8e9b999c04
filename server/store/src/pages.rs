//! An ordered map of nodes, split into pages that cache the sum of their hashes, so that a range can be
//! removed page by page instead of node by node.

use crate::key::Key;
use crate::tree::Node;
use imbl::OrdMap;
use std::ops::Bound;
use std::sync::Arc;

/// A page with more nodes is split. Splitting, and removing the partial pages at both ends of a range, are
/// linear in the page size.
const MAX_PAGE_NODES: usize = if cfg!(test) { 8 } else { 1024 };

/// Approximate memory overhead of a node, excluding its key and value.
pub(crate) const NODE_OVERHEAD_BYTES: usize = 200;

fn node_memory_bytes(key_bytes: usize, node: &Node) -> usize {
    NODE_OVERHEAD_BYTES + key_bytes + node.value.as_deref().map_or(0, <[u8]>::len)
}

/// A node with its cached hash, so that values are never rehashed.
type HashedNode = (Arc<Node>, u64);

#[derive(Clone, Default)]
struct Page {
    nodes: OrdMap<Key, HashedNode>,
    /// The sum of the hashes of this page's nodes.
    hash: u64,
    /// The number of nodes with a TTL or lease.
    expiring: usize,
    bytes: usize,
}

impl Page {
    fn insert(&mut self, key: Key, new: HashedNode) -> Option<HashedNode> {
        self.hash = self.hash.wrapping_add(new.1);
        self.expiring += usize::from(new.0.can_expire());
        let key_bytes = key.as_bytes().len();
        self.bytes += node_memory_bytes(key_bytes, &new.0);
        self.nodes
            .insert(key, new)
            .inspect(|old| self.subtract_from_totals(key_bytes, old))
    }

    fn remove(&mut self, key: &[u8]) -> Option<HashedNode> {
        self.nodes
            .remove(key)
            .inspect(|old| self.subtract_from_totals(key.len(), old))
    }

    fn subtract_from_totals(&mut self, key_bytes: usize, (node, hash): &HashedNode) {
        self.bytes -= node_memory_bytes(key_bytes, node);
        self.hash = self.hash.wrapping_sub(*hash);
        self.expiring -= usize::from(node.can_expire());
    }

    /// Moves the last `count` nodes to a new page; returns its first key and the page.
    fn split_off(&mut self, count: usize) -> Option<(Key, Page)> {
        let moved: Vec<Key> = self.nodes.keys().rev().take(count).cloned().collect();
        let mut upper = Page::default();
        for key in moved.iter().rev() {
            upper.insert(key.clone(), self.remove(key.as_bytes())?);
        }
        Some((moved.last()?.clone(), upper))
    }
}

/// The paged map; clones are cheap and share all data. Page boundaries depend on the order of writes but are
/// not observable.
#[derive(Clone, Default)]
pub(crate) struct PagedNodeMap {
    /// Pages by start key; each covers the keys up to the next page's start. No page is empty.
    pages: OrdMap<Key, Page>,
    len: usize,
    bytes: usize,
    /// The sum of the hashes of all nodes, so it does not depend on the order of writes.
    hash: u64,
}

impl PagedNodeMap {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<Node>> {
        let (_, page) = self.pages.get_prev(key)?;
        page.nodes.get(key).map(|(node, _)| node)
    }

    pub(crate) fn insert(&mut self, key: &Key, node: Node, hash: u64) -> Option<Arc<Node>> {
        let first = self.pages.get_prev(key.as_bytes());
        let first = first.map_or_else(Key::root, |(first, _)| first.clone());
        let is_last = self.pages.get_max().is_some_and(|(last, _)| *last == first);
        self.bytes += node_memory_bytes(key.as_bytes().len(), &node);
        let page = self.pages.entry(first).or_default();
        let old = page.insert(key.clone(), (Arc::new(node), hash));
        if page.nodes.len() > MAX_PAGE_NODES {
            // When appending at the end, split off only the new node. Sorted inserts, as in a snapshot
            // restore, then leave pages full and move no existing nodes.
            let appends = is_last && page.nodes.get_max().is_some_and(|(last, _)| last == key);
            let upper = page.split_off(if appends { 1 } else { MAX_PAGE_NODES / 2 });
            self.pages.extend(upper);
        }
        self.len += 1;
        self.hash = self.hash.wrapping_add(hash);
        old.map(|old| self.subtract_from_totals(key.as_bytes().len(), old))
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Arc<Node>> {
        let first = self.pages.get_prev(key)?.0.clone();
        let page = self.pages.get_mut(&first)?;
        let old = page.remove(key)?;
        if page.nodes.is_empty() {
            self.pages.remove(&first);
        }
        Some(self.subtract_from_totals(key.len(), old))
    }

    fn subtract_from_totals(&mut self, key_bytes: usize, (node, hash): HashedNode) -> Arc<Node> {
        self.bytes -= node_memory_bytes(key_bytes, &node);
        self.len -= 1;
        self.hash = self.hash.wrapping_sub(hash);
        node
    }

    /// Removes the nodes with `from <= key < to`, calling `on_expiring` for each that has a TTL or lease.
    pub(crate) fn remove_between(&mut self, from: &[u8], to: &[u8], mut on_expiring: impl FnMut(&Key, &Node)) {
        let is_within = |key: &Key| (from..to).contains(&key.as_bytes());
        let starts = (Bound::Included(from), Bound::Excluded(to));
        let whole = self.pages.range::<_, [u8]>(starts);
        let whole = whole.filter(|(_, page)| page.nodes.get_max().is_some_and(|(last, _)| is_within(last)));
        let whole: Vec<Key> = whole.map(|(first, _)| first.clone()).collect();
        for page in whole.iter().filter_map(|first| self.pages.remove(first)) {
            self.len -= page.nodes.len();
            self.bytes -= page.bytes;
            self.hash = self.hash.wrapping_sub(page.hash);
            let nodes = page.nodes.iter().filter(|(_, (node, _))| node.can_expire());
            nodes
                .take(page.expiring)
                .for_each(|(key, (node, _))| on_expiring(key, node));
        }
        let rest = self.range(Bound::Included(from)).map(|(key, _)| key);
        let rest: Vec<Key> = rest.take_while(|key| is_within(key)).cloned().collect();
        for key in rest {
            if let Some(node) = self.remove(key.as_bytes()).filter(|node| node.can_expire()) {
                on_expiring(&key, &node);
            }
        }
    }

    pub(crate) fn into_chunks(self) -> impl Iterator<Item = impl Sized> {
        let pages: Vec<Page> = self.pages.values().cloned().collect();
        pages.into_iter()
    }

    /// The nodes starting at a key, in byte order.
    pub(crate) fn range<'a>(&'a self, from: Bound<&[u8]>) -> impl Iterator<Item = (&'a Key, &'a Arc<Node>)> + use<'a> {
        let key = match from {
            Bound::Included(key) | Bound::Excluded(key) => key,
            Bound::Unbounded => &[],
        };
        let first = self.pages.get_prev(key);
        let first = first.map(|(_, page)| page.nodes.range::<_, [u8]>((from, Bound::Unbounded)));
        let later = self.pages.range::<_, [u8]>((Bound::Excluded(key), Bound::Unbounded));
        let all = first
            .into_iter()
            .flatten()
            .chain(later.flat_map(|(_, page)| &page.nodes));
        all.map(|(key, (node, _))| (key, node))
    }
}

#[cfg(test)]
mod tests {
    use super::{Bound, Key, MAX_PAGE_NODES, Node, PagedNodeMap};
    use std::collections::BTreeMap;

    fn key(number: u32) -> Key {
        Key::parse(format!("/{number:04}")).unwrap()
    }

    /// A test node that stores its hash in `modified`.
    fn node_with_hash(hash: u64) -> Node {
        Node {
            value: None,
            created: 0,
            modified: hash,
            deadline: hash.is_multiple_of(16).then_some(1),
            lease: None,
        }
    }

    #[test]
    fn pages_behave_like_a_btree_map() {
        for seed in 0..20 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut pages, mut model) = (PagedNodeMap::default(), BTreeMap::new());
            for _ in 0..2_000 {
                let (number, hash) = (random.u32(..400), random.u64(..));
                let at = key(number);
                match random.u8(..100) {
                    0 => {
                        let (to, mut expiring) = (key(number + random.u32(1..200)), BTreeMap::new());
                        pages.remove_between(at.as_bytes(), to.as_bytes(), |key, node| {
                            assert!(expiring.insert(key.clone(), node.clone()).is_none());
                        });
                        let mut removed = model.split_off(&at);
                        model.append(&mut removed.split_off(&to));
                        removed.retain(|_, node: &mut Node| node.can_expire());
                        assert_eq!(expiring, removed);
                    }
                    1..25 => assert_eq!(pages.remove(at.as_bytes()).as_deref(), model.remove(&at).as_ref()),
                    _ => {
                        let old = pages.insert(&at, node_with_hash(hash), hash);
                        assert_eq!(old.as_deref(), model.insert(at.clone(), node_with_hash(hash)).as_ref());
                    }
                }
                let sum = model.values().fold(0, |sum: u64, node| sum.wrapping_add(node.modified));
                assert_eq!((pages.len(), pages.hash()), (model.len(), sum));
                let at = key(random.u32(..400));
                assert_eq!(pages.get(at.as_bytes()).map(|node| &**node), model.get(&at));
                let later = pages
                    .range(Bound::Excluded(at.as_bytes()))
                    .map(|(key, node)| (key, &**node));
                let expected = model.range::<Key, _>((Bound::Excluded(&at), Bound::Unbounded));
                assert!(later.take(30).eq(expected.take(30)), "seed {seed}");
            }
        }
    }

    #[test]
    fn no_insertion_order_creates_small_pages() {
        let ascending: Vec<u32> = (0..800).collect();
        let descending_after_full_page = (0..8).chain((8..800).rev()).collect();
        for (numbers, min_nodes) in [
            (ascending, MAX_PAGE_NODES),
            (descending_after_full_page, MAX_PAGE_NODES / 2),
        ] {
            let mut pages = PagedNodeMap::default();
            for number in numbers {
                pages.insert(&key(number), node_with_hash(1), 1);
            }
            assert!(pages.pages.len() <= 800 / min_nodes + 1, "{}", pages.pages.len());
        }
    }
}
