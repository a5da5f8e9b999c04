//! Archive decompression with automatic format detection.

use std::io::{self, BufReader, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use liblzma::bufread::XzDecoder;
use liblzma::stream::{CONCATENATED, Stream};
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// Memory limit of the xz decoder, in bytes. The highest preset needs 65 MiB.
const XZ_MEMORY_LIMIT: u64 = 256 << 20;

/// Size of the read buffer for compressed input, whose source may stall between reads.
const INPUT_BUFFER_BYTES: usize = 16 * 1024;

/// Number and size of the chunks decompressed ahead of the consumer.
const READ_AHEAD_CHUNKS: usize = 4;
const CHUNK_BYTES: usize = 256 * 1024;

/// How an archive is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compression {
    None,
    Gzip,
    Bzip2,
    Xz,
    Zstd,
}

/// A reader of decompressed data.
pub(crate) type DecompressedReader<'a> = Box<dyn Read + Send + 'a>;

/// Detects the compression format and returns a decompressing reader.
pub(crate) fn decompress<'a>(mut source: impl Read + Send + 'a) -> io::Result<(Compression, DecompressedReader<'a>)> {
    let magic = read_magic(&mut source)?;
    let compression = match magic.as_slice() {
        [0x1f, 0x8b, ..] => Compression::Gzip,
        [b'B', b'Z', b'h', ..] => Compression::Bzip2,
        [0xfd, b'7', b'z', b'X', b'Z', 0] => Compression::Xz,
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zstd,
        _ => Compression::None,
    };
    let source = io::Cursor::new(magic).chain(source);
    let source = BufReader::with_capacity(INPUT_BUFFER_BYTES, source);
    let decoder: DecompressedReader<'a> = match compression {
        Compression::None => Box::new(source),
        Compression::Gzip => Box::new(MultiGzDecoder::new(source)),
        Compression::Bzip2 => Box::new(MultiBzDecoder::new(source)),
        Compression::Xz => {
            let stream = Stream::new_stream_decoder(XZ_MEMORY_LIMIT, CONCATENATED)?;
            Box::new(XzDecoder::new_stream(source, stream))
        }
        Compression::Zstd => Box::new(ZstdReader::new(source)),
    };
    Ok((compression, decoder))
}

/// Reads the magic bytes that identify the compression format; short only at EOF.
fn read_magic(source: &mut impl Read) -> io::Result<Vec<u8>> {
    /// Bytes needed to detect the compression format; xz has the longest magic number.
    const MAX_MAGIC_BYTES: u64 = 6;
    let mut bytes = Vec::new();
    source.take(MAX_MAGIC_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A zstd decoder that handles multiple frames and skippable frames.
struct ZstdReader<R> {
    source: BufReader<R>,
    decoder: FrameDecoder,
    /// Whether the decoder is in the middle of a zstd frame.
    in_frame: bool,
}

impl<R: Read> ZstdReader<R> {
    fn new(source: BufReader<R>) -> Self {
        Self {
            source,
            decoder: FrameDecoder::new(),
            in_frame: false,
        }
    }

    /// Starts decoding the next zstd frame. Returns false at EOF.
    fn start_frame(&mut self) -> io::Result<bool> {
        use std::io::BufRead as _;
        while !self.source.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.source) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    io::copy(&mut (&mut self.source).take(length.into()), &mut io::sink())?;
                }
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }
        }
        Ok(false)
    }
}

impl<R: Read> Read for ZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.in_frame && !self.start_frame()? {
                return Ok(0);
            }
            self.in_frame = true;
            while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let decoded = self
                    .decoder
                    .decode_blocks(&mut self.source, BlockDecodingStrategy::UptoBlocks(1));
                decoded.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            }
            let count = self.decoder.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            self.in_frame = false;
        }
    }
}

/// Reads `source` on a background thread while `consume` processes the data.
pub(crate) fn with_read_ahead<T>(mut source: impl Read + Send, consume: impl FnOnce(ReadAheadReader) -> T) -> T {
    let (sender, chunks) = sync_channel(READ_AHEAD_CHUNKS);
    std::thread::scope(|scope| {
        scope.spawn(move || read_ahead(&mut source, &sender));
        consume(ReadAheadReader {
            chunks,
            chunk: io::Cursor::default(),
        })
    })
}

fn read_ahead(source: &mut impl Read, sender: &SyncSender<io::Result<Vec<u8>>>) {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = source.take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        let is_last = match &read {
            Ok(count) => *count < CHUNK_BYTES,
            Err(_) => true,
        };
        // Stop after the last chunk, or if the consumer has dropped the receiver.
        if sender.send(read.map(|_| chunk)).is_err() || is_last {
            return;
        }
    }
}

/// A reader over the chunks sent by the read-ahead thread.
#[derive(Debug)]
pub(crate) struct ReadAheadReader {
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: io::Cursor<Vec<u8>>,
}

impl Read for ReadAheadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.chunk.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            match self.chunks.recv() {
                Ok(chunk) => self.chunk = io::Cursor::new(chunk?),
                Err(_) => return Ok(0),
            }
        }
    }
}
