//! The bbolt file format, version 2: pages that form one B+ tree per bucket. Field sizes below are in bytes.
//!
//! ```text
//! page    id 8, kind 2, count 2, overflow 4          a node of more than a page has `overflow` further ones
//! meta    magic 4, version 4, page size 4, flags 4, root 8, sequence 8, free list 8, pages 8, transaction 8, FNV-1a 8
//! branch  count x (offset 4, key length 4, page 8), then the keys
//! leaf    count x (flags 4, offset 4, key length 4, value length 4), then keys and values
//! bucket  root 8, sequence 8                         the value of a leaf; with root 0 a leaf of its own follows
//! ```
//!
//! Pages 0 and 1 are meta pages; the one with the higher transaction id is current. Offsets are relative to
//! their element. bbolt uses native byte order; this code uses little-endian, as on amd64 and arm64.

mod read;
mod write;

pub(crate) use read::{Bucket, Reader};
pub(crate) use write::{FileLayout, Writer};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const BRANCH_PAGE_FLAG: u16 = 0x01;
const LEAF_PAGE_FLAG: u16 = 0x02;
const META_PAGE_FLAG: u16 = 0x04;
const FREE_LIST_PAGE_FLAG: u16 = 0x10;

/// Marks a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 0x01;

/// The size of a page header, a branch or leaf element, and a bucket header, which are all equal.
const HEADER_BYTES: usize = 16;

/// The size of the meta structure after the page header, excluding its checksum.
const META_BYTES: usize = 56;

/// The number of leading bytes needed to recognize a bbolt file.
pub const MAGIC_PREFIX_BYTES: usize = HEADER_BYTES + 4;

/// Whether a file that starts with these bytes is a bbolt database.
pub fn is_database(prefix: &[u8]) -> bool {
    prefix.get(HEADER_BYTES..MAGIC_PREFIX_BYTES) == Some(&MAGIC.to_le_bytes())
}

/// 64-bit FNV-1a, the checksum of a meta page.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}
