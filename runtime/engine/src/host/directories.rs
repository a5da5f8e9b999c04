//! The directories of containers. One that is removed goes out of sight first: nobody waits for its files to go.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::model::container::Container;
use crate::model::networks::Network;

/// How often what the disk refuses is tried again: a mount that is just going away keeps a directory busy.
const MAX_ATTEMPTS: u32 = 20;

/// The pause between two tries.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The copy of a container's record, in its directory.
const RECORD_BACKUP_FILE: &str = "record";

/// No id begins with it.
const HIDDEN_PREFIX: char = '.';

/// Files of a container, by their place in its directory.
#[derive(Debug, Clone)]
pub struct Paths {
    /// What it wrote.
    pub log: String,
    /// Its `/etc/hosts`.
    pub hosts: String,
    /// Its `/etc/hostname`.
    pub hostname: String,
    /// Its `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// What it has changed of its image.
    pub upper: String,
    /// What overlayfs needs beside that.
    pub work: String,
}

/// All directories of containers. Calls may block on the disk.
#[derive(Debug)]
pub(crate) struct Directories {
    root: PathBuf,
}

impl Directories {
    /// Those in a directory that is there.
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// That of a container, made or not.
    pub(crate) fn path_of(&self, id: &str) -> PathBuf {
        self.root.join(id)
    }

    /// Takes a directory out of sight. It stays there until it is erased, as a sign to the next engine that the container
    /// is to go.
    ///
    /// # Errors
    /// When the disk refuses.
    pub(crate) fn hide(&self, id: &str) -> io::Result<()> {
        with_retries(|| match fs::rename(self.path_of(id), self.hidden(id)) {
            // A container that was never started has none.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        })
    }

    /// Durably gives what is out of sight of an id a name that is no id, so that a new container can have that id. Returns the name.
    ///
    /// # Errors
    /// When the disk refuses.
    pub(crate) fn free_id(&self, id: &str) -> io::Result<Option<String>> {
        let name = format!("{id}-{}", super::random::new_id());
        match fs::rename(self.hidden(id), self.hidden(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            renamed => renamed?,
        }
        fs::File::open(&self.root)?.sync_all()?;
        Ok(Some(name))
    }

    /// Erases what is out of sight of a container, however much that is. The sign stays if `keep_sign` is set.
    ///
    /// # Errors
    /// When the disk refuses.
    pub(crate) fn erase(&self, id: &str, keep_tombstone: bool) -> io::Result<()> {
        let hidden = self.hidden(id);
        with_retries(|| {
            if keep_tombstone {
                empty_directory(&hidden)
            } else {
                berth_images::erase(&hidden)
            }
        })
    }

    /// The containers whose directories are out of sight and not yet erased.
    pub(crate) fn hidden_ids(&self) -> BTreeSet<String> {
        let hidden = |name: String| Some(name.strip_prefix(HIDDEN_PREFIX)?.to_owned());
        self.names().into_iter().filter_map(hidden).collect()
    }

    /// The containers that have directories.
    pub(crate) fn visible_ids(&self) -> BTreeSet<String> {
        let mut names = self.names();
        names.retain(|name| !name.starts_with(HIDDEN_PREFIX));
        names
    }

    fn names(&self) -> BTreeSet<String> {
        let entries = fs::read_dir(&self.root).inspect_err(
            |error| tracing::error!(%error, "the directories of containers cannot be looked for"),
        );
        let entries = entries.into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.collect()
    }

    /// Keeps a copy of a container's record and of its networks beside its files, for an engine that has lost the records.
    /// Nobody waits for the disk.
    ///
    /// # Errors
    /// When the disk refuses.
    pub(crate) fn write_record_backup(&self, container: &Container, networks: &[Network]) -> io::Result<()> {
        let path = self.path_of(&container.id).join(RECORD_BACKUP_FILE);
        let temp_path = path.with_extension("new");
        fs::write(&temp_path, serde_json::to_vec(&(container, networks))?)?;
        fs::rename(temp_path, path)
    }

    /// The copy of a container's record, and its networks; none where there is none that can be read.
    pub(crate) fn record_backup(&self, id: &str) -> Option<(Container, Vec<Network>)> {
        let bytes = fs::read(self.path_of(id).join(RECORD_BACKUP_FILE)).ok()?;
        let copy: (Container, Vec<Network>) = serde_json::from_slice(&bytes).ok()?;
        Some(copy).filter(|(container, _)| container.id == id)
    }

    fn hidden(&self, id: &str) -> PathBuf {
        self.root.join(format!("{HIDDEN_PREFIX}{id}"))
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
        let hidden = || directories.hidden_ids().into_iter().collect::<Vec<_>>();
        directories.hide("never").expect("nothing to do");
        directories.erase("never", true).expect("nothing to do");
        directories.erase("never", false).expect("nothing to do");
        let file = directories.path_of("one").join("upper/file");
        fs::create_dir_all(file.parent().expect("a folder")).expect("made");
        fs::write(&file, "12345").expect("written");
        assert!(hidden().is_empty());
        directories.hide("one").expect("hidden");
        assert!(!directories.path_of("one").exists());
        assert_eq!(hidden(), ["one"]);
        directories.hide("one").expect("hidden already");
        directories.erase("one", true).expect("emptied");
        assert_eq!(hidden(), ["one"]);
        assert_eq!(
            fs::read_dir(temp_dir.path().join(".one"))
                .expect("a list")
                .count(),
            0
        );
        directories.erase("one", false).expect("erased");
        assert!(hidden().is_empty());
    }

    #[test]
    fn id_can_be_reused_before_old_files_are_erased() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let directories = Directories::new(temp_dir.path().to_owned());
        assert_eq!(directories.free_id("one").expect("nothing to do"), None);
        fs::create_dir_all(directories.path_of("one").join("upper")).expect("made");
        directories.hide("one").expect("hidden");
        let name = directories.free_id("one").expect("renamed").expect("a name");
        assert_eq!(directories.hidden_ids(), [name.clone()].into());
        assert_ne!(name, "one");
        fs::create_dir_all(directories.path_of("one").join("upper")).expect("made");
        directories.hide("one").expect("hidden again");
        directories.erase(&name, false).expect("erased");
        assert_eq!(directories.hidden_ids(), ["one".to_owned()].into());
    }
}
