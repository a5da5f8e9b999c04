//! The engine's part in the backup of a volume.

use std::path::PathBuf;

use super::Volumes;

impl Volumes<'_> {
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
