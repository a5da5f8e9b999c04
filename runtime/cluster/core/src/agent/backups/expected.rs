//! The volumes with a snapshot that this host should have, as one empty file each, apart from the volumes' disk.
//!
//! The removal of a volume deletes its file. So a file without a volume shows that the volume has vanished, also
//! without quorum and before any container starts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;

use crate::identity::local_host::ClusterDir;

pub(crate) struct ExpectedVolumes(ClusterDir);

impl ExpectedVolumes {
    pub(crate) fn new(dir: &ClusterDir) -> Self {
        Self(dir.subdir("saved-volumes"))
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.path(name).is_file()
    }

    pub(super) fn list(&self) -> BTreeSet<String> {
        self.0.files().into_iter().flatten().collect()
    }

    pub(crate) fn remove(&self, name: &str) {
        if fs::remove_file(self.0.path(name)).is_ok() {
            drop(self.sync());
        }
    }

    /// `exists` is asked after a volume was added, since its removal may have come first.
    pub(super) fn set(&self, names: &BTreeSet<String>, exists: impl Fn(&str) -> bool) -> io::Result<()> {
        let old = self.list();
        drop(fs::create_dir(self.0.path("")));
        for name in old.difference(names) {
            self.remove(name);
        }
        for name in names.difference(&old) {
            File::create(self.0.path(name))?;
            if !exists(name) {
                self.remove(name);
            }
        }
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        File::open(self.0.path(""))?.sync_all()
    }
}
