//! Checks a snapshot without building its state.

use super::{CHUNK_BYTES, SnapshotError, TAG_END, TAG_HEADER, next_record, read_version_flags};
use crate::codec::Reader;
use crate::digest::mix_bytes;

/// Checks that a snapshot has a known version, and is complete and undamaged. It holds one record at a time, and
/// leaves the records' contents to [`super::Restorer`].
#[derive(Debug, Default)]
pub struct SnapshotChecker {
    /// The beginning of the next record.
    bytes: Vec<u8>,
    sequence: u64,
    hash: u64,
    /// The store index, once the header has been read.
    index: Option<u64>,
    has_ended: bool,
}

impl SnapshotChecker {
    /// Checks the next chunk.
    pub fn push(&mut self, number: &[u8], chunk: &[u8]) -> Result<(), SnapshotError> {
        if number != self.sequence.to_be_bytes() || chunk.len() > CHUNK_BYTES {
            return Err(SnapshotError::Sequence {
                expected: self.sequence,
            });
        }
        self.sequence += 1;

        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.extend_from_slice(chunk);
        let mut at = 0;
        while let Some((record, end)) = next_record(&bytes, at)? {
            self.check_record(record)?;
            at = end;
        }
        bytes.drain(..at);
        self.bytes = bytes;
        Ok(())
    }

    /// Returns the snapshot's store index; fails if the snapshot is incomplete.
    pub fn finish(self) -> Result<u64, SnapshotError> {
        let is_complete = self.has_ended && self.bytes.is_empty();
        self.index.filter(|_| is_complete).ok_or(SnapshotError::Incomplete)
    }

    fn check_record(&mut self, record: &[u8]) -> Result<(), SnapshotError> {
        let mut from = Reader::new(record);
        let tag = from.byte()?;
        if self.has_ended || (tag == TAG_HEADER) != self.index.is_none() {
            return Err(SnapshotError::Order { tag });
        }

        if tag == TAG_HEADER {
            read_version_flags(&mut from)?;
            self.index = Some(from.varint()?);
        }
        if tag == TAG_END {
            if from.varint()? != self.hash {
                return Err(SnapshotError::Hash);
            }
            self.has_ended = true;
        }
        self.hash = mix_bytes(self.hash, record);
        Ok(())
    }
}
