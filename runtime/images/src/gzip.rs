//! Compression by gzip with all processors: what has to be compressed is cut into blocks of the same length, and the result is
//! one ordinary stream, the same each time.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};

/// How much time is spent to make archives shorter: little. They are made while somebody waits.
const LEVEL: Compression = Compression::new(2);

/// Compressed on its own. Longer ones make archives hardly shorter; with other ones they would have other digests.
const BLOCK_BYTES: usize = 256 * 1024;

/// Threads of one archive: more than this are faster than any disk.
const MAX_WORKERS: usize = 8;

/// Blocks that each of them has at once, so that none waits for another.
const BLOCKS_PER_WORKER: usize = 2;

/// Magic number, deflate, no name, no time, no level, an unknown system.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// An empty last block.
const FINAL_BLOCK: [u8; 2] = [3, 0];

/// A block that has been compressed.
struct CompressedBlock {
    bytes: Vec<u8>,
    crc: Crc,
}

/// A thread that compresses one block after the other.
struct Worker {
    blocks: Sender<Vec<u8>>,
    compressed: Receiver<io::Result<CompressedBlock>>,
}

impl Worker {
    fn start() -> io::Result<Self> {
        let ((blocks, input), (output, compressed)) = (channel::<Vec<u8>>(), channel());
        // It ends when nobody has blocks for it any more.
        thread::Builder::new().name("gzip".to_owned()).spawn(move || {
            let mut encoder = DeflateEncoder::new(Vec::new(), LEVEL);
            for block in input {
                if output.send(compress_block(&mut encoder, &block)).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { blocks, compressed })
    }
}

/// Compresses a block, so that another one can follow.
fn compress_block(encoder: &mut DeflateEncoder<Vec<u8>>, block: &[u8]) -> io::Result<CompressedBlock> {
    let mut crc = Crc::new();
    crc.update(block);
    encoder.write_all(block)?;
    encoder.flush()?;
    let bytes = std::mem::take(encoder.get_mut());
    // The next one must not refer to this one: somebody else may have it.
    encoder.reset(Vec::new())?;
    Ok(CompressedBlock { bytes, crc })
}

/// Compresses what is written.
pub(crate) struct GzipWriter<W> {
    inner: W,
    max_workers: usize,
    workers: Vec<Worker>,
    /// The numbers of those who have a block, the first block first.
    in_flight: VecDeque<usize>,
    next_worker: usize,
    block: Vec<u8>,
    crc: Crc,
}

impl<W: Write> GzipWriter<W> {
    /// Writes to `inner`, beginning with the head.
    pub(crate) fn new(mut inner: W) -> io::Result<Self> {
        inner.write_all(&GZIP_HEADER)?;
        Ok(Self {
            inner,
            max_workers: thread::available_parallelism()
                .map_or(1, usize::from)
                .min(MAX_WORKERS),
            workers: Vec::new(),
            in_flight: VecDeque::new(),
            next_worker: 0,
            block: Vec::with_capacity(BLOCK_BYTES),
            crc: Crc::new(),
        })
    }

    /// Ends the stream. Without it, what was written is not whole.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        if !self.block.is_empty() {
            self.dispatch_block()?;
        }
        while !self.in_flight.is_empty() {
            self.write_oldest_block()?;
        }
        self.inner.write_all(&FINAL_BLOCK)?;
        self.inner.write_all(&self.crc.sum().to_le_bytes())?;
        self.inner.write_all(&self.crc.amount().to_le_bytes())?;
        Ok(self.inner)
    }

    /// Gives the block to the next worker; they take turns.
    fn dispatch_block(&mut self) -> io::Result<()> {
        if self.in_flight.len() == self.max_workers * BLOCKS_PER_WORKER {
            self.write_oldest_block()?;
        }
        if self.next_worker == self.workers.len() {
            self.workers.push(Worker::start()?);
        }
        let block = std::mem::replace(&mut self.block, Vec::with_capacity(BLOCK_BYTES));
        self.workers[self.next_worker]
            .blocks
            .send(block)
            .map_err(|_| worker_failed())?;
        self.in_flight.push_back(self.next_worker);
        self.next_worker = (self.next_worker + 1) % self.max_workers;
        Ok(())
    }

    /// Writes the oldest block that is not yet written.
    fn write_oldest_block(&mut self) -> io::Result<()> {
        let Some(worker) = self.in_flight.pop_front() else {
            return Ok(());
        };
        let compressed = self.workers[worker]
            .compressed
            .recv()
            .map_err(|_| worker_failed())??;
        self.crc.combine(&compressed.crc);
        self.inner.write_all(&compressed.bytes)
    }
}

fn worker_failed() -> io::Error {
    io::Error::other("a thread that compresses has failed")
}

impl<W: Write> Write for GzipWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(BLOCK_BYTES - self.block.len());
        self.block.extend_from_slice(&bytes[..count]);
        if self.block.len() == BLOCK_BYTES {
            self.dispatch_block()?;
        }
        Ok(count)
    }

    /// What is in a block that is not full waits for more of it.
    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    fn compress(plain: &[u8], workers: usize) -> Vec<u8> {
        let mut writer = GzipWriter::new(Vec::new()).unwrap();
        writer.max_workers = workers;
        for chunk in plain.chunks(100_000) {
            writer.write_all(chunk).unwrap();
        }
        writer.finish().unwrap()
    }

    #[test]
    fn parallel_output_is_one_deterministic_gzip_stream() {
        let text: Vec<u8> = (0..3_000_000_u32)
            .flat_map(|number| (number / 7).to_le_bytes())
            .collect();
        for length in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, text.len()] {
            let (plain, mut found) = (&text[..length], Vec::new());
            let compressed = compress(plain, 1);
            // This one reads the first stream only, and checks its sum.
            let mut decoder = GzDecoder::new(compressed.as_slice());
            decoder.read_to_end(&mut found).unwrap();
            assert!(found == plain, "{length}");
            assert!(decoder.into_inner().is_empty(), "{length}");
            assert!(length < BLOCK_BYTES || compressed.len() < length / 2, "{length}");
            assert!(
                compressed == self::compress(plain, 3),
                "{length}: the same bytes on each machine"
            );
        }
    }
}
