//! Snapshots stored in a sled database. sled may write even when only reading, so a published snapshot is
//! read from a copy to keep its checksums valid.

use std::fs::{self, TryLockError};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_store::{Restorer, Store};

use crate::disk::error::{DiskError, corruption_error, io_error};
use crate::disk::files;

/// How long to wait for sled's threads to release a closed database's lock, which can be slow on a busy
/// machine. No other process opens it. On timeout, saving the snapshot fails.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// sled's cache size. Snapshots are read and written sequentially, so it only needs to hold the pages being filled.
const CACHE_BYTES: u64 = 8 << 20;

/// A sled database needs at most this multiple of the snapshot's size, plus `DATABASE_OVERHEAD_BYTES`
/// (measured: 1.8x for large snapshots, 2 MiB for small ones).
const SPACE_AMPLIFICATION: u64 = 3;
const DATABASE_OVERHEAD_BYTES: u64 = 4 << 20;

/// A snapshot up to this size is checked by restoring it. A larger one is compared chunk by chunk: a second copy of the state would
/// double the member's memory.
const MAX_VERIFY_BY_RESTORE_BYTES: u64 = 8 << 20;

/// Fallback location for the database copy when the disk is full.
const TMPFS_DIR: &str = "/dev/shm";

fn open_database(path: &Path) -> Result<sled::Db, DiskError> {
    let config = sled::Config::new()
        .path(path)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(None)
        .mode(sled::Mode::LowSpace);
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match config.open() {
            Err(sled::Error::Io(error)) if is_locked(&error) && Instant::now() < deadline => {
                std::thread::sleep(LOCK_POLL_INTERVAL);
            }
            opened => return opened.map_err(sled_error(path)),
        }
    }
}

/// sled reports lock contention only in the error message.
fn is_locked(error: &std::io::Error) -> bool {
    error.to_string().contains("could not acquire lock")
}

fn sled_error(path: &Path) -> impl Fn(sled::Error) -> DiskError {
    move |source| DiskError::Engine {
        path: path.to_path_buf(),
        source,
    }
}

/// Writes and verifies a snapshot of size `bytes`. The files do not change afterwards.
pub(super) fn write(snapshot: &Path, store: &Store, bytes: u64) -> Result<(), DiskError> {
    // sled does not handle a full disk, so check the free space first.
    if files::free_bytes(files::parent_of(snapshot))? < bytes * SPACE_AMPLIFICATION + DATABASE_OVERHEAD_BYTES {
        return Err(DiskError::NoSpace {
            path: snapshot.to_path_buf(),
        });
    }
    {
        let db = open_database(snapshot)?;
        for (number, chunk) in store.snapshot_chunks() {
            db.insert(number, chunk).map_err(sled_error(snapshot))?;
        }
        db.flush().map_err(sled_error(snapshot))?;
    }
    // Reopen the database to verify it. This also makes sled create now the files that it would otherwise add
    // on the next open.
    let is_same = if bytes <= MAX_VERIFY_BY_RESTORE_BYTES {
        read_in_place(snapshot)?.digest() == store.digest()
    } else {
        database_matches_store(snapshot, store)?
    };
    if !is_same {
        return Err(corruption_error(
            snapshot,
            0,
            "snapshot does not match its source state",
        ));
    }
    wait_until_closed(snapshot)
}

/// Waits until sled releases the database's file lock, because its background threads may write until then.
fn wait_until_closed(snapshot: &Path) -> Result<(), DiskError> {
    let path = snapshot.join("db");
    let (file, deadline) = (files::open(&path)?, Instant::now() + LOCK_TIMEOUT);
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_POLL_INTERVAL),
            locked => return locked.map_err(|error| io_error(&path, "lock")(error.into())),
        }
    }
}

/// Whether the database contains exactly the store's chunks.
fn database_matches_store(snapshot: &Path, store: &Store) -> Result<bool, DiskError> {
    let (db, mut written) = (open_database(snapshot)?, store.snapshot_chunks());
    for item in &*db {
        let (number, chunk) = item.map_err(sled_error(snapshot))?;
        if written
            .next()
            .is_none_or(|written| number != written.0 || chunk != written.1)
        {
            return Ok(false);
        }
    }
    Ok(written.next().is_none())
}

/// Whether the file name is that of sled's page table (`snap.*`), which sled replaces when it finds that the
/// database has changed.
pub(super) fn is_page_table(name: &str) -> bool {
    name.starts_with("snap.")
}

/// Loads a snapshot's sled database of size `bytes`. sled may modify what it opens, so this reads a copy made
/// at `scratch` or on tmpfs, and the original only if neither has space.
pub(super) fn read(snapshot: &Path, bytes: u64, scratch: &Path) -> Result<Store, DiskError> {
    let in_memory = PathBuf::from(format!(
        "{TMPFS_DIR}/berth-snapshot-{:016x}",
        files::random_nonzero_u64()?
    ));
    for copy in [scratch, &in_memory] {
        if !files::free_bytes(files::parent_of(copy)).is_ok_and(|free| free >= bytes + DATABASE_OVERHEAD_BYTES) {
            continue;
        }
        let state = copy_tree(snapshot, copy).map(|()| read_in_place(copy));
        drop(files::remove_tree(copy));
        if let Ok(state) = state {
            return state;
        }
    }
    read_in_place(snapshot)
}

fn copy_tree(from: &Path, to: &Path) -> Result<(), DiskError> {
    files::create_dir(to)?;
    for path in files::list_dir(from)? {
        let target = to.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            copy_tree(&path, &target)?;
        } else {
            fs::copy(&path, &target).map_err(io_error(&path, "copy"))?;
        }
    }
    Ok(())
}

fn read_in_place(snapshot: &Path) -> Result<Store, DiskError> {
    let unreadable = |source| DiskError::Snapshot {
        path: snapshot.to_path_buf(),
        source,
    };
    let db = open_database(snapshot)?;
    let mut restorer = Restorer::new();
    for item in &*db {
        let (number, chunk) = item.map_err(sled_error(snapshot))?;
        restorer.push(&number, &chunk).map_err(unreadable)?;
    }
    restorer.finish().map_err(unreadable)
}

#[cfg(test)]
mod tests {
    use super::open_database;
    use std::time::Duration;

    #[test]
    fn open_waits_for_closing_database() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("image");
        let open = open_database(&path).expect("a database");
        let closing = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            drop(open);
        });
        assert!(open_database(&path).is_ok());
        closing.join().expect("a thread");
    }
}
