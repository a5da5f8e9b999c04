//! The engine's part in the backup of a volume.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use super::Volumes;
use crate::host::actions::backups::FrozenVolumes;

impl Volumes<'_> {
    /// Stops all writes to the volumes for at most `limit`. Their containers keep their status. May block.
    ///
    /// # Errors
    /// If the volumes stay busy, or a container cannot be frozen.
    pub fn freeze(self, names: BTreeSet<String>, limit: Duration) -> io::Result<FrozenVolumes> {
        let (handle, runtime) = (self.0.handle.clone(), self.0.actions.shared.runtime.clone());
        let list = move || runtime.block_on(handle.list()).map_err(io::Error::other);
        self.0.actions.freeze_volumes(names, limit, list)
    }

    /// The directory for the volumes' mirrors. It may be missing.
    #[must_use]
    pub fn mirrors_dir(self) -> PathBuf {
        self.0.actions.shared.volumes.mirrors_dir()
    }

    /// Removes the mirrors of the volumes that `keeps` rejects, unless a backup uses them. May block.
    pub fn retain_mirrors(self, keeps: impl Fn(&str) -> bool) {
        for removed in self.0.actions.shared.volumes.retain_mirrors(keeps) {
            self.0.actions.erase_volume(removed);
        }
    }
}
