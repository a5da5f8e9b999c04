//! The digests by which both hosts compare their copies. Each host computes them from what it reads from its own disk.
//!
//! A volume's digest is that of its root directory, XOR those of all objects. So a pass digests only what it changes.

use std::io;

use ring::digest::{Context, SHA256};

use crate::attributes::Attributes;
use crate::blocks::Block;
use crate::encoding::Encoder;
use crate::walk::Entry;

/// The first half of a SHA-256.
pub(crate) type Digest = u128;

pub(crate) fn mismatch() -> io::Error {
    io::Error::other(
        "the copy differs from the original: something outside the containers changes the files, or the target's \
         file system cannot store them exactly",
    )
}

pub(crate) fn digest_object(object: u64, entry: &Entry<'_>, attributes: Attributes, blocks: &[Block]) -> Digest {
    let mut context = start(attributes);
    context.update(&object.to_be_bytes());
    if entry.metadata.is_file() {
        context.update(&entry.metadata.len().to_be_bytes());
        add_blocks(&mut context, blocks);
    }
    finish(context)
}

/// `entries` are sorted, and have the number of their object or the digest of their subdirectory.
pub(crate) fn digest_directory<'a>(attributes: Attributes, entries: impl Iterator<Item = (&'a [u8], u128)>) -> Digest {
    let mut context = start(attributes);
    for (name, value) in entries {
        context.update(name);
        context.update(b"/");
        context.update(&value.to_be_bytes());
    }
    finish(context)
}

fn start(attributes: Attributes) -> Context {
    let mut context = Context::new(&SHA256);
    let mut record = Vec::new();
    Encoder(&mut record).bytes(&attributes.without_access_time().encode());
    context.update(&record);
    context
}

fn add_blocks(context: &mut Context, blocks: &[Block]) {
    for block in blocks {
        context.update(&block.offset.to_be_bytes());
        context.update(&block.hash);
    }
}

fn finish(context: Context) -> Digest {
    let mut half = [0; size_of::<Digest>()];
    half.copy_from_slice(&context.finish().as_ref()[..size_of::<Digest>()]);
    Digest::from_be_bytes(half)
}
