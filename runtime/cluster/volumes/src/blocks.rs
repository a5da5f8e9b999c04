//! Reads files in blocks and hashes them. A file is described by its size and its blocks with data, in order.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use ring::digest::{SHA256, digest};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

/// A page of PostgreSQL, whose checkpoints dirty scattered pages.
const MIN_BLOCK_BYTES: usize = 8 << 10;
/// Both hosts keep each [`Block`] in memory. A move that would have more uses larger blocks, up to a chunk.
const MAX_BLOCKS: u64 = 8 << 20;
/// How much of a file is read at once.
pub(crate) const CHUNK_BYTES: usize = 4 << 20;
/// From this size on, a second thread saves more than it costs.
const MIN_PARALLEL_BYTES: usize = 1 << 20;
const HASH_BYTES: usize = 16;

/// A block that is not entirely a hole. The last one of a file may be short.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) offset: u64,
    /// The first half of its SHA-256.
    pub(crate) hash: [u8; HASH_BYTES],
}

pub(crate) struct BlockReader {
    pub(crate) block_bytes: usize,
    buffer: Vec<u8>,
}

impl BlockReader {
    /// Chooses the block size for a move of `total_bytes`.
    pub(crate) fn new(total_bytes: u64) -> Self {
        let mut block_bytes = MIN_BLOCK_BYTES;
        while block_bytes < CHUNK_BYTES && total_bytes > MAX_BLOCKS * block_bytes as u64 {
            block_bytes *= 2;
        }
        Self {
            block_bytes,
            buffer: vec![0; CHUNK_BYTES],
        }
    }

    /// Reads the first chunk of `range`, and returns it with the hashes of those very bytes. Fails with `UnexpectedEof`
    /// if the file is too short.
    pub(crate) fn read(&mut self, file: &File, range: Range<u64>) -> io::Result<(&[u8], Vec<Block>)> {
        let length = usize::try_from(range.end - range.start).map_or(CHUNK_BYTES, |length| length.min(CHUNK_BYTES));
        let (chunk, block_bytes) = (&mut self.buffer[..length], self.block_bytes);
        let blocks = if length < MIN_PARALLEL_BYTES {
            read_and_hash(file, range.start, chunk, block_bytes)?
        } else {
            let half = length / 2 / block_bytes * block_bytes;
            let (first, second) = chunk.split_at_mut(half);
            std::thread::scope(|scope| {
                let middle = range.start + half as u64;
                let other = std::thread::Builder::new()
                    .spawn_scoped(scope, move || read_and_hash(file, middle, second, block_bytes))?;
                let mut blocks = read_and_hash(file, range.start, first, block_bytes)?;
                blocks.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
                io::Result::Ok(blocks)
            })?
        };
        Ok((&self.buffer[..length], blocks))
    }
}

/// The first run of blocks with data in `range`, which starts at a block.
pub(crate) fn next_extent(file: &File, range: Range<u64>, block: u64) -> io::Result<Option<Range<u64>>> {
    if range.is_empty() {
        return Ok(None);
    }
    let seek = |position| match rustix::fs::seek(file, position) {
        Err(Errno::NXIO) => Ok(range.end),
        result => result,
    };
    let data = seek(SeekFrom::Data(range.start))?;
    if data >= range.end {
        return Ok(None);
    }
    // The data may have become a hole between the two calls.
    let hole = seek(SeekFrom::Hole(data))?.max(data + 1);
    Ok(Some(data - data % block..hole.next_multiple_of(block).min(range.end)))
}

fn read_and_hash(file: &File, start: u64, buffer: &mut [u8], block_bytes: usize) -> io::Result<Vec<Block>> {
    file.read_exact_at(buffer, start)?;
    let blocks = buffer.chunks(block_bytes).enumerate().map(|(index, bytes)| {
        let mut hash = [0; HASH_BYTES];
        hash.copy_from_slice(&digest(&SHA256, bytes).as_ref()[..HASH_BYTES]);
        Block {
            offset: start + (index * block_bytes) as u64,
            hash,
        }
    });
    Ok(blocks.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_grow_with_the_move() {
        for (total_bytes, block_bytes) in [
            (0, 8 << 10),
            (64 << 30, 8 << 10),
            (65 << 30, 16 << 10),
            (u64::MAX, CHUNK_BYTES),
        ] {
            assert_eq!(BlockReader::new(total_bytes).block_bytes, block_bytes);
        }
    }
}
