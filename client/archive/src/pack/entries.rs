//! Opens and describes the entries of a directory, with the same results on Linux and macOS.

use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, Mode, OFlags, RawMode, Stat, statat};
use rustix::io::Result;

use super::PackMode;

/// `S_IFMT` and `S_IFLNK`, which are the same on both systems.
const TYPE_MASK: u32 = 0o170_000;
const SYMLINK_TYPE: u32 = 0o120_000;

/// Opens an entry below `parent` without following symlinks or, in `OneFileSystem` mode, crossing mounts.
pub fn open_entry(parent: &OwnedFd, name: &[u8], flags: OFlags, mode: PackMode) -> Result<OwnedFd> {
    // `O_NONBLOCK` keeps a FIFO from blocking the open.
    let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    open_beneath(parent, name, flags, mode)
}

/// Only the kernel notices a bind mount, or a directory that a container moves away during the lookup.
#[cfg(target_os = "linux")]
fn open_beneath(parent: &OwnedFd, path: &[u8], flags: OFlags, mode: PackMode) -> Result<OwnedFd> {
    use rustix::fs::{ResolveFlags, openat2};

    let mut resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    resolve.set(ResolveFlags::NO_XDEV, mode == PackMode::OneFileSystem);
    openat2(parent, path, flags, Mode::empty(), resolve)
}

#[cfg(not(target_os = "linux"))]
use open_by_components as open_beneath;

/// Stands in for `openat2`, and refuses every `..`. `flags` must have `O_NOFOLLOW`.
#[cfg(any(test, not(target_os = "linux")))]
fn open_by_components(parent: &OwnedFd, path: &[u8], flags: OFlags, mode: PackMode) -> Result<OwnedFd> {
    use rustix::fs::{fstat, openat};
    use rustix::io::Errno;

    let open = |directory: &OwnedFd, name: &[u8], flags: OFlags| {
        if name == b".." {
            return Err(Errno::XDEV);
        }
        let opened = openat(directory, name, flags, Mode::empty())?;
        if mode == PackMode::OneFileSystem && fstat(&opened)?.st_dev != fstat(directory)?.st_dev {
            return Err(Errno::XDEV);
        }
        Ok(opened)
    };
    if path.starts_with(b"/") {
        return Err(Errno::XDEV);
    }

    let mut names = path.split(|byte| *byte == b'/');
    let last = names.next_back().unwrap_or_default();
    let mut directory = None;
    for name in names {
        directory = Some(open(
            directory.as_ref().unwrap_or(parent),
            name,
            flags | OFlags::DIRECTORY,
        )?);
    }
    open(directory.as_ref().unwrap_or(parent), last, flags)
}

/// A type and permissions as Linux reports them. There a symlink has all permissions, whereas macOS applies the umask.
#[must_use]
pub fn linux_mode(mode: u32) -> u32 {
    if mode & TYPE_MASK == SYMLINK_TYPE {
        mode | 0o777
    } else {
        mode
    }
}

/// Describes an entry with its [`linux_mode`], without following a symlink.
pub(super) fn stat_entry(parent: &OwnedFd, name: &[u8]) -> Result<Stat> {
    let mut stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let mode = linux_mode(mode_of(&stat));
    set_mode(&mut stat, mode);
    Ok(stat)
}

/// The type and permissions.
#[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
pub(super) fn mode_of(stat: &Stat) -> u32 {
    stat.st_mode.into()
}

#[allow(clippy::cast_possible_truncation, reason = "no mode uses more than 16 bits")]
pub(super) fn set_mode(stat: &mut Stat, mode: u32) {
    stat.st_mode = mode as RawMode;
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use rustix::fs::fstat;
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn neither_way_to_open_follows_a_link_or_leaves_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let project = root.path().join("project");
        fs::create_dir_all(project.join("a/b")).unwrap();
        fs::write(project.join("a/b/file"), "").unwrap();
        fs::write(root.path().join("outside"), "").unwrap();
        symlink("a", project.join("link")).unwrap();
        symlink("b/file", project.join("a/link")).unwrap();
        let parent = OwnedFd::from(File::open(&project).unwrap());
        let absolute = project.join("a").display().to_string();

        for (path, is_allowed) in [
            (".", true),
            ("a", true),
            ("./a/b/file", true),
            ("", false),
            ("missing", false),
            ("link", false),
            ("link/", false),
            ("link/b/file", false),
            ("a/link", false),
            ("..", false),
            ("a/../../outside", false),
            (absolute.as_str(), false),
        ] {
            let inode = |opened: Result<OwnedFd>| opened.ok().map(|opened| fstat(opened).unwrap().st_ino);
            let (name, mode) = (path.as_bytes(), PackMode::OneFileSystem);
            let native = inode(open_entry(&parent, name, OFlags::empty(), mode));
            assert_eq!(native.is_some(), is_allowed, "{path}");
            assert_eq!(
                inode(open_by_components(&parent, name, OFlags::NOFOLLOW, mode)),
                native,
                "{path}"
            );
        }
    }

    #[test]
    fn only_one_mode_stops_at_a_mount_point() {
        let root = OwnedFd::from(File::open("/").unwrap());
        let open = |mode| open_by_components(&root, b"dev", OFlags::NOFOLLOW, mode).err();
        assert_eq!(open(PackMode::OneFileSystem), Some(Errno::XDEV));
        assert_eq!(open(PackMode::Everything), None);
    }

    #[test]
    fn only_a_symlink_gets_all_permissions() {
        assert_eq!(linux_mode(0o120_755), 0o120_777);
        assert_eq!(linux_mode(0o120_700), 0o120_777);
        for file_directory_or_device in [0o100_600, 0o040_755, 0o020_600] {
            assert_eq!(linux_mode(file_directory_or_device), file_directory_or_device);
        }
    }
}
