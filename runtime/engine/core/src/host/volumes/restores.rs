//! Volumes that a restore prepares in `._restores/ID/NAME`. They outlive a crash, and one rename makes each usable.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::{
    DATA_DIR, METADATA_FILE, PRIVATE_MODE, RemovedVolume, Volume, Volumes, clear_metadata, create_dir_with_mode,
};

/// No volume's temporary directory has this name, since no volume's name begins with `_`.
pub(super) const RESTORES_DIR: &str = "._restores";

impl Volumes {
    pub(crate) fn restores_dir(&self) -> PathBuf {
        self.root.join(RESTORES_DIR)
    }

    /// Makes the directory `data` that of a staged volume, whose name must already be validated. The caller syncs.
    pub(crate) fn stage(&self, id: &str, volume: &Volume, data: &Path) -> io::Result<()> {
        let directory = self.restores_dir().join(id).join(&volume.name);
        create_dir_with_mode(&directory, PRIVATE_MODE)?;
        fs::write(directory.join(METADATA_FILE), serde_json::to_vec(volume)?)?;
        fs::rename(data, directory.join(DATA_DIR))
    }

    /// Needs no data block, and replaces no file.
    pub(crate) fn install(&self, id: &str, name: &str) -> io::Result<()> {
        let mut by_name = self.lock_volume_map();
        if by_name
            .get(name)
            .is_some_and(|volume| !self.has_vanished(volume) && !self.lacks_disk(name))
        {
            return Err(io::Error::other(format!("this host has a volume {name}")));
        }
        let (staged, directory) = (self.restores_dir().join(id).join(name), self.root.join(name));
        let volume: Volume = serde_json::from_slice(&fs::read(staged.join(METADATA_FILE))?)?;
        if !clear_metadata(&directory) {
            let kept = self.root.join(format!("{name}.kept-{id}"));
            tracing::warn!(?kept, "a restore keeps the remains of a damaged volume");
            fs::rename(&directory, kept)?;
        }
        fs::rename(&staged, &directory)?;
        if let Err(error) = File::open(&self.root).and_then(|root| root.sync_all()) {
            fs::rename(directory, staged)?;
            return Err(error);
        }
        self.note_new_copy(name);
        by_name.insert(name.to_owned(), volume);
        Ok(())
    }

    pub(crate) fn discard_staged(&self, id: &str) -> io::Result<RemovedVolume> {
        let (name, path) = (format!("{RESTORES_DIR}/{id}"), self.new_trash_path());
        fs::rename(self.root.join(&name), &path)?;
        Ok(RemovedVolume { name, path })
    }
}
