//! Buffers snapshot records and splits them into chunks.

use super::CHUNK_BYTES;
use crate::codec::Writer;
use crate::digest::mix_bytes;

/// A buffer of length-prefixed records.
#[derive(Debug, Default)]
pub(crate) struct RecordStream {
    bytes: Writer,
    /// The number of buffered bytes already returned as chunks.
    consumed: usize,
    /// A running hash of all records so far.
    hash: u64,
    /// Scratch buffer reused by [`RecordStream::write`].
    record: Writer,
}

impl RecordStream {
    /// Adds a record.
    pub(crate) fn push(&mut self, record: &[u8]) {
        self.hash = mix_bytes(self.hash, record);
        self.bytes.buffer().drain(..std::mem::take(&mut self.consumed));
        self.bytes.bytes(record);
    }

    /// Adds a record with this tag, without an allocation.
    pub(crate) fn write(&mut self, tag: u8, write: impl FnOnce(&mut Writer)) {
        let mut record = std::mem::take(&mut self.record);
        record.buffer().clear();
        record.byte(tag);
        write(&mut record);
        self.push(record.buffer());
        self.record = record;
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    /// Whether a full chunk is buffered.
    pub(crate) fn has_chunk(&self) -> bool {
        self.bytes.len() - self.consumed >= CHUNK_BYTES
    }

    /// Takes the next chunk of up to `CHUNK_BYTES` buffered bytes; `None` if there are none.
    pub(super) fn take_chunk(&mut self) -> Option<Vec<u8>> {
        let chunk = self.bytes.buffer()[self.consumed..].chunks(CHUNK_BYTES).next()?;
        self.consumed += chunk.len();
        Some(chunk.to_vec())
    }
}
