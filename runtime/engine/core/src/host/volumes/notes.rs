//! The host's [`Notes`], in a file beside the volumes' directory.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use berth_wire::data::{Note, Notes, is_bind};

use super::disks::writes::Sighting;
use super::disks::{is_bare, mount_id};
use crate::host::atomic_write::write_atomically;

/// Beyond this number of notes, no further bind gets one.
const MAX_NOTES: usize = 10_000;

/// A panic leaves none of the guarded values half-updated, so poisoning is ignored.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug, Default)]
pub(super) struct HostNotes {
    /// With its links resolved; `None` keeps them in memory.
    file: Option<PathBuf>,
    notes: Mutex<Notes>,
}

impl HostNotes {
    /// A file that cannot be read counts as empty, since a missing note proves nothing.
    pub(super) fn open(file: &Path) -> Self {
        let text = fs::read_to_string(file).unwrap_or_else(|_| "{}".to_owned());
        let notes = berth_wire::json::from_str(&text).unwrap_or_else(|error| {
            tracing::warn!(?file, %error, "the notes about disks are damaged, so no container waits for its disk this time");
            Notes::default()
        });

        let directory = file.parent().and_then(|parent| parent.canonicalize().ok());
        Self {
            file: directory
                .zip(file.file_name())
                .map(|(directory, name)| directory.join(name)),
            notes: Mutex::new(notes),
        }
    }

    /// The directory of the file, with its links resolved.
    pub(super) fn directory(&self) -> Option<&Path> {
        self.file.as_ref()?.parent()
    }

    /// A source without a note has an empty one.
    pub(super) fn get(&self, source: &str) -> Note {
        lock(&self.notes).0.get(source).cloned().unwrap_or_default()
    }

    pub(super) fn saves(&self, volume: &str, copy: &str) -> Option<u64> {
        lock(&self.notes).saves(volume, copy)
    }

    /// The volumes that have a noted disk, each with its mount point.
    pub(super) fn volumes_on_disks(&self) -> Vec<(String, String)> {
        let notes = lock(&self.notes);
        let volumes = notes.0.iter().filter(|(source, _)| !is_bind(source));
        volumes
            .filter_map(|(name, note)| Some((name.clone(), note.disk.as_ref()?.mount_point.clone())))
            .collect()
    }

    /// Keeps the old notes if the new ones cannot be stored. `edit` returns whether it has changed any.
    pub(super) fn update(&self, edit: impl FnOnce(&mut Notes) -> bool) -> io::Result<()> {
        let mut notes = lock(&self.notes);
        let mut edited = notes.clone();
        if edit(&mut edited) {
            if let Some(file) = &self.file {
                write_atomically(file, &serde_json::to_vec(&edited)?)?;
            }
            *notes = edited;
        }
        Ok(())
    }

    /// Applies `edit` to the notes of these sources, with at most one write.
    pub(super) fn edit_all(&self, sources: &[&str], edit: &dyn Fn(&str, &mut Note)) -> io::Result<()> {
        // Most starts change nothing, and need no copy of all notes.
        let changes = |source: &&str| {
            let old = self.get(source);
            let mut new = old.clone();
            edit(source, &mut new);
            new != old
        };
        if !sources.iter().any(changes) {
            return Ok(());
        }

        if lock(&self.notes).0.len() >= MAX_NOTES {
            self.forget_deleted_binds();
        }
        self.update(|notes| {
            let mut has_changed = false;
            for source in sources {
                let fits = !is_bind(source) || notes.0.len() < MAX_NOTES || notes.0.contains_key(*source);
                has_changed |= fits && notes.edit(source, &|note| edit(source, note));
            }
            has_changed
        })
    }

    /// A failure only leaves the host without this evidence.
    pub(super) fn note_writes(&self, seen: &[Sighting]) {
        let sources: Vec<&str> = seen.iter().map(|one| one.source.as_str()).collect();
        let noted = self.edit_all(&sources, &|source, note| {
            for disk in note.disk.iter_mut().chain(&mut note.inner_disks) {
                let is_of_disk = |one: &&Sighting| one.source == source && one.mount_point == disk.mount_point;
                if let Some(sighting) = seen.iter().find(is_of_disk) {
                    sighting.add_to(disk);
                }
            }
        });
        if let Err(error) = noted {
            tracing::warn!(%error, "cannot note the writes to a container's disk");
        }
    }

    /// Takes effect at once, also on a full disk.
    pub(super) fn forget(&self, source: &str) {
        let was_noted = lock(&self.notes).0.remove(source).is_some();
        if was_noted && let Err(error) = self.update(|_| true) {
            tracing::warn!(source, %error, "an outdated note about data stays on disk");
        }
    }

    /// Forgets the binds that were deleted from a mounted disk. The next update stores that.
    fn forget_deleted_binds(&self) {
        let notes = lock(&self.notes).clone();
        for (source, note) in notes.0.iter().filter(|(source, _)| is_bind(source)) {
            let lacks_disk = note.disks().any(|disk| is_bare(&disk.mount_point));
            if mount_id(Path::new(source)).is_err() && !lacks_disk {
                lock(&self.notes).0.remove(source);
            }
        }
    }
}
