//! Parallel gzip: compresses fixed-size blocks on several threads into one standard, deterministic gzip stream.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};

/// A fast compression level, because a client is waiting for the result.
const COMPRESSION_LEVEL: Compression = Compression::new(2);

/// Size of the independently compressed blocks. Larger blocks barely improve the ratio, and changing the size
/// changes archive digests.
const BLOCK_BYTES: usize = 256 * 1024;

/// Maximum compression threads per archive; more would outrun any disk.
const MAX_WORKERS: usize = 8;

/// Blocks queued per worker, so that no worker is idle.
const BLOCKS_PER_WORKER: usize = 2;

/// The gzip header: magic number, deflate, no file name, no mtime, no extra flags, unknown OS.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// An empty final deflate block.
const FINAL_BLOCK: [u8; 2] = [3, 0];

/// A compressed block and the CRC of its input.
struct CompressedBlock {
    bytes: Vec<u8>,
    crc: Crc,
}

/// A compression thread.
struct Worker {
    blocks: Sender<Vec<u8>>,
    compressed: Receiver<io::Result<CompressedBlock>>,
}

impl Worker {
    fn start() -> io::Result<Self> {
        let ((blocks, input), (output, compressed)) = (channel::<Vec<u8>>(), channel());
        // The thread exits when its input channel closes.
        thread::Builder::new().name("gzip".to_owned()).spawn(move || {
            let mut encoder = DeflateEncoder::new(Vec::new(), COMPRESSION_LEVEL);
            for block in input {
                if output.send(compress_block(&mut encoder, &block)).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { blocks, compressed })
    }
}

/// Compresses a block and sync-flushes it, so that blocks can be concatenated.
fn compress_block(encoder: &mut DeflateEncoder<Vec<u8>>, block: &[u8]) -> io::Result<CompressedBlock> {
    let mut crc = Crc::new();
    crc.update(block);
    encoder.write_all(block)?;
    encoder.flush()?;
    let bytes = std::mem::take(encoder.get_mut());
    // Reset the deflate dictionary, so that no block refers back to an earlier one: adjacent blocks may be
    // compressed by different threads.
    encoder.reset(Vec::new())?;
    Ok(CompressedBlock { bytes, crc })
}

/// A writer that gzip-compresses its input in parallel.
pub struct GzipWriter<W> {
    inner: W,
    max_workers: usize,
    workers: Vec<Worker>,
    /// The worker index of each in-flight block, oldest first.
    in_flight: VecDeque<usize>,
    next_worker: usize,
    block: Vec<u8>,
    crc: Crc,
}

impl<W> fmt::Debug for GzipWriter<W> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("GzipWriter").finish_non_exhaustive()
    }
}

impl<W: Write> GzipWriter<W> {
    /// Wraps `inner` and writes the gzip header.
    pub fn new(mut inner: W) -> io::Result<Self> {
        inner.write_all(&GZIP_HEADER)?;
        Ok(Self {
            inner,
            max_workers: thread::available_parallelism().map_or(1, usize::from).min(MAX_WORKERS),
            workers: Vec::new(),
            in_flight: VecDeque::new(),
            next_worker: 0,
            block: Vec::with_capacity(BLOCK_BYTES),
            crc: Crc::new(),
        })
    }

    /// Writes the remaining blocks and the gzip trailer. Without this call the stream is truncated.
    pub fn finish(mut self) -> io::Result<W> {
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

    /// Sends the current block to the next worker, round-robin.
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
            .map_err(|_| worker_failed_error())?;
        self.in_flight.push_back(self.next_worker);
        self.next_worker = (self.next_worker + 1) % self.max_workers;
        Ok(())
    }

    /// Waits for the oldest in-flight block and writes it.
    fn write_oldest_block(&mut self) -> io::Result<()> {
        let Some(worker) = self.in_flight.pop_front() else {
            return Ok(());
        };
        let compressed = self.workers[worker]
            .compressed
            .recv()
            .map_err(|_| worker_failed_error())??;
        self.crc.combine(&compressed.crc);
        self.inner.write_all(&compressed.bytes)
    }
}

fn worker_failed_error() -> io::Error {
    io::Error::other("a compression thread failed")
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

    /// Flushes only the inner writer; a partial block stays buffered.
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
            // Check that the output is a single valid gzip member: `GzDecoder` reads only the first one and
            // verifies its CRC.
            let mut decoder = GzDecoder::new(compressed.as_slice());
            decoder.read_to_end(&mut found).unwrap();
            assert!(found == plain, "{length}");
            assert!(decoder.into_inner().is_empty(), "{length}");
            assert!(length < BLOCK_BYTES || compressed.len() < length / 2, "{length}");
            assert!(
                compressed == self::compress(plain, 3),
                "{length}: output must not depend on the worker count"
            );
        }
    }
}
