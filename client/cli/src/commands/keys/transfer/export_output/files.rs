//! What stands in for `berth_linux::files` on other systems. An export then has a temporary name from its start, as
//! on NFS.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::Mode;
use rustix::io::Errno;

pub(super) const STDOUT_PATHS: &[&str] = &["/dev/fd/1"];

pub(super) fn has_descriptors(directory: &Path) -> bool {
    directory.canonicalize().is_ok_and(|path| path == Path::new("/dev/fd"))
}

pub(super) fn create_unnamed(_directory: &Path, _mode: Mode) -> rustix::io::Result<OwnedFd> {
    Err(Errno::NOTSUP)
}

/// It is asked for only if the export's directory is not writable, so that stays the error.
pub(super) fn create_scratch(_mode: Mode) -> rustix::io::Result<OwnedFd> {
    Err(Errno::ACCESS)
}

pub(super) fn link(_unnamed: &File, _path: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The ACLs of macOS are no POSIX ACLs. The new file has those that its directory hands down.
pub(super) fn copy_acl(_from: &Path, _to: &File) -> io::Result<()> {
    Ok(())
}

pub(super) fn reserve(_file: &File, _length: u64) -> io::Result<()> {
    Ok(())
}
