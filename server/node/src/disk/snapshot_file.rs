//! Snapshots stored as one file of concatenated chunks. Writing needs no extra memory.

use crate::disk::error::{DiskError, corruption_error, io_error};
use crate::disk::files;
use crate::disk::throttle::{IoThrottle, WRITE_STEP_BYTES};
use berth_store::{CHUNK_BYTES, Restorer, Store};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

/// Sync periodically, because one large sync at the end would delay WAL syncs.
const CHUNKS_PER_SYNC: u64 = WRITE_STEP_BYTES / CHUNK_BYTES as u64;

/// Free space required before each batch of chunks. The WAL has priority for the remaining disk space.
const MIN_FREE_BYTES: u64 = 8 << 20;

/// Snapshot writing stops being throttled once the WAL has grown by this much, because new log entries stay
/// in memory until the snapshot is done.
const MAX_WAL_GROWTH_BYTES: u64 = 256 << 20;

fn chunks_file_path(dir: &Path) -> PathBuf {
    dir.join("chunks")
}

/// Writes the snapshot into a new directory and verifies it by reading it back.
pub(super) fn write(dir: &Path, store: &Store, throttle: &IoThrottle) -> Result<(), DiskError> {
    files::create_dir(dir)?;
    let path = chunks_file_path(dir);
    let mut file = files::create(&path)?;
    let (mut job, mut length, mut crc) = (throttle.start_job(MAX_WAL_GROWTH_BYTES), 0, 0);
    for (number, chunk) in store.snapshot_chunks() {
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
        return Err(corruption_error(&path, 0, "snapshot checksum mismatch after writing"));
    }
    Ok(())
}

/// Restores the store from a snapshot directory.
pub(super) fn read(dir: &Path) -> Result<Store, DiskError> {
    let path = chunks_file_path(dir);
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
