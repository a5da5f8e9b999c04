//! Reads the snapshots that 0.2.0 stored in a sled database. sled may write even when only reading, so one is
//! read from a copy to keep its checksums valid.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_store::{Restorer, Store};

use crate::disk::error::{DiskError, io_error};
use crate::disk::files;

/// How long to wait for sled's threads to release a closed database's lock, which can be slow on a busy
/// machine. No other process opens it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// sled's cache size. Snapshots are read and written sequentially, so it only needs to hold the pages being filled.
const CACHE_BYTES: u64 = 8 << 20;

/// The space that sled may need beside a copy of the database.
const DATABASE_OVERHEAD_BYTES: u64 = 4 << 20;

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

/// Writes a database as 0.2.0 did, which opened it once more and waited for sled's threads.
#[cfg(test)]
pub(super) fn write(snapshot: &Path, store: &Store) -> Result<(), DiskError> {
    let db = open_database(snapshot)?;
    for (number, chunk) in store.snapshot_chunks() {
        db.insert(number, chunk).map_err(sled_error(snapshot))?;
    }
    db.flush().map_err(sled_error(snapshot))?;
    drop(db);
    read_in_place(snapshot)?;
    files::open(&snapshot.join("db"))?
        .lock()
        .map_err(io_error(snapshot, "lock"))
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
