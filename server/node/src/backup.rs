//! A backup: one snapshot of the state as one file, in checked frames; how it is made, checked and read.
//!
//! ```text
//! berth-backup 1\n                               name and version; 2 if the cluster's records are encrypted
//! kind, length, bytes, CRC-32C of all three      frames: 1, 4, length and 4 bytes; numbers highest first
//!   H  the head: a JSON document                 first
//!   C  eight bytes of number and a chunk         as many as there are
//!   E  count, bytes of chunks, SHA-256           last; the hash is of all before this frame
//! ```

pub(crate) mod etcd;
mod outdated;
mod restore;
pub(crate) mod secrets;
#[cfg(test)]
mod tests;

pub use restore::{RestoreError, RestoreOptions, RestoredMember, restore};

use berth_store::{CHUNK_BYTES, Chunks, Store};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Backups that are read at the same time; one more is refused with 503. Each keeps alive what the state was at its
/// beginning, so that many of them, read slowly, could take much memory.
pub(crate) const MAX_CONCURRENT_BACKUPS: usize = 2;

const MAGIC: &[u8] = b"berth-backup 1\n";
const MAGIC_ENCRYPTED: &[u8] = b"berth-backup 2\n";
/// What the first line begins with in every version.
const MAGIC_PREFIX: &[u8] = b"berth-backup ";

const HEADER_FRAME: u8 = b'H';
const CHUNK_FRAME: u8 = b'C';
const END_FRAME: u8 = b'E';

/// Kind and length in front of a frame's bytes, and the checksum behind them.
const FRAME_PREFIX_BYTES: usize = 5;
const FRAME_CRC_BYTES: usize = 4;
const CHUNK_NUMBER_BYTES: usize = 8;

/// The longest head that is read; what is written stays far below.
const MAX_HEADER_BYTES: usize = 64 << 10;
const END_BYTES: usize = 48;

/// What is made at a time for a reader: a backup holds no more than this in memory beside the state itself.
const BLOCK_BYTES: usize = 64 << 10;

/// What a backup says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Drawn for each backup: no two are the same.
    pub id: String,
    /// The cluster it was taken from, in hexadecimal digits.
    pub cluster: String,
    /// The member it was taken from, in hexadecimal digits.
    pub member: String,
    /// That member's name.
    pub name: String,
    /// The store's index (`X-Etcd-Index`).
    pub index: u64,
    /// The last log entry in it.
    pub raft_index: u64,
    /// The term in which it was taken.
    pub term: u64,
    /// Keys and directories in it, hidden ones too.
    pub nodes: u64,
    /// Keys of v3 in it.
    #[serde(default)]
    pub v3_keys: u64,
    /// The revision of v3: 1 if nothing was ever written there, and 0 in a backup of an earlier version.
    #[serde(default)]
    pub revision: i64,
    /// When it was taken, in seconds since 1970.
    pub taken: u64,
    /// The version of berth that made it.
    pub version: String,
    /// Whether it has the records of a cluster of hosts, encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
}

/// What is wrong with a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// It does not begin as one.
    #[error("it is no backup of berth")]
    NotABackup,
    /// A later version made it.
    #[error("it is a backup of format {found:?}, this program knows 1 and 2")]
    Version {
        /// The version it names.
        found: String,
    },
    /// It ends too early.
    #[error("it is cut off at byte {at}")]
    Truncated {
        /// Where.
        at: u64,
    },
    /// The bytes are not those that were written.
    #[error("it is damaged at byte {at}: {reason}")]
    Damaged {
        /// Where the frame begins.
        at: u64,
        /// What is wrong.
        reason: &'static str,
    },
    /// The frames are whole, but no state.
    #[error("its snapshot cannot be read")]
    Snapshot(#[from] berth_store::SnapshotError),
}

/// A backup on its way to whoever asked for it; made piece by piece as it is read.
#[derive(Debug)]
pub(crate) struct BackupBody {
    chunks: Chunks,
    header: Option<BackupHeader>,
    hash: Sha256,
    count: u64,
    bytes: u64,
    is_finished: bool,
}

impl BackupBody {
    pub(crate) fn new(header: BackupHeader, store: &Store) -> BackupBody {
        BackupBody {
            chunks: store.chunks(),
            header: Some(header),
            hash: Sha256::new(),
            count: 0,
            bytes: 0,
            is_finished: false,
        }
    }

    /// The next piece; none behind the end.
    pub(crate) fn next_block(&mut self) -> Option<Vec<u8>> {
        if self.is_finished {
            return None;
        }
        let mut out = Vec::with_capacity(BLOCK_BYTES + 2 * CHUNK_BYTES);
        if let Some(header) = self.header.take() {
            out.extend_from_slice(if header.encrypted { MAGIC_ENCRYPTED } else { MAGIC });
            // Numbers and strings can always be written.
            append_frame(
                &mut out,
                HEADER_FRAME,
                &[&serde_json::to_vec(&header).unwrap_or_default()],
            );
        }
        while out.len() < BLOCK_BYTES {
            let Some((number, chunk)) = self.chunks.next() else {
                self.hash.update(&out);
                let hash = std::mem::take(&mut self.hash).finalize();
                let sums = [self.count.to_be_bytes(), self.bytes.to_be_bytes()].concat();
                append_frame(&mut out, END_FRAME, &[&sums, &hash]);
                self.is_finished = true;
                return Some(out);
            };
            self.count += 1;
            self.bytes += chunk.len() as u64;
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
    // A head and a chunk are small.
    out.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    parts.iter().for_each(|part| out.extend_from_slice(part));
    let sum = crc32c::crc32c(&out[start..]);
    out.extend_from_slice(&sum.to_be_bytes());
}

/// What comes next in a backup that is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParseState {
    Magic,
    Header,
    Chunks,
    Done,
}

/// Checks a backup while it comes in, in pieces of any size. It holds no more than a frame of it.
#[derive(Debug)]
pub struct BackupVerifier {
    state: ParseState,
    /// What came and is not a whole frame yet.
    buffer: Vec<u8>,
    /// Where `ahead` begins.
    offset: u64,
    hash: Sha256,
    digest: [u8; 32],
    count: u64,
    bytes: u64,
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
            count: 0,
            bytes: 0,
            header: None,
        }
    }
}

impl BackupVerifier {
    /// Takes the next bytes.
    ///
    /// # Errors
    /// The first damage.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.read(bytes, |_, _| Ok(()))
    }

    /// What the backup says about itself, if the whole of it came.
    ///
    /// # Errors
    /// When it is cut off.
    pub fn finish(self) -> Result<BackupHeader, BackupError> {
        let at = self.offset + self.buffer.len() as u64;
        match self.header {
            Some(header) if self.state == ParseState::Done => Ok(header),
            Some(_) | None => Err(BackupError::Truncated { at }),
        }
    }

    /// Takes the next bytes, and gives each whole chunk with its number.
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

    /// Takes the frame that begins at `from`, and gives its length; 0 if it is not whole yet.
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
                self.header = Some(header.map_err(|_| damaged("the head cannot be read"))?);
                self.state = ParseState::Chunks;
            }
            CHUNK_FRAME => {
                let split = body.split_at_checked(CHUNK_NUMBER_BYTES);
                let (number, chunk) = split.ok_or_else(|| damaged("a chunk is too short"))?;
                self.count += 1;
                self.bytes += chunk.len() as u64;
                on_chunk(number, chunk)?;
            }
            _ => {
                self.digest = std::mem::take(&mut self.hash).finalize().into();
                let sums = [self.count.to_be_bytes(), self.bytes.to_be_bytes()].concat();
                if body != [&sums[..], &self.digest].concat() {
                    return Err(damaged("chunks are missing, or not those that were written"));
                }
                self.state = ParseState::Done;
            }
        }
        let used = FRAME_PREFIX_BYTES + body.len() + FRAME_CRC_BYTES;
        self.hash.update(&buffer[..used]);
        Ok(used)
    }
}

/// The longest frame of this kind, if it may come next.
fn max_frame_len(state: ParseState, kind: u8) -> Result<usize, &'static str> {
    match (state, kind) {
        (ParseState::Done, _) => Err("bytes follow the end"),
        (ParseState::Header, HEADER_FRAME) => Ok(MAX_HEADER_BYTES),
        (ParseState::Chunks, CHUNK_FRAME) => Ok(CHUNK_NUMBER_BYTES + CHUNK_BYTES),
        (ParseState::Chunks, END_FRAME) => Ok(END_BYTES),
        (ParseState::Magic | ParseState::Header | ParseState::Chunks, _) => {
            Err("a frame of another kind belongs there")
        }
    }
}

/// The bytes of the frame in front, if the whole of it is there.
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

/// The length of the first line, 0 if it is not whole yet.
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
