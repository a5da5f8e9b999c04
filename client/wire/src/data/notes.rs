//! What a host notes about its volumes and writable binds, apart from their disks. A missing note proves nothing.
//!
//! A marker among the files would be worse: `rsync -a` and `tar` may drop it, `cp -a` duplicates it, and a backup that
//! was put back by hand would look stale.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The note about one source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Note {
    /// The mount point under which the data lay at its last start, unless the host cannot run without that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mount_point: Option<String>,
    /// The mount point inside the volume whose disk was missing when a restore filled it. That disk has no copy ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_disk: Option<String>,
    /// The ID of the volume's copy, and how many snapshots this host has taken of that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saves: Option<(String, u64)>,
}

/// A host's notes, by the name of a volume or the path of a bind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes(pub BTreeMap<String, Note>);

impl Notes {
    /// See [`Note::mount_point`].
    #[must_use]
    pub fn mount_point(&self, source: &str) -> Option<&str> {
        self.0.get(source)?.mount_point.as_deref()
    }

    /// How many snapshots this host has taken of a copy.
    #[must_use]
    pub fn saves(&self, volume: &str, copy: &str) -> Option<u64> {
        let (noted, count) = self.0.get(volume)?.saves.as_ref()?;
        (noted == copy).then_some(*count)
    }

    /// Raises the count of a copy's snapshots to `count`. Returns whether that has changed anything.
    pub fn raise_saves(&mut self, volume: &str, copy: &str, count: u64) -> bool {
        self.saves(volume, copy) < Some(count) && self.edit(volume, &|note| note.saves = Some((copy.to_owned(), count)))
    }

    /// Edits a note, and drops it if nothing is left. Returns whether that has changed anything.
    pub fn edit(&mut self, source: &str, edit: &dyn Fn(&mut Note)) -> bool {
        let old = self.0.remove(source).unwrap_or_default();
        let mut new = old.clone();
        edit(&mut new);
        let has_changed = new != old;
        if new != Note::default() {
            self.0.insert(source.to_owned(), new);
        }
        has_changed
    }
}
