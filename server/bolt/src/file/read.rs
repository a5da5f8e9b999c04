//! Reads the buckets of a file that may be damaged in any way, one node at a time.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

use super::{BRANCH, HEAD_BYTES, IS_BUCKET, LEAF, META_BYTES, VERSION, checksum, is_database};
use crate::error::ReadError;

/// The sizes of a page that are read; bbolt takes that of its machine.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 512..=1 << 24;

/// The most levels of a tree. Branches have two children at least, so a sound file stays below; a deeper one is damaged.
const MAX_DEPTH: usize = 64;

/// Where the keys of a bucket are.
#[derive(Clone, Debug)]
pub(crate) enum Bucket {
    /// In a tree with its root on this page.
    Tree(u64),
    /// In these bytes of a leaf, which were found on this page.
    Inline(u64, Vec<u8>),
}

#[derive(Clone, Copy, Debug)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// One element of a leaf.
struct Entry<'a> {
    page: u64,
    flags: u32,
    key: &'a [u8],
    value: &'a [u8],
}

type Take<'a> = dyn FnMut(Entry<'_>) -> Result<(), ReadError> + 'a;

/// An open file.
#[derive(Debug)]
pub(crate) struct Reader<R> {
    file: R,
    meta: Meta,
    /// The pages of the bucket that were read. No page has two parents, so reading ends, and costs no more than the file is long.
    seen: Vec<bool>,
}

impl<R: Read + Seek> Reader<R> {
    /// Opens a file whose database has `bytes` bytes.
    pub(crate) fn new(mut file: R, bytes: u64) -> Result<Self, ReadError> {
        // bbolt would go back to the other meta, and so silently to an earlier state.
        let first = meta(&mut file, bytes, 0, 0)?;
        let second = meta(&mut file, bytes, 1, first.page_bytes)?;
        if second.page_bytes != first.page_bytes {
            return Err(damaged(1, "the two metas name different sizes of a page"));
        }
        let meta = std::cmp::max_by_key(second, first, |meta| meta.transaction);
        let wanted = meta.pages.saturating_mul(meta.page_bytes);
        match usize::try_from(meta.pages) {
            Ok(pages) if wanted <= bytes => Ok(Self {
                file,
                meta,
                seen: vec![false; pages],
            }),
            Ok(_) | Err(_) => Err(ReadError::Cut { bytes, wanted }),
        }
    }

    /// The buckets by their names.
    pub(crate) fn buckets(&mut self) -> Result<BTreeMap<Vec<u8>, Bucket>, ReadError> {
        let mut buckets = BTreeMap::new();
        self.entries(&Bucket::Tree(self.meta.root), &mut |entry| {
            let parts = entry.value.split_at_checked(HEAD_BYTES);
            let parts = parts.filter(|_| entry.flags & IS_BUCKET != 0);
            let (head, leaf) = parts.ok_or(damaged(entry.page, "a bucket belongs there"))?;
            let bucket = match long(head, 0) {
                0 => Bucket::Inline(entry.page, leaf.to_vec()),
                root => Bucket::Tree(root),
            };
            buckets.insert(entry.key.to_vec(), bucket);
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Gives all keys of a bucket in their order, with their values.
    pub(crate) fn each(
        &mut self,
        bucket: &Bucket,
        mut take: impl FnMut(&[u8], &[u8]) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        self.entries(bucket, &mut |entry| match entry.flags {
            0 => take(entry.key, entry.value),
            _ => Err(damaged(entry.page, "a value belongs there")),
        })
    }

    fn entries(&mut self, bucket: &Bucket, take: &mut Take<'_>) -> Result<(), ReadError> {
        self.seen.fill(false);
        let mut last = Vec::new();
        let mut in_order = |entry: Entry<'_>| {
            if entry.key <= last.as_slice() {
                return Err(damaged(entry.page, "its keys are out of order"));
            }
            entry.key.clone_into(&mut last);
            take(entry)
        };
        match bucket {
            Bucket::Tree(root) => self.tree(*root, 0, &mut in_order),
            Bucket::Inline(page, node) => leaf(*page, node, &mut in_order),
        }
    }

    fn tree(&mut self, page: u64, depth: usize, take: &mut Take<'_>) -> Result<(), ReadError> {
        let node = self.node(page)?;
        if short(&node, 8) != BRANCH {
            return leaf(page, &node, take);
        }
        if depth == MAX_DEPTH {
            return Err(damaged(page, "its tree is too deep"));
        }
        let children = table(page, &node)?.chunks_exact(HEAD_BYTES);
        if children.len() == 0 {
            return Err(damaged(page, "a branch is empty"));
        }
        let mut used = HEAD_BYTES * (1 + children.len());
        for (number, child) in children.enumerate() {
            let start = word(child, 0) as usize + HEAD_BYTES * (1 + number);
            let key = node
                .get(start..start + word(child, 4) as usize)
                .filter(|_| start == used);
            let key = key.ok_or(damaged(page, "an element lies outside of its place"))?;
            used += key.len();
            // A branch repeats the first key of each child.
            let mut is_first_key = None;
            self.tree(long(child, 8), depth + 1, &mut |entry| {
                is_first_key.get_or_insert_with(|| entry.key == key);
                take(entry)
            })?;
            if is_first_key != Some(true) {
                return Err(damaged(page, "a child does not begin with its key"));
            }
        }
        Ok(())
    }

    /// A page with those that it overflows into.
    fn node(&mut self, page: u64) -> Result<Vec<u8>, ReadError> {
        let page_bytes = self.meta.page_bytes;
        self.claim(page, page)?;
        self.file.seek(SeekFrom::Start(page * page_bytes))?;
        let mut node = Vec::new();
        self.more(&mut node, page_bytes)?;
        if long(&node, 0) != page {
            return Err(damaged(page, "it has the number of another page"));
        }
        let overflow = u64::from(word(&node, 12));
        for further in page + 1..=page + overflow {
            self.claim(page, further)?;
        }
        self.more(&mut node, overflow * page_bytes)?;
        Ok(node)
    }

    fn more(&mut self, node: &mut Vec<u8>, bytes: u64) -> Result<(), ReadError> {
        let start = node.len();
        node.resize(start + usize::try_from(bytes).map_err(std::io::Error::other)?, 0);
        Ok(self.file.read_exact(&mut node[start..])?)
    }

    fn claim(&mut self, node: u64, page: u64) -> Result<(), ReadError> {
        let seen = usize::try_from(page).ok().and_then(|at| self.seen.get_mut(at));
        let seen = seen.ok_or(damaged(node, "it lies beyond the end"))?;
        if std::mem::replace(seen, true) {
            return Err(damaged(node, "it is used twice"));
        }
        Ok(())
    }
}

fn meta(file: &mut (impl Read + Seek), bytes: u64, page: u64, at: u64) -> Result<Meta, ReadError> {
    let mut head = [0; HEAD_BYTES + META_BYTES + 8];
    let wanted = at + head.len() as u64;
    if wanted > bytes {
        return Err(ReadError::Cut { bytes, wanted });
    }
    file.seek(SeekFrom::Start(at))?;
    file.read_exact(&mut head)?;
    if page == 0 && !is_database(&head) {
        return Err(ReadError::Foreign);
    }
    let meta = &head[HEAD_BYTES..];
    if checksum(&meta[..META_BYTES]) != long(meta, META_BYTES) {
        return Err(damaged(page, "its checksum does not match"));
    }
    if word(meta, 4) != VERSION {
        return Err(ReadError::Version(word(meta, 4)));
    }
    let page_bytes = u64::from(word(meta, 8));
    if !PAGE_BYTES.contains(&page_bytes) {
        return Err(damaged(page, "no page has that size"));
    }
    Ok(Meta {
        page_bytes,
        root: long(meta, 16),
        pages: long(meta, 40),
        transaction: long(meta, 48),
    })
}

/// The elements of a node.
fn table(page: u64, node: &[u8]) -> Result<&[u8], ReadError> {
    let end = HEAD_BYTES + usize::from(short(node, 10)) * HEAD_BYTES;
    node.get(HEAD_BYTES..end)
        .ok_or(damaged(page, "it has more elements than room"))
}

fn leaf(page: u64, node: &[u8], take: &mut Take<'_>) -> Result<(), ReadError> {
    if short(node, 8) != LEAF {
        return Err(damaged(page, "it is neither a branch nor a leaf"));
    }
    let table = table(page, node)?;
    // bbolt packs the elements behind the table. A gap shows that the count or a length has changed, and elements that shared their
    // bytes could make gigabytes out of one node.
    let mut used = HEAD_BYTES + table.len();
    for (number, element) in table.chunks_exact(HEAD_BYTES).enumerate() {
        let [offset, key, value] = [4, 8, 12].map(|at| word(element, at) as usize);
        let start = offset.saturating_add(HEAD_BYTES + number * HEAD_BYTES);
        let end = start.saturating_add(key).saturating_add(value);
        let both = node.get(start..end).filter(|_| start == used);
        let both = both.ok_or(damaged(page, "an element lies outside of its place"))?;
        let (key, value) = both.split_at(key);
        used = end;
        take(Entry {
            page,
            flags: word(element, 0),
            key,
            value,
        })?;
    }
    // bbolt writes each node into zeros.
    if node.iter().skip(used).any(|byte| *byte != 0) {
        return Err(damaged(page, "it has bytes that belong to no element"));
    }
    Ok(())
}

fn damaged(page: u64, reason: &'static str) -> ReadError {
    ReadError::Page { page, reason }
}

/// Zeros where the bytes end too early: no sound node has them in its head.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let found = bytes.get(at..).and_then(<[u8]>::first_chunk);
    found.copied().unwrap_or([0; N])
}

fn short(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(field(bytes, at))
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(field(bytes, at))
}

fn long(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(field(bytes, at))
}
