//! Detects inode exhaustion. The kernel reports ENOSPC, as for a full disk, which misleads users into looking
//! for large files.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use nix::sys::statvfs::statvfs;

/// Directories that this process writes to.
static WATCHED_DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Registers a directory that this process writes to, so that errors can point out when its file system is
/// out of inodes. It need not exist yet.
pub(crate) fn register_written_dir(directory: &Path) {
    let mut written = WATCHED_DIRS.lock().unwrap_or_else(PoisonError::into_inner);
    written.push(directory.to_owned());
}

/// Returns an error hint if a directory passed to `register_written_dir` is on a file system with no free
/// inodes. If no directory was registered, as in client commands, checks the working directory.
pub(crate) fn exhaustion_hint() -> Option<String> {
    let written = WATCHED_DIRS.lock().unwrap_or_else(PoisonError::into_inner);
    let here = [PathBuf::from(".")];
    let directories = if written.is_empty() { &here[..] } else { &written };
    directories.iter().find_map(|directory| exhaustion_hint_for(directory))
}

fn exhaustion_hint_for(directory: &Path) -> Option<String> {
    let directory = std::path::absolute(directory).ok()?;
    let existing = directory.ancestors().find(|path| path.exists())?;
    let stats = statvfs(existing).ok()?;
    // A total of zero means that the file system does not report inode counts.
    if stats.files() == 0 || stats.files_available() > 0 {
        return None;
    }
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let own = device(existing);
    let disk = existing.ancestors().take_while(|path| device(path) == own).last()?;
    Some(format!("no free inodes on {}, see df -i", disk.display()))
}
