//! Whether a source waits for a disk that is not in its place. It does only if data would be missed.
//!
//! Times are Unix nanoseconds. A copy can keep a file's mtime but never its ctime, so a ctime says when files arrived.

use super::Cause;

/// What a start would get instead of the disk's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// Nothing is mounted, and the source does not exist.
    Nothing,
    /// Nothing is mounted, and the source has no files.
    Empty {
        /// Its own ctime.
        changed: i64,
        /// The ctime of its volume's metadata, if that lay on the disk too and is here now.
        metadata_changed: Option<i64>,
        /// Whether another source that its user had on the disk has current files here.
        has_companion: bool,
    },
    /// Nothing is mounted, and the source has files.
    Files {
        /// Their newest ctime.
        changed: i64,
    },
    /// Another file system is mounted, on which the source has no files. The noted one is mounted elsewhere.
    OtherDisk {
        /// The path at which that has the source's files.
        files_at: String,
    },
}

/// A noted disk that is not at its mount point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AbsentDisk {
    /// Where it belongs.
    pub mount_point: String,
    /// Whether that is inside the source. [`Self::found`] then describes the mount point.
    pub is_inner: bool,
    /// See [`super::NotedDisk::last_write`].
    pub last_write: Option<i64>,
    /// See [`super::NotedDisk::seen_empty`].
    pub seen_empty: Option<i64>,
    /// What is there instead.
    pub found: Found,
}

impl AbsentDisk {
    /// Why the source must wait for this disk; `None` if its users may start.
    #[must_use]
    pub fn cause(&self) -> Option<Cause> {
        let point = self.mount_point.clone();
        match &self.found {
            // A mount point outlives a boot. One that is gone was removed on purpose, or belonged to removable media.
            Found::Nothing if self.is_inner => None,
            Found::Nothing => Some(Cause::DiskMissing(point)),

            Found::Empty { .. } if self.is_inner => self.seen_empty.is_none().then_some(Cause::InnerDiskMissing(point)),
            Found::Empty {
                changed,
                metadata_changed,
                has_companion,
            } => {
                let has_metadata = metadata_changed.is_some_and(|changed| !self.has_write_after(changed));
                // A deploy script may create directories and write settings. That does not excuse files which were seen.
                let came_with_others = *has_companion && self.last_write.is_none();
                // A mount point is older than that, so a late disk is still waited for.
                let came_empty = self.seen_empty.is_some_and(|seen| seen < *changed);
                let was_moved_whole = has_metadata || came_with_others || came_empty;
                (!was_moved_whole).then_some(Cause::DiskMissing(point))
            }

            Found::Files { changed } if self.has_write_after(*changed) => Some(Cause::OldFilesUnderneath(point)),
            Found::Files { .. } => None,

            Found::OtherDisk { files_at } => Some(Cause::DiskDisplaced {
                mount_point: point,
                files_at: files_at.clone(),
            }),
        }
    }

    fn has_write_after(&self, time: i64) -> bool {
        self.last_write.is_some_and(|write| write > time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty(metadata_changed: Option<i64>, has_companion: bool) -> Found {
        Found::Empty {
            changed: 5,
            metadata_changed,
            has_companion,
        }
    }

    fn cause(is_inner: bool, last_write: Option<i64>, found: Found) -> Option<Cause> {
        let disk = AbsentDisk {
            mount_point: "/d".to_owned(),
            is_inner,
            last_write,
            seen_empty: None,
            found,
        };
        disk.cause()
    }

    #[test]
    fn a_source_waits_only_if_data_would_be_missed() {
        let missing = Some(Cause::DiskMissing("/d".to_owned()));
        let old = Some(Cause::OldFilesUnderneath("/d".to_owned()));
        let files = |changed| Found::Files { changed };

        for (name, last_write, found, expected) in [
            ("a new database", None, Found::Nothing, &missing),
            ("a new database at the mount point", None, empty(None, false), &missing),
            ("a volume that was moved whole", None, empty(Some(5), false), &None),
            (
                "a volume that was wiped and moved",
                Some(4),
                empty(Some(5), false),
                &None,
            ),
            (
                "a volume from before the disk",
                Some(6),
                empty(Some(5), false),
                &missing,
            ),
            ("a bind that was moved with others", None, empty(None, true), &None),
            ("a bind that a script has created", Some(6), empty(None, true), &missing),
            ("files that were copied back", Some(4), files(5), &None),
            ("the same files without their mount", Some(5), files(5), &None),
            ("files of which no write is known", None, files(5), &None),
            ("files from before the disk", Some(6), files(5), &old),
        ] {
            assert_eq!(&cause(false, last_write, found), expected, "{name}");
        }
    }

    #[test]
    fn a_source_that_was_seen_empty_waits_only_on_an_older_directory() {
        for (is_inner, seen, waits) in [(false, 4, false), (false, 6, true), (true, 6, false)] {
            let disk = AbsentDisk {
                mount_point: "/d".to_owned(),
                is_inner,
                last_write: None,
                seen_empty: Some(seen),
                found: empty(None, false),
            };
            assert_eq!(disk.cause().is_some(), waits, "{disk:?}");
        }
    }

    #[test]
    fn an_inner_disk_is_given_up_with_its_mount_point() {
        let missing = Cause::InnerDiskMissing("/d".to_owned());
        assert_eq!(cause(true, Some(6), empty(None, false)), Some(missing));
        assert_eq!(cause(true, Some(6), Found::Nothing), None);
    }
}
