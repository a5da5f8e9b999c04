//! Disks that have space, but no place for further files. The kernel says the same of them as of full ones, and people look for
//! large files in vain.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use nix::sys::statvfs::statvfs;

/// Directories that this process writes to.
static WRITTEN: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// This process writes to a directory, which need not be there yet.
pub(crate) fn watch(directory: &Path) {
    let mut written = WRITTEN.lock().unwrap_or_else(PoisonError::into_inner);
    written.push(directory.to_owned());
}

/// What is missing where a disk is full though it has space. Commands write to where they are started.
pub(crate) fn lacking() -> Option<String> {
    let written = WRITTEN.lock().unwrap_or_else(PoisonError::into_inner);
    let here = [PathBuf::from(".")];
    let directories = if written.is_empty() { &here[..] } else { &written };
    directories.iter().find_map(|directory| lacking_at(directory))
}

fn lacking_at(directory: &Path) -> Option<String> {
    let directory = std::path::absolute(directory).ok()?;
    let there = directory.ancestors().find(|path| path.exists())?;
    let figures = statvfs(there).ok()?;
    // Some file systems count none.
    if figures.files() == 0 || figures.files_available() > 0 {
        return None;
    }
    let device = |path: &Path| path.metadata().ok().map(|known| known.dev());
    let own = device(there);
    let disk = there.ancestors().take_while(|path| device(path) == own).last()?;
    Some(format!("no free inodes on {}, see df -i", disk.display()))
}
