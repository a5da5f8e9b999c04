//! The engine's steps in restoring a volume. The cluster decides when each is due. All may block.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::Volumes;
use crate::host::volumes::{Lineage, Volume};
use crate::model::clock;

impl Volumes<'_> {
    /// The directory in which each restore has its own, named by its ID.
    #[must_use]
    pub fn restores_dir(self) -> PathBuf {
        self.0.actions.shared.volumes.restores_dir()
    }

    /// Turns the directory `data` into a hidden volume without driver options. The caller syncs the file system.
    ///
    /// # Errors
    /// If the name is invalid, or on I/O errors.
    pub fn stage(
        self,
        id: &str,
        name: &str,
        labels: BTreeMap<String, String>,
        lineage: Lineage,
        data: &Path,
    ) -> io::Result<()> {
        let volume = Volume {
            name: berth_plan::validate_volume_name(name).map_err(io::Error::other)?,
            created: clock::now(),
            labels,
            anonymous: false,
            options: BTreeMap::new(),
            lineage,
            mark: None,
        };
        self.0.actions.shared.volumes.stage(id, &volume, data)
    }

    /// Durably makes a staged volume usable.
    ///
    /// # Errors
    /// If its name is taken, or on I/O errors.
    pub fn install(self, id: &str, name: &str) -> io::Result<()> {
        self.0.actions.shared.volumes.install(id, name)?;
        self.emit("create", name);
        Ok(())
    }

    /// Removes a restore's directory. Its files are deleted in the background.
    ///
    /// # Errors
    /// On I/O errors.
    pub fn discard_staged(self, id: &str) -> io::Result<()> {
        self.0
            .actions
            .erase_volume(self.0.actions.shared.volumes.discard_staged(id)?);
        Ok(())
    }
}
