//! Files without a name, and the paths that name open descriptors.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, MemfdFlags, Mode, OFlags, XattrFlags, fallocate, fremovexattr, fsetxattr, getxattr,
    linkat, memfd_create,
};
use rustix::io::Errno;

/// The links of `/dev/stdout` end here.
pub const STDOUT_PATHS: &[&str] = &["/proc/self/fd/1", "/dev/fd/1"];

const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The kernel's limit for the value of an attribute.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Whether the entries of a directory may be open descriptors, of any process.
#[must_use]
pub fn has_descriptors(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|found| found.f_type == rustix::fs::PROC_SUPER_MAGIC)
}

/// Creates a file that vanishes when it is closed, unless it gets a name.
///
/// # Errors
/// Also if the file system has no such files, as with NFS.
pub fn create_unnamed(directory: &Path, mode: Mode) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, mode)
}

/// Like [`create_unnamed`], wherever there is a place for it.
///
/// # Errors
/// If there is none, not even in memory.
pub fn create_scratch(mode: Mode) -> rustix::io::Result<OwnedFd> {
    create_unnamed(&std::env::temp_dir(), mode).or_else(|_| memfd_create("export", MemfdFlags::CLOEXEC))
}

/// Gives an unnamed file a name.
///
/// # Errors
/// If the name is taken, or on another file system.
pub fn link(unnamed: &File, path: &Path) -> io::Result<()> {
    let descriptor = format!("/proc/self/fd/{}", unnamed.as_raw_fd());
    Ok(linkat(CWD, descriptor, CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}

/// Gives a file the ACL of another one, or none.
///
/// # Errors
/// If the ACL cannot be set.
pub fn copy_acl(from: &Path, to: &File) -> io::Result<()> {
    let mut acl = vec![0; MAX_ATTRIBUTE_BYTES];
    match getxattr(from, ACL_ATTRIBUTE, &mut acl[..]) {
        Ok(length) => fsetxattr(to, ACL_ATTRIBUTE, &acl[..length], XattrFlags::empty())?,
        // The directory may have handed one down.
        Err(_) => fremovexattr(to, ACL_ATTRIBUTE).unwrap_or(()),
    }
    Ok(())
}

/// Checks that a file can have this length, if its file system can tell.
///
/// # Errors
/// If there is no space.
pub fn reserve(file: &File, length: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, length.max(1)) {
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
