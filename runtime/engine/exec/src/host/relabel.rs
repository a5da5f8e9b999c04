//! SELinux relabelling of host files.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, XattrFlags, openat2};
use rustix::io::Errno;

use crate::error::ExecError;
use crate::lsm::SELINUX_XATTR;

/// Maximum directory depth; a deeper tree is an error. Each level holds one file descriptor open.
const MAX_DEPTH: usize = 256;

/// Labels a file, or a directory recursively (contents first). Symlinks are labelled, not followed. Submounts
/// and file systems without label support are skipped.
///
/// # Errors
/// When a system call fails, or the path is a system directory that must not be relabelled.
pub(super) fn relabel(path: &Path, label: &str) -> Result<(), ExecError> {
    let found = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let found = found.map_err(ExecError::path("opening", path))?;
    let resolved = real_path(found.as_fd()).map_err(ExecError::path("opening", path))?;
    if !berth_plan::may_be_relabelled(&resolved) {
        let error = io::Error::other("SELinux relabeling of it is not allowed");
        return Err(ExecError::path("labelling", &resolved)(error));
    }
    match relabel_tree(found, label) {
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(errno) => Err(ExecError::path("labelling", path)(errno)),
    }
}

/// The canonical path of an open file.
fn real_path(file: BorrowedFd<'_>) -> Result<PathBuf, Errno> {
    let link = rustix::fs::readlink(proc_fd_path(file), Vec::new())?;
    Ok(PathBuf::from(OsString::from_vec(link.into_bytes())))
}

/// The `/proc/self/fd` path, for system calls that do not accept an `O_PATH` descriptor.
fn proc_fd_path(file: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Sets a file's label. Ignores a file that has been deleted.
fn set_label(file: BorrowedFd<'_>, label: &str) -> Result<(), Errno> {
    match rustix::fs::setxattr(proc_fd_path(file), SELINUX_XATTR, label.as_bytes(), XattrFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        result => result,
    }
}

fn relabel_tree(top: OwnedFd, label: &str) -> Result<(), Errno> {
    let mut open = Vec::new();
    let mut next = Some(top);
    loop {
        if let Some(file) = next.take() {
            match open_directory(&file)? {
                Some(_) if open.len() == MAX_DEPTH => return Err(Errno::NAMETOOLONG),
                Some(directory) => open.push(directory),
                None => set_label(file.as_fd(), label)?,
            }
        }
        let Some(last) = open.last_mut() else {
            return Ok(());
        };
        match last.next() {
            Some(entry) => {
                let entry = entry?;
                let name = entry.file_name();
                if ![c".", c".."].contains(&name) {
                    next = open_entry(last.fd()?, name)?;
                }
            }
            None => {
                set_label(last.fd()?, label)?;
                open.pop();
            }
        }
    }
}

/// Opens a directory entry. Returns `None` if it was deleted or is on another file system.
fn open_entry(directory: BorrowedFd<'_>, name: &std::ffi::CStr) -> Result<Option<OwnedFd>, Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    match openat2(directory, name, flags, Mode::empty(), inside) {
        Err(Errno::NOENT | Errno::XDEV) => Ok(None),
        file => file.map(Some),
    }
}

/// Opens a directory for listing, or returns `None` if the file is not a directory.
fn open_directory(file: &OwnedFd) -> Result<Option<Dir>, Errno> {
    if FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode) != FileType::Directory {
        return Ok(None);
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let readable = rustix::fs::openat(file, c".", flags, Mode::empty())?;
    Dir::new(readable).map(Some)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn read_selinux_label(path: &Path) -> Option<String> {
        let mut label = [0; 64];
        let length = rustix::fs::lgetxattr(path, SELINUX_XATTR, &mut label[..]).ok()?;
        String::from_utf8(label[..length].to_vec()).ok()
    }

    // Without SELinux the kernel stores the label like any other extended attribute.
    #[test]
    fn relabels_recursively_without_following_symlinks() {
        let (inside, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let at = |name: &str| inside.path().join(name);
        fs::create_dir_all(at("a/b")).unwrap();
        fs::write(at("a/b/file"), "").unwrap();
        fs::write(outside.path().join("file"), "").unwrap();
        symlink(outside.path(), at("a/away")).unwrap();
        symlink(outside.path().join("file"), at("gone")).unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, at("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        let link = outside.path().join("way");
        symlink(inside.path(), &link).unwrap();
        relabel(&link, "u:o:t:s0:c1,c2").unwrap();
        for name in ["", "a", "a/b", "a/b/file", "a/away", "gone", "pipe"] {
            assert_eq!(
                read_selinux_label(&at(name)).as_deref(),
                Some("u:o:t:s0:c1,c2"),
                "{name:?}"
            );
        }
        for path in [outside.path().to_owned(), outside.path().join("file"), link] {
            assert_eq!(read_selinux_label(&path), None, "{}", path.display());
        }
        relabel(&at("a/b/file"), "u:o:t:s0").unwrap();
        assert_eq!(read_selinux_label(&at("a/b/file")).as_deref(), Some("u:o:t:s0"));
        assert_eq!(read_selinux_label(&at("a/b")).as_deref(), Some("u:o:t:s0:c1,c2"));
    }

    #[test]
    fn system_directories_are_not_relabelled() {
        let outside = tempfile::tempdir().unwrap();
        let link = outside.path().join("way");
        symlink("/usr", &link).unwrap();
        for path in [&link, Path::new("/"), Path::new("/etc/../var")] {
            let error = relabel(path, "u:o:t").unwrap_err();
            let source = std::error::Error::source(&error).unwrap().to_string();
            assert_eq!(source, "SELinux relabeling of it is not allowed", "{}", path.display());
        }
        relabel(&outside.path().join("missing"), "u:o:t").unwrap_err();
    }

    #[test]
    fn depth_is_limited() {
        let dir = tempfile::tempdir().unwrap();
        let mut path = dir.path().to_owned();
        for _ in 0..MAX_DEPTH {
            path.push("d");
        }
        fs::create_dir_all(&path).unwrap();
        let error = relabel(dir.path(), "u:o:t").unwrap_err();
        assert!(
            std::error::Error::source(&error)
                .unwrap()
                .to_string()
                .contains("too long")
        );
        relabel(&dir.path().join("d"), "u:o:t").unwrap();
        assert_eq!(read_selinux_label(&path).as_deref(), Some("u:o:t"));
    }
}
