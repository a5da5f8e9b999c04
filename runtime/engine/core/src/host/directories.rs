//! Container directories. Removal first renames a directory to a hidden name, so that its files can be
//! deleted in the background.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::model::container::Container;
use crate::model::networks::Network;

/// Maximum attempts for a file operation. Retries are needed because a directory is busy while it is being unmounted.
const MAX_ATTEMPTS: u32 = 20;

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Backup of a container's record, in its directory.
const RECORD_BACKUP_FILE: &str = "record";

/// Prefix of container directories that await deletion. No container ID starts with this character.
const PENDING_DELETE_PREFIX: char = '.';

/// Host paths of a container's files.
#[derive(Debug, Clone)]
pub struct ContainerPaths {
    /// The log file.
    pub log: String,
    /// The container's `/etc/hosts`.
    pub hosts: String,
    /// The container's `/etc/hostname`.
    pub hostname: String,
    /// The container's `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// The overlayfs upper directory (writable layer).
    pub upper: String,
    /// The overlayfs work directory.
    pub work: String,
}

/// Manages the container directories. Calls may block on disk I/O.
#[derive(Debug)]
pub(crate) struct Directories {
    root: PathBuf,
}

impl Directories {
    /// Manages the container directories under `root`, which must already exist.
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// Path of a container's directory, which may not exist.
    pub(crate) fn path_of(&self, id: &str) -> PathBuf {
        self.root.join(id)
    }

    /// Marks a container's directory for deletion by renaming it to `.ID`. If the engine restarts before
    /// deleting it, that name tells it to finish the removal.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub(crate) fn rename_for_deletion(&self, id: &str) -> io::Result<()> {
        with_retries(|| match fs::rename(self.path_of(id), self.pending_delete_path(id)) {
            // A container that never started has no directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        })
    }

    /// Frees a removed container's ID for reuse by renaming its not yet deleted directory and syncing the
    /// rename. Returns the new name.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub(crate) fn free_id(&self, id: &str) -> io::Result<Option<String>> {
        let name = format!("{id}-{}", super::random::new_id());
        match fs::rename(self.pending_delete_path(id), self.pending_delete_path(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            renamed => renamed?,
        }
        fs::File::open(&self.root)?.sync_all()?;
        Ok(Some(name))
    }

    /// Deletes a removed container's renamed directory. With `keep_tombstone`, leaves the empty directory as
    /// a marker of the removal.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub(crate) fn delete_renamed(&self, id: &str, keep_tombstone: bool) -> io::Result<()> {
        let hidden = self.pending_delete_path(id);
        with_retries(|| {
            if keep_tombstone {
                empty_directory(&hidden)
            } else {
                berth_images::erase(&hidden)
            }
        })
    }

    /// IDs of removed containers whose directories, renamed to `.ID`, still await deletion.
    pub(crate) fn pending_delete_ids(&self) -> BTreeSet<String> {
        let hidden = |name: String| Some(name.strip_prefix(PENDING_DELETE_PREFIX)?.to_owned());
        self.names().into_iter().filter_map(hidden).collect()
    }

    /// IDs of containers that have a regular directory.
    pub(crate) fn existing_container_ids(&self) -> BTreeSet<String> {
        let mut names = self.names();
        names.retain(|name| !name.starts_with(PENDING_DELETE_PREFIX));
        names
    }

    fn names(&self) -> BTreeSet<String> {
        let entries =
            fs::read_dir(&self.root).inspect_err(|error| tracing::error!(%error, "cannot list container directories"));
        let entries = entries.into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.collect()
    }

    /// Backs up a container's record and networks in its directory, in case the database is lost. Does not fsync.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub(crate) fn write_record_backup(&self, container: &Container, networks: &[Network]) -> io::Result<()> {
        let path = self.path_of(&container.id).join(RECORD_BACKUP_FILE);
        let temp_path = path.with_extension("new");
        fs::write(&temp_path, serde_json::to_vec(&(container, networks))?)?;
        fs::rename(temp_path, path)
    }

    /// Reads the backup of a container's record and networks; `None` if it is missing or invalid.
    pub(crate) fn read_record_backup(&self, id: &str) -> Option<(Container, Vec<Network>)> {
        let bytes = fs::read(self.path_of(id).join(RECORD_BACKUP_FILE)).ok()?;
        let copy: (Container, Vec<Network>) = serde_json::from_slice(&bytes).ok()?;
        Some(copy).filter(|(container, _)| container.id == id)
    }

    fn pending_delete_path(&self, id: &str) -> PathBuf {
        self.root.join(format!("{PENDING_DELETE_PREFIX}{id}"))
    }
}

fn empty_directory(directory: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        berth_images::erase(&entry?.path())?;
    }
    Ok(())
}

fn with_retries(mut action: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    for _ in 1..MAX_ATTEMPTS {
        if action().is_ok() {
            return Ok(());
        }
        std::thread::sleep(RETRY_DELAY);
    }
    action()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_hidden_before_it_is_erased() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let directories = Directories::new(temp_dir.path().to_owned());
        let hidden = || directories.pending_delete_ids().into_iter().collect::<Vec<_>>();
        directories.rename_for_deletion("never").expect("nothing to do");
        directories.delete_renamed("never", true).expect("nothing to do");
        directories.delete_renamed("never", false).expect("nothing to do");
        let file = directories.path_of("one").join("upper/file");
        fs::create_dir_all(file.parent().expect("a parent directory")).expect("created");
        fs::write(&file, "12345").expect("written");
        assert!(hidden().is_empty());
        directories.rename_for_deletion("one").expect("hidden");
        assert!(!directories.path_of("one").exists());
        assert_eq!(hidden(), ["one"]);
        directories.rename_for_deletion("one").expect("hidden already");
        directories.delete_renamed("one", true).expect("emptied");
        assert_eq!(hidden(), ["one"]);
        assert_eq!(fs::read_dir(temp_dir.path().join(".one")).expect("a list").count(), 0);
        directories.delete_renamed("one", false).expect("erased");
        assert!(hidden().is_empty());
    }

    #[test]
    fn id_can_be_reused_before_old_files_are_erased() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let directories = Directories::new(temp_dir.path().to_owned());
        assert_eq!(directories.free_id("one").expect("nothing to do"), None);
        fs::create_dir_all(directories.path_of("one").join("upper")).expect("created");
        directories.rename_for_deletion("one").expect("hidden");
        let name = directories.free_id("one").expect("renamed").expect("a name");
        assert_eq!(directories.pending_delete_ids(), [name.clone()].into());
        assert_ne!(name, "one");
        fs::create_dir_all(directories.path_of("one").join("upper")).expect("created");
        directories.rename_for_deletion("one").expect("hidden again");
        directories.delete_renamed(&name, false).expect("erased");
        assert_eq!(directories.pending_delete_ids(), ["one".to_owned()].into());
    }
}
