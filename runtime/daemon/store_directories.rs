//! Swaps the store's data directory when a host joins or leaves a cluster. Old directories are renamed, never deleted.
//!
//! | directory | holds |
//! |---|---|
//! | `store` | the running store's data; on a host that only proxies, its standalone data from before joining |
//! | `store.before-join` | the host's standalone data, saved while `store` holds a cluster member's data |
//! | `store.is-member` | an empty marker that `store` holds a cluster member's data; a `store.before-join` without it is a leftover, and is never restored |
//! | `store.left-N` | data that no store uses any more; only an operator removes it |

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::Context;

#[derive(Debug)]
pub(super) struct StoreDirectories {
    current: PathBuf,
    saved: PathBuf,
    marker: PathBuf,
    /// Old store data directories that were archived as `store.left-N` and have not yet been reported to the user.
    set_aside: Mutex<Vec<PathBuf>>,
}

impl StoreDirectories {
    pub(super) fn new(current: PathBuf) -> Self {
        Self {
            saved: current.with_extension("before-join"),
            marker: current.with_extension("is-member"),
            current,
            set_aside: Mutex::default(),
        }
    }

    pub(super) fn has_pre_join_data(&self) -> bool {
        self.saved.exists() && self.marker.exists()
    }

    /// Before joining a cluster, renames the standalone store's data directory to `store.before-join`. If an
    /// interrupted join already did so, archives the data left by that attempt instead.
    pub(super) fn save_pre_join_data(&self) -> anyhow::Result<()> {
        if self.has_pre_join_data() {
            return self.archive_directory(&self.current);
        }
        self.archive_pre_join_data()?;
        File::create(&self.marker).with_context(|| format!("creating {}", self.marker.display()))?;
        rename(&self.current, &self.saved)
    }

    /// Makes `recovered` the data of this host's member. It can be repeated after a crash.
    pub(super) fn adopt(&self, recovered: &Path) -> anyhow::Result<()> {
        self.save_pre_join_data()?;
        rename(recovered, &self.current)
    }

    /// Restores the data directory that [`Self::save_pre_join_data`] moved aside, after this host's new
    /// cluster member failed to start. That member never voted or served a client, so its files are deleted.
    pub(super) fn undo_save(&self) -> anyhow::Result<()> {
        match fs::remove_dir_all(&self.current) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("removing {}", self.current.display()))
            }
            Ok(()) | Err(_) => self.restore(),
        }
    }

    /// Archives the cluster member's data, and restores the host's pre-join data if there is any.
    pub(super) fn restore(&self) -> anyhow::Result<()> {
        self.archive_directory(&self.current)?;
        rename(&self.saved, &self.current)?;
        self.archive_pre_join_data()
    }

    /// Archives the standalone data saved before this host joined a cluster, so that it is never restored;
    /// the host keeps its current data.
    pub(super) fn archive_pre_join_data(&self) -> anyhow::Result<()> {
        self.archive_directory(&self.saved)?;
        // Ignore errors: the `store.is-member` marker file only matters while the pre-join data directory,
        // which was just archived, exists.
        drop(fs::remove_file(&self.marker));
        Ok(())
    }

    pub(super) fn archive_member_data(&self) -> anyhow::Result<()> {
        self.archive_directory(&self.current)
    }

    pub(super) fn take_archived_dirs(&self) -> Vec<PathBuf> {
        std::mem::take(&mut self.set_aside.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn archive_directory(&self, directory: &Path) -> anyhow::Result<()> {
        if !directory.exists() {
            return Ok(());
        }
        let mut names = (1_u32..).map(|number| self.current.with_extension(format!("left-{number}")));
        let free = names.find(|name| !name.exists()).context("no free name")?;
        rename(directory, &free)?;
        tracing::info!(directory = %free.display(), "store data that is no longer in use was kept");
        let mut set_aside = self.set_aside.lock().unwrap_or_else(PoisonError::into_inner);
        set_aside.push(free);
        Ok(())
    }
}

/// Renames a directory durably, if it exists.
fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    let renamed = match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        renamed => renamed.and_then(|()| File::open(to.join(".."))?.sync_all()),
    };
    renamed.with_context(|| format!("renaming {} to {}", from.display(), to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_data_without_the_marker_is_not_restored() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        fs::create_dir_all(directory.path().join("store/own"))?;
        fs::create_dir_all(directory.path().join("store.before-join/obsolete"))?;
        let directories = StoreDirectories::new(directory.path().join("store"));
        assert!(!directories.has_pre_join_data());
        directories.save_pre_join_data()?;
        directories.restore()?;
        assert!(directory.path().join("store/own").exists() && directory.path().join("store.left-1/obsolete").exists());
        Ok(())
    }

    #[test]
    fn no_order_of_joins_and_leaves_deletes_data() -> anyhow::Result<()> {
        let steps = [
            StoreDirectories::save_pre_join_data,
            StoreDirectories::restore,
            StoreDirectories::archive_pre_join_data,
        ];
        for order in 0..27_usize {
            let directory = tempfile::tempdir()?;
            let directories = StoreDirectories::new(directory.path().join("store"));
            let mut created = 0;
            for step in [order % 3, order / 3 % 3, order / 9] {
                if fs::create_dir(&directories.current).is_ok() {
                    created += 1;
                }
                steps[step](&directories)?;
                let kept = fs::read_dir(directory.path())?
                    .flatten()
                    .filter(|entry| entry.path().is_dir());
                assert_eq!(kept.count(), created, "order {order}");
            }
        }
        Ok(())
    }
}
