//! The digest by which both hosts compare their trees. It comes from a walk of its own, not from the requests.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use ring::digest::{Context, SHA256};

use crate::attributes::Attributes;
use crate::blocks::Block;
use crate::control::Control;
use crate::encoding::Encoder;
use crate::walk::{Inode, Visit, Walk, inode_of};

/// Digests names, attributes, hard links, sizes and the known hashes of each file's blocks.
pub(crate) fn digest_tree<'a>(
    root: &Path,
    control: &Control,
    blocks_of: impl Fn(Inode) -> Option<&'a [Block]>,
) -> io::Result<Vec<u8>> {
    let mut context = Context::new(&SHA256);
    // Inode numbers differ between the hosts, so hard links are identified by the position of the first.
    let mut first_links: HashMap<Inode, u64> = HashMap::new();
    let mut position = 0;
    Walk::new(control, false).run(root, |visit, entry| {
        position += 1;
        let inode = inode_of(&entry.metadata);
        let first = if visit == Visit::Leaf && entry.metadata.nlink() > 1 {
            *first_links.entry(inode).or_insert(position)
        } else {
            position
        };
        let mut record = Vec::new();
        let mut out = Encoder(&mut record);
        out.number(visit as u64).bytes(entry.name).number(first);
        let mut blocks: &[Block] = &[];
        if visit != Visit::Enter && first == position {
            out.bytes(&Attributes::read(entry)?.without_access_time().encode());
            if entry.metadata.is_file() {
                blocks = blocks_of(inode).ok_or_else(|| io::Error::other("the file has appeared after the copy"))?;
                out.number(entry.metadata.len()).number(blocks.len() as u64);
            }
        }
        context.update(&record);
        for block in blocks {
            context.update(&block.offset.to_be_bytes());
            context.update(&block.hash);
        }
        Ok(())
    })?;
    Ok(context.finish().as_ref().to_vec())
}
