//! Reads when the files of a tree have last changed, in Unix nanoseconds.
//!
//! A tree can have millions of files, so only the first ones are read, level by level. That finds a database's log, and
//! the directories to which uploads are added.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Statx};

use super::{nanos, status};
use crate::model::clock;

/// How many entries are searched for a write. A write further down stays unseen, which is no evidence.
const MAX_WRITTEN_ENTRIES: usize = 2_000;
/// How many are searched for a sign of a copy. It is more, so that it covers the copy of any write that was seen.
const MAX_COPIED_ENTRIES: usize = 5 * MAX_WRITTEN_ENTRIES;

/// The latest write to a tree. Copying the tree with its times, as `cp -a` and `rsync -a` do, is none.
pub(super) fn last_write(root: &Path) -> Option<i64> {
    let top = status(root, AtFlags::empty()).ok()?;

    // Anybody can set an mtime, and a server has its own clock. A time in the future would outdate every later copy.
    let now = clock::now();
    let written = |entry: &Statx| nanos(entry.stx_mtime).min(nanos(entry.stx_ctime)).min(now);

    // The root directory does not count, since its mtime changes when a copy is put into it.
    if is_directory(&top) {
        newest_below(root, &top, MAX_WRITTEN_ENTRIES, &written)
    } else {
        Some(written(&top))
    }
}

/// The newest ctime in a tree, which for a copy is when it was made.
pub(super) fn last_change(root: &Path) -> Option<i64> {
    let top = status(root, AtFlags::empty()).ok()?;
    let changed = |entry: &Statx| nanos(entry.stx_ctime);
    newest_below(root, &top, MAX_COPIED_ENTRIES, &changed).max(Some(changed(&top)))
}

/// Follows no link and enters no other mount. Entries that vanish meanwhile are skipped.
fn newest_below(root: &Path, top: &Statx, limit: usize, time_of: &dyn Fn(&Statx) -> i64) -> Option<i64> {
    let mut directories = VecDeque::from([root.to_owned()]);
    let mut remaining = limit;
    let mut newest = None;

    while remaining > 0
        && let Some(directory) = directories.pop_front()
    {
        let Ok(entries) = fs::read_dir(directory) else { continue };
        for entry in entries.map_while(Result::ok).take(remaining) {
            remaining -= 1;
            let path = entry.path();
            let Ok(found) = status(&path, AtFlags::SYMLINK_NOFOLLOW) else {
                continue;
            };
            if found.stx_mnt_id != top.stx_mnt_id {
                continue;
            }

            newest = newest.max(Some(time_of(&found)));
            if is_directory(&found) {
                directories.push_back(path);
            }
        }
    }
    newest
}

fn is_directory(entry: &Statx) -> bool {
    FileType::from_raw_mode(entry.stx_mode.into()) == FileType::Directory
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn only_the_mtime_of_a_past_write_counts_as_one() {
        let root = tempfile::tempdir().unwrap();
        let file = File::create(root.path().join("rows")).unwrap();

        let copied_from = SystemTime::now() - Duration::from_secs(3_600);
        file.set_modified(copied_from).unwrap();
        assert_eq!(last_write(root.path()), Some(clock::unix_nanos(copied_from)));
        assert!(last_change(root.path()) > last_write(root.path()));

        file.set_modified(SystemTime::now() + Duration::from_secs(3_600))
            .unwrap();
        assert!(last_write(root.path()) <= last_change(root.path()));
    }

    #[test]
    fn a_link_is_not_followed() {
        let (root, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(other.path(), root.path().join("link")).unwrap();
        let before = last_write(root.path());

        std::thread::sleep(Duration::from_millis(20));
        fs::write(other.path().join("rows"), "later").unwrap();
        assert_eq!(last_write(root.path()), before);
    }
}
