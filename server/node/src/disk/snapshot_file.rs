//! A snapshot as one plain file: its chunks one after the other. Writing it takes no memory beside the state.

use crate::disk::aside::{Aside, WRITE_BYTES};
use crate::disk::error::{DiskError, corrupt, failed};
use crate::disk::files;
use berth_store::{CHUNK_BYTES, Restorer, Store};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

/// Chunks between two syncs: one long sync at the end would hold up the log's.
const CHUNKS_AT_A_TIME: u64 = WRITE_BYTES / CHUNK_BYTES as u64;

/// What has to be free before these are written. The log needs the last of the disk more than a snapshot does.
const FREE_BYTES: u64 = 8 << 20;

/// The writer stops resting when the log has grown by this much meanwhile: the entries stay in memory until it is done.
const HEAD_START: u64 = 256 << 20;

fn path(folder: &Path) -> PathBuf {
    folder.join("chunks")
}

/// Writes it into a new folder, and reads it back.
pub(super) fn write(folder: &Path, store: &Store, aside: &Aside) -> Result<(), DiskError> {
    files::make_dir(folder)?;
    let path = path(folder);
    let mut file = files::create(&path)?;
    let (mut job, mut length, mut crc) = (aside.begin(HEAD_START), 0, 0);
    for (number, chunk) in store.chunks() {
        if u64::from_be_bytes(number).is_multiple_of(CHUNKS_AT_A_TIME) {
            job.end_step(&file, &path)?;
            if files::free_bytes(folder)? < FREE_BYTES {
                return Err(DiskError::NoRoom { path });
            }
        }
        file.write_all(&chunk).map_err(failed(&path, "write"))?;
        (length, crc) = (length + chunk.len() as u64, crc32c::crc32c_append(crc, &chunk));
    }
    if files::checksum(&path)? != (length, crc) {
        return Err(corrupt(&path, 0, "the snapshot is not what was written"));
    }
    Ok(())
}

/// The state in such a folder.
pub(super) fn read(folder: &Path) -> Result<Store, DiskError> {
    let path = path(folder);
    let unreadable = |source| DiskError::Snapshot {
        path: path.clone(),
        source,
    };
    let (mut file, mut restorer) = (files::open(&path)?, Restorer::new());
    let mut chunk = [0; CHUNK_BYTES];
    for number in 0_u64.. {
        match file.read(&mut chunk).map_err(failed(&path, "read"))? {
            0 => break,
            length => restorer
                .push(&number.to_be_bytes(), &chunk[..length])
                .map_err(unreadable)?,
        }
    }
    restorer.finish().map_err(unreadable)
}
