//! The backup file format: one store snapshot in checksummed frames. Writes, verifies and reads it.
//!
//! ```text
//! berth-backup 1\n                               name and version; 2 if the cluster's records are encrypted
//! kind, length, bytes, CRC-32C of all three      frames: 1, 4, length and 4 bytes; integers are big-endian
//!   H  the header: a JSON document               first
//!   C  an 8-byte chunk number and the chunk      repeated
//!   E  chunk count, chunk bytes, SHA-256         last; the hash covers everything before this frame
//! ```

pub(crate) mod etcd;
mod outdated;
mod recovery;
mod restore;
pub(crate) mod secrets;
#[cfg(test)]
mod tests;

pub(crate) use outdated::SERVICE_LEASES_DIR;
pub use recovery::OpenedBackup;
pub use restore::{RestoreError, RestoreOptions, RestoredMember, restore};

use berth_store::{CHUNK_BYTES, SnapshotChunks, Store};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Maximum concurrent backup downloads; further requests get a 503. Each pins the state from when it started,
/// so many slow downloads could use a lot of memory.
pub(crate) const MAX_CONCURRENT_BACKUPS: usize = 2;

const MAGIC: &[u8] = b"berth-backup 1\n";
const MAGIC_ENCRYPTED: &[u8] = b"berth-backup 2\n";
/// The magic bytes that start a backup file, in every format version.
const MAGIC_PREFIX: &[u8] = b"berth-backup ";

const HEADER_FRAME: u8 = b'H';
const CHUNK_FRAME: u8 = b'C';
const END_FRAME: u8 = b'E';

/// The sizes of a frame's prefix (kind and length), its trailing checksum, and a chunk number.
const FRAME_PREFIX_BYTES: usize = 5;
const FRAME_CRC_BYTES: usize = 4;
const CHUNK_NUMBER_BYTES: usize = 8;

/// Maximum accepted header size; real headers are much smaller.
const MAX_HEADER_BYTES: usize = 64 << 10;
const END_FRAME_PAYLOAD_BYTES: usize = 48;

/// Size of the blocks in which a backup is generated while it is downloaded. This limits the extra memory
/// that a backup needs.
const DOWNLOAD_BLOCK_BYTES: usize = 64 << 10;

/// A backup's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// A random id, unique to each backup.
    pub id: String,
    /// The source cluster's id, in hexadecimal.
    pub cluster: String,
    /// The source member's id, in hexadecimal.
    pub member: String,
    /// The source member's name.
    pub name: String,
    /// The store's index (`X-Etcd-Index`).
    pub index: u64,
    /// The index of the last Raft log entry included.
    pub raft_index: u64,
    /// The Raft term when the backup was taken.
    pub term: u64,
    /// The number of v2 keys and directories, including hidden ones.
    pub nodes: u64,
    /// The number of v3 keys.
    #[serde(default)]
    pub v3_keys: u64,
    /// The v3 revision: 1 if v3 was never written to, and 0 if the file does not say.
    #[serde(default)]
    pub revision: i64,
    /// When the backup was taken, in Unix seconds.
    pub taken: u64,
    /// The Berth version that created the backup.
    pub version: String,
    /// Whether the container cluster's records in the backup are encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
}

/// Why a backup is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file does not start with the backup magic.
    #[error("the file is not a berth backup")]
    NotABackup,
    /// The backup has an unsupported, newer format.
    #[error("unsupported backup format {found:?}, expected 1 or 2")]
    Version {
        /// The format version in the file.
        found: String,
    },
    /// The file is truncated.
    #[error("the file is truncated at byte {at}")]
    Truncated {
        /// The byte offset at which the file ends.
        at: u64,
    },
    /// The file is corrupt.
    #[error("the file is damaged at byte {at}: {reason}")]
    Damaged {
        /// The byte offset of the corrupt frame.
        at: u64,
        /// A description of the corruption.
        reason: &'static str,
    },
    /// The frames are intact, but do not contain a valid store snapshot.
    #[error("its snapshot cannot be read")]
    Snapshot(#[from] berth_store::SnapshotError),
}

/// A backup being streamed to a client, generated incrementally as it is read.
#[derive(Debug)]
pub(crate) struct BackupBody {
    chunks: SnapshotChunks,
    header: Option<BackupHeader>,
    hash: Sha256,
    chunk_count: u64,
    chunk_bytes: u64,
    is_finished: bool,
}

impl BackupBody {
    pub(crate) fn new(header: BackupHeader, store: &Store) -> BackupBody {
        BackupBody {
            chunks: store.snapshot_chunks(),
            header: Some(header),
            hash: Sha256::new(),
            chunk_count: 0,
            chunk_bytes: 0,
            is_finished: false,
        }
    }

    /// The next block of the file; `None` after the end.
    pub(crate) fn next_block(&mut self) -> Option<Vec<u8>> {
        if self.is_finished {
            return None;
        }

        let mut out = Vec::with_capacity(DOWNLOAD_BLOCK_BYTES + 2 * CHUNK_BYTES);
        if let Some(header) = self.header.take() {
            out.extend_from_slice(if header.encrypted { MAGIC_ENCRYPTED } else { MAGIC });
            // Serializing numbers and strings cannot fail.
            append_frame(
                &mut out,
                HEADER_FRAME,
                &[&serde_json::to_vec(&header).unwrap_or_default()],
            );
        }

        while out.len() < DOWNLOAD_BLOCK_BYTES {
            let Some((number, chunk)) = self.chunks.next() else {
                // The hash covers everything before the end frame.
                self.hash.update(&out);
                let hash = std::mem::take(&mut self.hash).finalize();
                let sums = [self.chunk_count.to_be_bytes(), self.chunk_bytes.to_be_bytes()].concat();
                append_frame(&mut out, END_FRAME, &[&sums, &hash]);
                self.is_finished = true;
                return Some(out);
            };
            self.chunk_count += 1;
            self.chunk_bytes += chunk.len() as u64;
            append_frame(&mut out, CHUNK_FRAME, &[&number, &chunk]);
        }

        self.hash.update(&out);
        Some(out)
    }
}

/// Appends a frame.
fn append_frame(out: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let start = out.len();
    let length: usize = parts.iter().map(|part| part.len()).sum();
    out.push(kind);
    // Backup headers and chunks are small, so the frame length always fits in a `u32`.
    out.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    parts.iter().for_each(|part| out.extend_from_slice(part));
    let sum = crc32c::crc32c(&out[start..]);
    out.extend_from_slice(&sum.to_be_bytes());
}

/// The part of the backup that the parser expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParseState {
    Magic,
    Header,
    Chunks,
    Done,
}

/// Verifies a backup incrementally, from input of any chunk size. Buffers at most one frame.
#[derive(Debug)]
pub struct BackupVerifier {
    state: ParseState,
    /// Received bytes that do not form a complete frame yet.
    buffer: Vec<u8>,
    /// The file offset at which `buffer` starts.
    offset: u64,
    hash: Sha256,
    digest: [u8; 32],
    chunk_count: u64,
    chunk_bytes: u64,
    header: Option<BackupHeader>,
}

impl Default for BackupVerifier {
    fn default() -> Self {
        Self {
            state: ParseState::Magic,
            buffer: Vec::new(),
            offset: 0,
            hash: Sha256::new(),
            digest: [0; 32],
            chunk_count: 0,
            chunk_bytes: 0,
            header: None,
        }
    }
}

impl BackupVerifier {
    /// Verifies the next bytes of the backup.
    ///
    /// # Errors
    /// Fails if the backup is invalid or corrupt.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.read(bytes, |_, _| Ok(()))
    }

    /// Returns the backup's header if the whole file was received.
    ///
    /// # Errors
    /// If the backup is truncated.
    pub fn finish(self) -> Result<BackupHeader, BackupError> {
        let at = self.offset + self.buffer.len() as u64;
        match self.header {
            Some(header) if self.state == ParseState::Done => Ok(header),
            Some(_) | None => Err(BackupError::Truncated { at }),
        }
    }

    /// Parses the next bytes of the backup, and calls `on_chunk` with the number and data of each complete chunk.
    fn read(
        &mut self,
        bytes: &[u8],
        mut on_chunk: impl FnMut(&[u8], &[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        self.buffer.extend_from_slice(bytes);
        let mut from = 0;
        loop {
            let used = self.parse_frame(from, &mut on_chunk)?;
            if used == 0 {
                break;
            }
            from += used;
            self.offset += used as u64;
        }
        self.buffer.drain(..from);
        Ok(())
    }

    /// Parses the frame at `from` and returns its length, or 0 if it is incomplete.
    fn parse_frame(
        &mut self,
        from: usize,
        on_chunk: &mut impl FnMut(&[u8], &[u8]) -> Result<(), BackupError>,
    ) -> Result<usize, BackupError> {
        let buffer = &self.buffer[from..];
        if self.state == ParseState::Magic {
            let used = parse_magic(buffer)?;
            if used > 0 {
                self.hash.update(&buffer[..used]);
                self.state = ParseState::Header;
            }
            return Ok(used);
        }

        let at = self.offset;
        let damaged = |reason| BackupError::Damaged { at, reason };
        let Some(&kind) = buffer.first() else {
            return Ok(0);
        };
        let max_len = max_frame_len(self.state, kind).map_err(damaged)?;
        let Some(body) = frame_payload(buffer, max_len).map_err(damaged)? else {
            return Ok(0);
        };

        match kind {
            HEADER_FRAME => {
                let header = serde_json::from_slice(body);
                self.header = Some(header.map_err(|_| damaged("the header cannot be parsed"))?);
                self.state = ParseState::Chunks;
            }
            CHUNK_FRAME => {
                let split = body.split_at_checked(CHUNK_NUMBER_BYTES);
                let (number, chunk) = split.ok_or_else(|| damaged("a chunk is too short"))?;
                self.chunk_count += 1;
                self.chunk_bytes += chunk.len() as u64;
                on_chunk(number, chunk)?;
            }
            // `max_frame_len` has rejected all other kinds, so this is the end frame.
            _ => {
                self.digest = std::mem::take(&mut self.hash).finalize().into();
                let sums = [self.chunk_count.to_be_bytes(), self.chunk_bytes.to_be_bytes()].concat();
                if body != [&sums[..], &self.digest].concat() {
                    return Err(damaged("chunks are missing or modified"));
                }
                self.state = ParseState::Done;
            }
        }

        let used = FRAME_PREFIX_BYTES + body.len() + FRAME_CRC_BYTES;
        self.hash.update(&buffer[..used]);
        Ok(used)
    }
}

/// The maximum length for a frame of this kind, or an error if the kind is not expected next.
fn max_frame_len(state: ParseState, kind: u8) -> Result<usize, &'static str> {
    match (state, kind) {
        (ParseState::Done, _) => Err("bytes follow the end"),
        (ParseState::Header, HEADER_FRAME) => Ok(MAX_HEADER_BYTES),
        (ParseState::Chunks, CHUNK_FRAME) => Ok(CHUNK_NUMBER_BYTES + CHUNK_BYTES),
        (ParseState::Chunks, END_FRAME) => Ok(END_FRAME_PAYLOAD_BYTES),
        (ParseState::Magic | ParseState::Header | ParseState::Chunks, _) => Err("unexpected frame kind"),
    }
}

/// The payload of the first frame, if the frame is complete.
fn frame_payload(buffer: &[u8], max_len: usize) -> Result<Option<&[u8]>, &'static str> {
    let Some((&[_, a, b, c, d], rest)) = buffer.split_first_chunk::<FRAME_PREFIX_BYTES>() else {
        return Ok(None);
    };
    let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if length > max_len {
        return Err("a frame is too long");
    }
    let Some((body, sum)) = rest.split_at_checked(length) else {
        return Ok(None);
    };
    let Some((sum, _)) = sum.split_first_chunk::<FRAME_CRC_BYTES>() else {
        return Ok(None);
    };
    if crc32c::crc32c(&buffer[..FRAME_PREFIX_BYTES + length]).to_be_bytes() != *sum {
        return Err("a checksum does not match");
    }
    Ok(Some(body))
}

/// Parses the magic line and returns its length, or 0 if it is incomplete.
fn parse_magic(buffer: &[u8]) -> Result<usize, BackupError> {
    if buffer.starts_with(MAGIC) || buffer.starts_with(MAGIC_ENCRYPTED) {
        return Ok(MAGIC.len());
    }
    if MAGIC.starts_with(buffer) || MAGIC_ENCRYPTED.starts_with(buffer) {
        return Ok(0);
    }
    let version = buffer.strip_prefix(MAGIC_PREFIX).ok_or(BackupError::NotABackup)?;
    let digits = version.iter().take_while(|byte| byte.is_ascii_digit()).count();
    match version.get(digits) {
        Some(b'\n') if (1..=9).contains(&digits) => Err(BackupError::Version {
            found: String::from_utf8_lossy(&version[..digits]).into_owned(),
        }),
        Some(_) | None => Err(BackupError::NotABackup),
    }
}
