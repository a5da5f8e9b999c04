//! Recursively removes an untrusted directory tree. The number of open file descriptors does not grow with its depth.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, openat2, renameat, unlinkat};
use rustix::io::Errno;

/// Maximum attempts to find a free name when a nested directory is moved to the top of the tree being
/// deleted. Each attempt uses a new number, so this many collisions in a row would be deliberate.
const MAX_RENAME_ATTEMPTS: u32 = 1000;

/// Removes a directory tree of any depth. A missing path is not an error. Symlinks are removed, not followed.
///
/// # Errors
/// On an I/O error, or at a mount point in the tree, whose files stay.
pub fn erase(path: &Path) -> io::Result<()> {
    let base = match open(CWD, path, ResolveFlags::empty()) {
        Ok(base) => base,
        Err(Errno::NOENT) => return Ok(()),
        Err(Errno::NOTDIR | Errno::LOOP) => return std::fs::remove_file(path),
        Err(errno) => return Err(errno.into()),
    };
    let mut moved = 0_u32;
    // Delete without recursion: each pass removes the entries of `base` and moves their subdirectories up into it.
    while remove_one_level(&base, &mut moved)? {}
    drop(base);
    std::fs::remove_dir(path)
}

fn open(
    parent: impl std::os::fd::AsFd,
    name: impl rustix::path::Arg,
    resolve: ResolveFlags,
) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat2(parent, name, flags, Mode::empty(), resolve)
}

/// Removes the top level of entries in `base`. Returns true if another pass is needed.
fn remove_one_level(base: &OwnedFd, moved: &mut u32) -> io::Result<bool> {
    let mut found = false;
    for (name, kind) in list_entries(base)? {
        found = true;
        if kind == FileType::Directory {
            let directory = open(base, &name, ResolveFlags::NO_XDEV)?;
            for (inner, kind) in list_entries(&directory)? {
                if kind == FileType::Directory {
                    move_dir_to_base(&directory, &inner, base, moved)?;
                } else {
                    unlinkat(&directory, &inner, AtFlags::empty())?;
                }
            }
            unlinkat(base, &name, AtFlags::REMOVEDIR)?;
        } else {
            unlinkat(base, &name, AtFlags::empty())?;
        }
    }
    Ok(found)
}

fn list_entries(directory: &OwnedFd) -> io::Result<Vec<(CString, FileType)>> {
    let mut found = Vec::new();
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        if [c".", c".."].contains(&entry.file_name()) {
            continue;
        }
        let mut kind = entry.file_type();
        if kind == FileType::Unknown {
            let stat = rustix::fs::statat(directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
            kind = FileType::from_raw_mode(stat.st_mode);
        }
        found.push((entry.file_name().to_owned(), kind));
    }
    Ok(found)
}

fn move_dir_to_base(from: &OwnedFd, name: &CStr, base: &OwnedFd, moved: &mut u32) -> io::Result<()> {
    for _ in 0..MAX_RENAME_ATTEMPTS {
        *moved = moved.wrapping_add(1);
        match renameat(from, name, base, format!(".erase-{moved}")) {
            Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
            result => return Ok(result?),
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use rustix::fs::{Mode, ResolveFlags, mkdirat};

    use super::{erase, open};

    #[test]
    fn removes_very_deep_tree() {
        let temp_dir = tempfile::tempdir().unwrap();
        let tree = temp_dir.path().join("tree");
        fs::create_dir(&tree).unwrap();
        let mut directory = open(rustix::fs::CWD, &tree, ResolveFlags::empty()).unwrap();
        // Nest directories deeply enough to exceed both `PATH_MAX` and the usual open file limit.
        for _ in 0..3000 {
            mkdirat(&directory, "d", Mode::RWXU).unwrap();
            directory = open(&directory, "d", ResolveFlags::empty()).unwrap();
        }
        erase(&tree).unwrap();
        assert!(!tree.exists());
        erase(&tree).unwrap();
    }

    #[test]
    fn symlinks_are_not_followed() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (tree, kept) = (temp_dir.path().join("tree"), temp_dir.path().join("kept"));
        fs::create_dir_all(tree.join("a/.erase-1/b")).unwrap();
        fs::create_dir_all(tree.join(".erase-2")).unwrap();
        fs::write(tree.join(".erase-3"), "").unwrap();
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "").unwrap();
        symlink(&kept, tree.join("a/link")).unwrap();
        symlink(&kept, tree.join("link")).unwrap();
        erase(&tree).unwrap();
        assert!(!tree.exists());
        symlink(&kept, &tree).unwrap();
        erase(&tree).unwrap();
        assert!(kept.join("file").exists());
    }
}
