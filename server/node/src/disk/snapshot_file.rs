//! A snapshot as one plain file: its chunks one after the other. Writing it takes no memory beside the state.

use crate::disk::error::{DiskError, corrupt, io_error};
use crate::disk::files;
use crate::disk::throttle::{IoThrottle, WRITE_STEP_BYTES};
use berth_store::{CHUNK_BYTES, Restorer, Store};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

/// Chunks between two syncs: one long sync at the end would hold up the log's.
const CHUNKS_PER_SYNC: u64 = WRITE_STEP_BYTES / CHUNK_BYTES as u64;

/// What has to be free before these are written. The log needs the last of the disk more than a snapshot does.
const MIN_FREE_BYTES: u64 = 8 << 20;

/// The writer stops resting when the log has grown by this much meanwhile: the entries stay in memory until it is done.
const MAX_WAL_GROWTH_BYTES: u64 = 256 << 20;

fn path(dir: &Path) -> PathBuf {
    dir.join("chunks")
}

/// Writes it into a new folder, and reads it back.
pub(super) fn write(dir: &Path, store: &Store, throttle: &IoThrottle) -> Result<(), DiskError> {
    files::create_dir(dir)?;
    let path = path(dir);
    let mut file = files::create(&path)?;
    let (mut job, mut length, mut crc) = (throttle.start_job(MAX_WAL_GROWTH_BYTES), 0, 0);
    for (number, chunk) in store.chunks() {
        if u64::from_be_bytes(number).is_multiple_of(CHUNKS_PER_SYNC) {
            job.end_step(&file, &path)?;
            if files::free_bytes(dir)? < MIN_FREE_BYTES {
                return Err(DiskError::NoSpace { path });
            }
        }
        file.write_all(&chunk).map_err(io_error(&path, "write"))?;
        (length, crc) = (length + chunk.len() as u64, crc32c::crc32c_append(crc, &chunk));
    }
    if files::checksum(&path)? != (length, crc) {
        return Err(corrupt(&path, 0, "the snapshot is not what was written"));
    }
    Ok(())
}

/// The state in such a folder.
pub(super) fn read(dir: &Path) -> Result<Store, DiskError> {
    let path = path(dir);
    let unreadable = |source| DiskError::Snapshot {
        path: path.clone(),
        source,
    };
    let (mut file, mut restorer) = (files::open(&path)?, Restorer::new());
    let mut chunk = [0; CHUNK_BYTES];
    for number in 0_u64.. {
        match file.read(&mut chunk).map_err(io_error(&path, "read"))? {
            0 => break,
            length => restorer
                .push(&number.to_be_bytes(), &chunk[..length])
                .map_err(unreadable)?,
        }
    }
    restorer.finish().map_err(unreadable)
}
