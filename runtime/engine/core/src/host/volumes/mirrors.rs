//! The directories in which backups keep their mirrors of volumes. A backup locks those that it uses.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use super::{RemovedVolume, Volumes};

/// Among the volumes, since a reflink stays within a file system. No volume's name starts with an underscore.
pub(super) const MIRRORS_DIR: &str = "._mirrors";

impl Volumes {
    pub(crate) fn mirrors_dir(&self) -> PathBuf {
        self.root.join(MIRRORS_DIR)
    }

    /// Removes the unlocked mirrors of the volumes that `keeps` rejects. The caller deletes the files.
    pub(crate) fn retain_mirrors(&self, keeps: impl Fn(&str) -> bool) -> Vec<RemovedVolume> {
        let entries = fs::read_dir(self.mirrors_dir()).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let removed = names.filter(|name| !keeps(name)).filter_map(|name| {
            let path = self.new_trash_path();
            self.move_mirror(&name, &path).ok()?;
            Some(RemovedVolume { name, path })
        });
        removed.collect()
    }

    /// Fails if the mirror is missing or locked.
    pub(super) fn move_mirror(&self, name: &str, to: &Path) -> io::Result<()> {
        let path = self.mirrors_dir().join(name);
        let lock = File::open(&path)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        fs::rename(path, to)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn mirror_outlives_the_engine_and_goes_with_its_volume_unless_it_is_locked() {
        let (root, none) = (tempfile::tempdir().unwrap(), BTreeMap::new());
        let volumes = Volumes::open(root.path()).unwrap();
        let names = ["removed", "locked", "kept"];
        for name in names {
            volumes.create(name, (&none, &none), false).unwrap();
            fs::create_dir_all(volumes.mirrors_dir().join(name)).unwrap();
        }
        let volumes = Volumes::open(root.path()).unwrap();
        let present = || names.map(|name| volumes.mirrors_dir().join(name).exists());
        let lock = File::open(volumes.mirrors_dir().join("locked")).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        volumes.remove("removed").unwrap();
        volumes.remove("locked").unwrap();
        assert_eq!(present(), [false, true, true]);
        flock(&lock, FlockOperation::Unlock).unwrap();
        assert_eq!(volumes.retain_mirrors(|name| name == "kept").len(), 1);
        assert_eq!(present(), [false, false, true]);
    }
}
