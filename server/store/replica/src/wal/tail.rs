//! Tells a write that a crash has torn from one that was damaged later
//! (`docs/adr/0048-the-store-keeps-what-it-acknowledged.md`).
//!
//! A batch is written over zeros, so a crash leaves zeros where its bytes are missing, and changes no others. It may
//! cut a write at any byte, lose any of its sectors, or interrupt the next start while that erases the remains.

use crate::wal::record::{HEADER_BYTES, Header};
use crate::wal::segment::is_all_zeros;
use std::ops::Range;

/// The smallest unit that a disk writes on its own. Every larger one consists of whole such sectors.
pub(super) const SECTOR_BYTES: usize = 512;

/// What follows the last complete batch of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tail {
    /// Only zeros, or anything after a seal.
    Empty,
    /// What a crash may leave of a write that was never acknowledged.
    Torn,
    /// What no crash leaves, so it may have been an acknowledged write.
    Damaged,
}

/// Whether a crash can explain that the record at `offset`, the segment's first unreadable one, is unreadable.
pub(super) fn may_be_torn(segment: &[u8], seed: u32, offset: usize) -> bool {
    // A crash may also leave a growing file too short, so what lies beyond its end counts as zeros.
    let is_missing = |range: Range<usize>| {
        let present = range.start.min(segment.len())..range.end.min(segment.len());
        is_all_zeros(&segment[present])
    };
    let is_cut_before = |end: usize| is_missing(end - 1..usize::MAX);
    let has_lost_sector = |written: Range<usize>| split_into_sectors(written).any(is_missing);

    let Some(header) = Header::parse_at(segment, seed, offset) else {
        let header_end = offset + HEADER_BYTES;
        let is_partly_erased = is_missing(offset..offset + 1);
        return is_partly_erased || is_cut_before(header_end) || has_lost_sector(offset..header_end);
    };

    let data_end = offset + HEADER_BYTES + header.length;
    let record_end = offset + header.disk_size();
    record_end > segment.len() || is_cut_before(data_end) || has_lost_sector(offset..record_end)
}

fn split_into_sectors(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let sectors = range.start / SECTOR_BYTES..range.end.div_ceil(SECTOR_BYTES);
    sectors.map(move |sector| (sector * SECTOR_BYTES).max(range.start)..((sector + 1) * SECTOR_BYTES).min(range.end))
}
