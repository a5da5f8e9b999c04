//! Finds what a source has in place of its noted disks. While they are all in place, this costs a few `statx` calls.

use std::fs;
use std::path::{Path, PathBuf};

use berth_exec::{Medium, MountTable};
use berth_wire::binds::PathKind;
use berth_wire::data::{AbsentDisk, Found, Note, NotedDisk, Origin, is_bind};

use super::super::{METADATA_FILE, Volume, Volumes};
use super::{directory_id, file_times, has_files, is_bare, is_in_place, mount_id};

impl Volumes {
    /// The noted disks of a source that are not in their place, its own first. Takes no lock of the volume map.
    pub(in crate::host::volumes) fn absent_disks(&self, source: &str) -> Vec<AbsentDisk> {
        let note = self.notes.get(source);
        let path = self.path_of(source);
        let inner = note.inner_disks.iter().filter_map(|disk| {
            let absent = find_absent(disk, Path::new(&disk.mount_point))?;

            // The source still has its files if the disk has only moved within it.
            let resolved = path.canonicalize().ok()?;
            let mut places = disk.origin.iter().flat_map(find_elsewhere);
            (!places.any(|place| place.starts_with(&resolved))).then_some(AbsentDisk {
                is_inner: true,
                ..absent
            })
        });
        self.absent_own_disk(source, &note).into_iter().chain(inner).collect()
    }

    /// What a volume or bind has in place of the disk that held it. `None` if `note` records no such disk, or nothing
    /// suggests that data is missing.
    pub(in crate::host::volumes) fn absent_own_disk(&self, source: &str, note: &Note) -> Option<AbsentDisk> {
        let disk = note.disk.as_ref()?;
        let mut absent = find_absent(disk, &self.path_of(source))?;

        // An empty source may have been moved here on purpose. Add the signs of that: its metadata has come too, or
        // another source from the same disk has its files.
        if let Found::Empty {
            metadata_changed,
            has_companion,
            ..
        } = &mut absent.found
        {
            *metadata_changed = self.metadata_changed(source, note, disk);
            *has_companion = note.companions.iter().any(|other| self.has_current_files(other));
        }
        Some(absent)
    }

    /// The ctime of a volume's metadata, if that lay on the absent disk and is here all the same.
    fn metadata_changed(&self, source: &str, note: &Note, disk: &NotedDisk) -> Option<i64> {
        if is_bind(source) {
            return None;
        }
        let file = self.root.join(source).join(METADATA_FILE).canonicalize().ok()?;
        if !file.starts_with(&disk.mount_point) {
            return None;
        }

        // The bare mount point may have a namesake.
        let volume: Volume = serde_json::from_slice(&fs::read(&file).ok()?).ok()?;
        if note.copy_id.as_ref().is_some_and(|noted| *noted != volume.copy_id()) {
            return None;
        }
        file_times::last_change(&file)
    }

    /// Whether a named volume was put into the volumes' directory after `last_write`, by a copy or a restore.
    pub(in crate::host::volumes) fn has_volume_since(&self, last_write: Option<i64>) -> bool {
        let mut names = Vec::new();
        for volume in self.lock_volume_map().values() {
            if !volume.anonymous && volume.options.is_empty() {
                names.push(volume.name.clone());
            }
        }

        names.retain(|name| !self.lacks_disk(name));
        let mut changes = names
            .iter()
            .map(|name| file_times::last_change(&self.root.join(name).join(METADATA_FILE)));
        changes.any(|changed| changed.is_some() && changed >= last_write)
    }

    /// Whether a source has files, and need not wait for a missing disk.
    fn has_current_files(&self, source: &str) -> bool {
        let path = self.path_of(source);
        let absent = self.notes.get(source).disk.and_then(|disk| find_absent(&disk, &path));
        has_files(&path) && absent.is_none_or(|absent| absent.cause().is_none())
    }
}

/// Describes what is at `data`, where the files of `disk` should be, if that disk is not mounted. `None` if it is
/// mounted, or nothing suggests that data is missing.
fn find_absent(disk: &NotedDisk, data: &Path) -> Option<AbsentDisk> {
    if is_in_place(disk) {
        return None;
    }

    let found = if is_bare(&disk.mount_point) {
        let found = find_underneath(disk, data)?;
        // Reading the source may have triggered an automount.
        is_bare(&disk.mount_point).then_some(found)?
    } else {
        // Files on another disk were put there on purpose. An empty one is new, unless the old one shows a mix-up.
        let origin = disk.origin.as_ref().filter(|_| !has_files(data))?;
        Found::OtherDisk {
            files_at: find_elsewhere(origin).first()?.display().to_string(),
        }
    };

    Some(AbsentDisk {
        mount_point: disk.mount_point.clone(),
        is_inner: false,
        last_write: disk.last_write,
        seen_empty: disk.seen_empty,
        found,
    })
}

/// What a source has under a bare mount point. `None` if a link now leads it elsewhere, which only a person does.
fn find_underneath(disk: &NotedDisk, data: &Path) -> Option<Found> {
    if data
        .canonicalize()
        .is_ok_and(|resolved| !resolved.starts_with(&disk.mount_point))
    {
        return None;
    }

    Some(match berth_images::path_state(data).kind {
        PathKind::Missing => Found::Nothing,
        PathKind::EmptyDirectory | PathKind::EmptyFile => Found::Empty {
            changed: file_times::last_change(data)?,
            metadata_changed: None,
            has_companion: false,
        },
        PathKind::Directory | PathKind::File | PathKind::Special => Found::Files {
            // Without a file to date it by, as in a large tree of directories, nothing shows that the data has come.
            changed: file_times::arrival(data, disk.last_write).unwrap_or(i64::MIN),
        },
    })
}

/// The paths at which mounts show the noted directory, if that has files. The latest mount comes first.
fn find_elsewhere(origin: &Origin) -> Vec<PathBuf> {
    let mut places = Vec::new();
    for mount in MountTable::read().unwrap_or_default().mounts().iter().rev() {
        // Anything else may hang, and so may what covers a local disk.
        if mount.medium() != Medium::LocalDisk || mount_id(&mount.point).ok() != Some(mount.id) {
            continue;
        }

        let place = mount.path_on_host(Path::new(&origin.path));
        places.extend(place.filter(|path| directory_id(path) == Some(origin.directory) && has_files(path)));
    }
    places
}
