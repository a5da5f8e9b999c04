//! The host's [`Notes`] in a file beside the volumes' directory, and what they show about a volume or bind.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use berth_wire::binds::PathKind;
use berth_wire::data::{Cause, Evidence, Notes, is_bind};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::{DATA_DIR, Volume, Volumes, moves, read_volumes};
use crate::host::atomic_write::write_atomically;

/// Beyond this number of notes, no further bind gets one.
const MAX_NOTES: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct HostNotes {
    /// With its links resolved; `None` keeps them in memory.
    file: Option<PathBuf>,
    notes: Mutex<Notes>,
    /// The mount points of volumes that were missing when the volumes were last read.
    awaited: Mutex<BTreeSet<String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Neither triggers an automount, nor asks the server of a network file system about its mount point.
fn mount_id(path: &Path) -> io::Result<u64> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    Ok(statx(CWD, path, flags, StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// An error other than a missing directory is no evidence.
fn is_unmounted(point: &str) -> bool {
    let point = Path::new(point);
    match mount_id(point) {
        Ok(id) => point
            .parent()
            .is_some_and(|parent| mount_id(parent).is_ok_and(|outer| outer == id)),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn is_empty(path: &Path) -> bool {
    has_no_files(berth_images::path_state(path).kind)
}

fn has_no_files(kind: PathKind) -> bool {
    matches!(kind, PathKind::Missing | PathKind::EmptyDirectory | PathKind::EmptyFile)
}

impl HostNotes {
    /// Reads no bind, since its server may hang.
    fn open(file: &Path) -> Self {
        let text = fs::read_to_string(file).unwrap_or_default();
        let notes: Notes = berth_wire::json::from_str(&text).unwrap_or_default();
        let volumes = notes.0.iter().filter(|(source, _)| !is_bind(source));
        let mut awaited = BTreeSet::from_iter(volumes.filter_map(|(_, note)| note.mount_point.clone()));
        awaited.retain(|point| is_unmounted(point));
        let directory = file.parent().and_then(|parent| parent.canonicalize().ok());
        Self {
            file: directory
                .zip(file.file_name())
                .map(|(directory, name)| directory.join(name)),
            notes: Mutex::new(notes),
            awaited: Mutex::new(awaited),
        }
    }

    /// Keeps the old notes if the new ones cannot be stored. `edit` returns whether it has changed any.
    fn update(&self, edit: impl FnOnce(&mut Notes) -> bool) -> io::Result<()> {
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

    /// Takes effect at once, also on a full disk.
    pub(super) fn forget(&self, source: &str) {
        if lock(&self.notes).0.remove(source).is_some()
            && let Err(error) = self.update(|_| true)
        {
            tracing::warn!(source, %error, "an outdated note about data stays on disk");
        }
    }

    /// Forgets the binds that were deleted from a mounted disk. The next update stores that.
    fn forget_deleted_binds(&self) {
        let notes = lock(&self.notes).clone();
        for (source, note) in notes.0.iter().filter(|(source, _)| is_bind(source)) {
            if mount_id(Path::new(source)).is_err() && !note.mount_point.as_deref().is_some_and(is_unmounted) {
                lock(&self.notes).0.remove(source);
            }
        }
    }

    /// The mount point under which a path lies, unless the notes themselves need that.
    fn mount_point_of(&self, path: &Path) -> io::Result<Option<String>> {
        let path = path.canonicalize()?;
        let id = mount_id(&path)?;
        let inside = path
            .ancestors()
            .take_while(|one| mount_id(one).is_ok_and(|own| own == id));
        let point = inside.last().unwrap_or(&path);
        let is_essential = self.file.as_ref().is_none_or(|file| file.starts_with(point));
        Ok(point.to_str().filter(|_| !is_essential).map(str::to_owned))
    }
}

impl Volumes {
    /// Keeps the host's notes in this file.
    pub(crate) fn with_notes(mut self, file: &Path) -> Self {
        self.notes = HostNotes::open(file);
        self
    }

    fn path_of(&self, source: &str) -> PathBuf {
        if is_bind(source) {
            source.into()
        } else {
            self.data_dir(source)
        }
    }

    /// The mount point that is noted for a volume or bind, if nothing is mounted there now.
    pub(crate) fn unmounted(&self, source: &str) -> Option<String> {
        let point = lock(&self.notes.notes).mount_point(source).map(str::to_owned);
        point.filter(|point| is_unmounted(point))
    }

    fn replaced_disk(&self, name: &str) -> Option<String> {
        lock(&self.notes.notes).0.get(name)?.replaced_disk.clone()
    }

    /// Such a volume is not listed, so that nothing saves or moves the empty directory, and a restore can replace it.
    pub(super) fn lacks_disk(&self, source: &str) -> bool {
        self.unmounted(source).is_some() && is_empty(&self.path_of(source))
    }

    pub(crate) fn without_disk(&self) -> BTreeMap<String, String> {
        let notes = lock(&self.notes.notes).clone().0.into_iter();
        let noted = notes.filter_map(|(source, note)| Some((source, note.mount_point?)));
        noted
            .filter(|(source, _)| !is_bind(source) && self.lacks_disk(source))
            .collect()
    }

    /// Reads the volumes again once a disk has arrived, since that may hold whole volumes.
    pub(super) fn read_late_disks(&self) {
        let mut awaited = lock(&self.notes.awaited);
        let count = awaited.len();
        awaited.retain(|point| is_unmounted(point));
        if awaited.len() == count {
            return;
        }
        let mut by_name = self.lock_volume_map();
        match read_volumes(&self.root, &by_name) {
            Ok((found, _)) => by_name.extend(found),
            Err(error) => tracing::error!(%error, "cannot read the volumes of a disk that has arrived"),
        }
    }

    /// The ID of a volume's copy; empty for a bind or a missing volume.
    pub(crate) fn copy_id_of(&self, source: &str) -> String {
        self.lock_volume_map()
            .get(source)
            .map(Volume::copy_id)
            .unwrap_or_default()
    }

    pub(crate) fn noted_saves(&self, name: &str, copy: &str) -> Option<u64> {
        lock(&self.notes.notes).saves(name, copy)
    }

    /// Adds what this host knows to the cluster's evidence about a volume or bind, and judges that.
    pub(crate) fn check(&self, source: &str, mut evidence: Evidence) -> Option<Cause> {
        evidence.unmounted = self.unmounted(source);
        evidence.remounted = self.replaced_disk(source).filter(|point| !is_unmounted(point));
        evidence.noted_saves = self.noted_saves(source, &self.copy_id_of(source));
        if evidence.unmounted.is_some() || evidence.holder.is_some() {
            let state = berth_images::path_state(&self.path_of(source));
            evidence.is_empty = has_no_files(state.kind);
            // The other host's directory is then the same one.
            evidence.holder.take_if(|_| is_bind(source) && state.is_remote);
        }
        evidence.check()
    }

    /// Notes on which disk a source is. A failure only leaves the host without this evidence.
    pub(crate) fn note_start(&self, source: &str) {
        // A driver mounts its own file system, and only while the volume is used.
        let has_driver = self
            .lock_volume_map()
            .get(source)
            .is_some_and(|volume| !volume.options.is_empty());
        let path = if has_driver {
            self.root.join(source)
        } else {
            self.path_of(source)
        };
        let Ok(point) = self.notes.mount_point_of(&path) else {
            return;
        };
        let is_noted = lock(&self.notes.notes).mount_point(source) == point.as_deref();
        // A container that is exempt from the check must not take the evidence from the others.
        if is_noted || self.lacks_disk(source) {
            return;
        }
        if lock(&self.notes.notes).0.len() >= MAX_NOTES {
            self.notes.forget_deleted_binds();
        }
        let noted = self.notes.update(|notes| {
            let fits = !is_bind(source) || notes.0.len() < MAX_NOTES || notes.0.contains_key(source);
            fits && notes.edit(source, &|note| note.mount_point.clone_from(&point))
        });
        if let Err(error) = noted {
            tracing::warn!(source, %error, "cannot note the disk of a container's data");
        }
    }

    /// Clears the note of a volume that is set aside or restored, but for a missing disk that could hide the next copy.
    pub(super) fn note_new_copy(&self, name: &str) {
        let data = self.root.canonicalize().map(|root| root.join(name).join(DATA_DIR));
        let is_inside = |point: &String| data.as_ref().is_ok_and(|data| data == Path::new(point));
        let replaced = self
            .unmounted(name)
            .filter(is_inside)
            .or_else(|| self.replaced_disk(name));
        self.notes.forget(name);
        let noted = self
            .notes
            .update(|notes| notes.edit(name, &|note| note.replaced_disk.clone_from(&replaced)));
        if let Err(error) = noted {
            tracing::warn!(volume = name, %error, "cannot note the disk that a restore has replaced");
        }
    }

    /// Raises counts of snapshots, and notes the disks that they came from. Each has its volume's name and copy ID.
    pub(crate) fn note_saves(&self, counts: &[(String, String, u64)]) -> io::Result<()> {
        let current = Vec::from_iter(counts.iter().filter(|(name, copy, _)| self.copy_id_of(name) == *copy));
        current.iter().for_each(|(name, ..)| self.note_start(name));
        self.notes.update(|notes| {
            let raised = current
                .iter()
                .filter(|(name, copy, count)| notes.raise_saves(name, copy, *count));
            raised.count() > 0
        })
    }

    /// Makes a volume a copy of its own, which continues no snapshots.
    pub(crate) fn renew_copy_id(&self, name: &str) -> io::Result<()> {
        let (mut by_name, directory) = (self.lock_volume_map(), self.root.join(name));
        if let Some(volume) = by_name
            .get_mut(name)
            .filter(|volume| !volume.is_old_copy() && directory.is_dir())
        {
            *volume = moves::write_new_lineage(&directory, volume)?;
        }
        Ok(())
    }

    /// Lets the next start use whatever is at a source.
    pub(crate) fn accept(&self, source: &str) -> io::Result<()> {
        self.renew_copy_id(source)?;
        self.notes.forget(source);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(directory: &Path) -> Volumes {
        let volumes = Volumes::open(&directory.join("volumes")).expect("opened");
        volumes.with_notes(&directory.join("notes.json"))
    }

    #[test]
    fn stored_notes_hold_back_only_an_empty_source_without_its_disk() {
        let directory = tempfile::tempdir().expect("a directory");
        let (point, text) = (directory.path().display().to_string(), str::to_owned);
        let (empty, filled) = (format!("{point}/empty"), format!("{point}/filled"));
        fs::write(&filled, "rows").expect("written");
        let note = serde_json::json!({"mount_point": point});
        let file = serde_json::json!({&empty: note, &filled: note, "data": {"saves": ["copy", 3]}});
        fs::write(directory.path().join("notes.json"), file.to_string()).expect("written");

        let volumes = open(directory.path());
        let check = |volumes: &Volumes, source: &str| volumes.check(source, Evidence::default());
        assert_eq!(check(&volumes, &empty), Some(Cause::DiskMissing(text(&point))));
        assert_eq!(check(&volumes, &filled), None);
        fs::create_dir(&empty).expect("a directory");
        volumes.note_start(&empty);
        assert!(check(&volumes, &empty).is_some());
        volumes.accept(&empty).expect("accepted");
        let volumes = open(directory.path());
        assert_eq!(check(&volumes, &empty), None);
        let counts = ["copy", "other"].map(|copy| volumes.noted_saves("data", copy));
        assert_eq!(counts, [Some(3), None]);
    }

    #[test]
    fn damaged_notes_prove_nothing() {
        let directory = tempfile::tempdir().expect("a directory");
        fs::write(directory.path().join("notes.json"), r#"{"data": {"sav"#).expect("written");
        let evidence = Evidence {
            recorded_saves: 3,
            ..Evidence::default()
        };
        assert_eq!(open(directory.path()).check("data", evidence), None);
    }
}
