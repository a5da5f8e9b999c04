//! Writes a bbolt file sequentially from sorted keys, buffering only one node per tree level.

use std::io::{self, Write};

use super::{
    BRANCH_PAGE_FLAG, FREE_LIST_PAGE_FLAG, HEADER_BYTES, IS_BUCKET, LEAF_PAGE_FLAG, MAGIC, META_PAGE_FLAG, VERSION,
    checksum,
};

const PAGE_BYTES: usize = 4096;

/// Page id of the empty freelist, which comes after the two meta pages and before the B+tree pages.
const FREE_LIST_PAGE: u64 = 2;

/// The root page id and page count for bbolt's meta pages. Those pages are written first, so a dry run must
/// compute these values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileLayout {
    root: u64,
    pages: u64,
}

impl FileLayout {
    /// The length of the file.
    pub(crate) fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

#[derive(Debug)]
struct Element {
    key: Vec<u8>,
    /// The record's value in a leaf page, or the child's page id in a branch page.
    value: Vec<u8>,
}

/// A B+tree leaf or branch node that is still being filled in memory.
#[derive(Debug, Default)]
struct Node {
    elements: Vec<Element>,
    bytes: usize,
}

impl Node {
    fn push(&mut self, element: Element) {
        self.bytes += element.bytes();
        self.elements.push(element);
    }
}

impl Element {
    fn bytes(&self) -> usize {
        HEADER_BYTES + self.key.len() + self.value.len()
    }
}

/// Writes a bbolt file.
#[derive(Debug)]
pub(crate) struct Writer<W> {
    out: W,
    /// The id of the next page to write.
    next_page: u64,
    /// The unwritten node at each level of the current tree, leaf first.
    levels: Vec<Node>,
    buckets: Vec<Element>,
}

impl<W: Write> Writer<W> {
    /// Starts a file. `layout` is the result of [`Writer::finish`] for the same contents.
    pub(crate) fn new(mut out: W, layout: FileLayout) -> io::Result<Self> {
        for page in 0..FREE_LIST_PAGE {
            out.write_all(&pad_to_page(encode_meta_page(page, layout)))?;
        }
        out.write_all(&pad_to_page(page_header(FREE_LIST_PAGE, FREE_LIST_PAGE_FLAG, 0, 0)))?;
        Ok(Self {
            out,
            next_page: FREE_LIST_PAGE + 1,
            levels: Vec::new(),
            buckets: Vec::new(),
        })
    }

    /// Writes a bucket. Keys must be non-empty and strictly increasing.
    pub(crate) fn write_bucket(
        &mut self,
        name: &str,
        entries: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> io::Result<()> {
        let elements = entries.into_iter().map(|(key, value)| Element { key, value });
        let root = self.write_tree(elements, 0)?;
        self.buckets.push(Element {
            key: name.into(),
            value: [root.to_le_bytes(), [0; 8]].concat(),
        });
        Ok(())
    }

    /// Completes the file by writing the root tree, which lists the buckets.
    pub(crate) fn finish(mut self) -> io::Result<FileLayout> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_by(|a, b| a.key.cmp(&b.key));
        let root = self.write_tree(buckets.into_iter(), IS_BUCKET)?;
        Ok(FileLayout {
            root,
            pages: self.next_page,
        })
    }

    /// Writes a tree and returns its root page id.
    fn write_tree(&mut self, elements: impl Iterator<Item = Element>, flags: u32) -> io::Result<u64> {
        self.levels = vec![Node::default()];
        for element in elements {
            self.add(0, element, flags)?;
        }
        let mut level = 0;
        loop {
            let node = std::mem::take(&mut self.levels[level]);
            let link = self.write_node(level, node.elements, flags)?;
            level += 1;
            if level == self.levels.len() {
                return Ok(link.1);
            }
            self.add_to_parent(level, link, flags)?;
        }
    }

    fn add(&mut self, level: usize, element: Element, flags: u32) -> io::Result<()> {
        // When a branch page is full, carry its last element over, so that the next one starts with two
        // children. bbolt panics when rebalancing under a branch with one child.
        let (min_elements, held_back) = if level == 0 { (1, 0) } else { (3, 1) };
        let node = &mut self.levels[level];
        if node.elements.len() >= min_elements && HEADER_BYTES + node.bytes + element.bytes() > PAGE_BYTES {
            let mut full = std::mem::take(node).elements;
            for held in full.split_off(full.len() - held_back) {
                node.push(held);
            }
            let link = self.write_node(level, full, flags)?;
            self.add_to_parent(level + 1, link, flags)?;
        }
        self.levels[level].push(element);
        Ok(())
    }

    /// Adds a B+tree node's first key and page id to its parent node at `level`, creating that level if needed.
    fn add_to_parent(&mut self, level: usize, (key, page): (Vec<u8>, u64), flags: u32) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Node::default());
        }
        let value = page.to_le_bytes().to_vec();
        self.add(level, Element { key, value }, flags)
    }

    /// Writes a node and returns its first key and page id.
    fn write_node(&mut self, level: usize, elements: Vec<Element>, flags: u32) -> io::Result<(Vec<u8>, u64)> {
        let mut table = Vec::with_capacity(elements.len() * HEADER_BYTES);
        let mut data = Vec::with_capacity(PAGE_BYTES);
        for (index, Element { key, value }) in elements.iter().enumerate() {
            let offset = to_u32((elements.len() - index) * HEADER_BYTES + data.len())?;
            data.extend_from_slice(key);
            if level == 0 {
                let numbers = [flags, offset, to_u32(key.len())?, to_u32(value.len())?];
                table.extend(numbers.into_iter().flat_map(u32::to_le_bytes));
                data.extend_from_slice(value);
            } else {
                table.extend([offset, to_u32(key.len())?].into_iter().flat_map(u32::to_le_bytes));
                table.extend_from_slice(value);
            }
        }
        let pages = to_u32((HEADER_BYTES + table.len() + data.len()).div_ceil(PAGE_BYTES))?;
        let count = u16::try_from(elements.len()).map_err(io::Error::other)?;
        let page = self.next_page;
        let header = page_header(
            page,
            if level == 0 { LEAF_PAGE_FLAG } else { BRANCH_PAGE_FLAG },
            count,
            pages - 1,
        );
        self.out.write_all(&pad_to_page([header, table, data].concat()))?;
        self.next_page += u64::from(pages);
        let first = elements.into_iter().next();
        Ok((first.map(|first| first.key).unwrap_or_default(), page))
    }
}

fn to_u32(bytes: usize) -> io::Result<u32> {
    u32::try_from(bytes).map_err(io::Error::other)
}

fn page_header(page: u64, kind: u16, count: u16, overflow: u32) -> Vec<u8> {
    let mut header = page.to_le_bytes().to_vec();
    header.extend([kind, count].into_iter().flat_map(u16::to_le_bytes));
    header.extend(overflow.to_le_bytes());
    header
}

/// Encodes a meta page. Its transaction id equals its page id, as in a new bbolt file.
fn encode_meta_page(page: u64, layout: FileLayout) -> Vec<u8> {
    let mut meta = page_header(page, META_PAGE_FLAG, 0, 0);
    let page_bytes = to_u32(PAGE_BYTES).unwrap_or_default();
    meta.extend([MAGIC, VERSION, page_bytes, 0].into_iter().flat_map(u32::to_le_bytes));
    let numbers = [layout.root, 0, FREE_LIST_PAGE, layout.pages, page];
    meta.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    meta.extend(checksum(&meta[HEADER_BYTES..]).to_le_bytes());
    meta
}

fn pad_to_page(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
    bytes
}
