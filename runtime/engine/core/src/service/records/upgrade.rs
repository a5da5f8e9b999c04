//! Records of version 1: a sled database, which is read once and then removed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::journal::Journal;
use super::line::{Key, Kind};
use crate::model::error::RecordError;

/// The content of the version file.
pub(super) const FIRST_VERSION: &str = "1";

/// Extension of an unfinished sled snapshot. A crash or full disk leaves one behind, and sled would load it
/// as the newest.
const UNFINISHED_SNAPSHOT_EXTENSION: &str = "generating";

/// Size of sled's page cache.
const SLED_CACHE_BYTES: u64 = 4 * 1024 * 1024;

/// The directory of the version 1 sled database.
pub(super) fn sled_database_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("records")
}

/// Path of the placeholder file with which version 1 reserved disk space, to be freed when the disk filled up.
fn reserve_file_path(data_dir: &Path) -> PathBuf {
    data_dir.join("reserve")
}

/// Migrates version 1 records to a new journal. The old records stay authoritative until the version file is updated.
pub(super) fn migrate(data_dir: &Path, directory: &Path) -> Result<Journal, RecordError> {
    let old = read_all_records(data_dir)?;
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(RecordError::Journal {
                doing: "removing",
                path: directory.to_owned(),
                source: error,
            });
        }
        Ok(()) | Err(_) => {}
    }
    let mut journal = Journal::open(directory)?;
    tracing::info!(records = old.len(), "migrating container records to the new format");
    for (key, document) in old {
        journal.try_write(key, document)?;
    }
    journal.sync()?;
    Ok(journal)
}

/// Reads all records from the version 1 sled database.
fn read_all_records(data_dir: &Path) -> Result<Vec<(Key, Vec<u8>)>, RecordError> {
    let directory = sled_database_dir(data_dir);
    if !directory.exists() {
        return Ok(Vec::new());
    }
    let found = match read_database(&directory) {
        Err(error) if is_disk_full(&error) && fs::remove_file(reserve_file_path(data_dir)).is_ok() => {
            read_database(&directory)
        }
        found => found,
    };
    found.map_err(|source| RecordError::Old {
        path: directory,
        source,
    })
}

fn read_database(directory: &Path) -> sled::Result<Vec<(Key, Vec<u8>)>> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == UNFINISHED_SNAPSHOT_EXTENSION) {
            fs::remove_file(path)?;
        }
    }
    let database = sled::Config::new()
        .path(directory)
        .cache_capacity(SLED_CACHE_BYTES)
        .flush_every_ms(None)
        .open()?;
    let mut found = Vec::new();
    for (tree, kind) in [("containers", Kind::Container), ("networks", Kind::Network)] {
        for record in database.open_tree(tree)?.iter() {
            let (id, document) = record?;
            let id = String::from_utf8_lossy(&id).into_owned();
            found.push(((kind, id), document.to_vec()));
        }
    }
    Ok(found)
}

fn is_disk_full(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(error) if error.kind() == io::ErrorKind::StorageFull)
}

/// Deletes the version 1 files after migration.
pub(super) fn remove(data_dir: &Path) {
    let (directory, reserve) = (sled_database_dir(data_dir), reserve_file_path(data_dir));
    let removed = [fs::remove_dir_all(&directory), fs::remove_file(&reserve)];
    for (path, removed) in [&directory, &reserve].into_iter().zip(removed) {
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "unused files stay until the next start of the engine");
            }
            Ok(()) | Err(_) => {}
        }
    }
}
