//! Paths inside a container's root, resolved with `openat2` so that an image's symlinks cannot escape it.

mod create_missing;

use std::ffi::{CStr, CString};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Component, Path};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use create_missing::RelativePath;

/// Maximum attempts when `openat2` fails because of a concurrent rename.
const MAX_OPENAT2_ATTEMPTS: u32 = 16;

/// Mode of the parent directories created for a mount point.
pub(crate) const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o755);

/// How to treat symlinks when resolving a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SymlinkPolicy {
    /// Follow symlinks, with the container's root as `/`.
    FollowInRoot,
    /// Reject symlinks with `ELOOP`.
    Reject,
}

impl SymlinkPolicy {
    fn flags(self) -> ResolveFlags {
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        match self {
            Self::FollowInRoot => inside,
            Self::Reject => inside | ResolveFlags::NO_SYMLINKS,
        }
    }
}

/// An absolute path in the container, split in advance so that using it does not allocate.
#[derive(Debug)]
pub(crate) struct InRootPath {
    /// The whole path relative to the container's root: `a/b/c` for `/a/b/c`.
    path: CString,
    /// The parent directory: `a/b` for `/a/b/c`.
    parent: CString,
    /// The last path component: `c` for `/a/b/c`.
    name: CString,
}

impl InRootPath {
    /// Returns `None` unless the path is absolute and has no `.` or `..` components.
    pub(crate) fn new(path: &Path) -> Option<Self> {
        let mut components = path.components();
        if components.next() != Some(Component::RootDir) {
            return None;
        }
        let (mut path, mut parent, mut last) = (Vec::new(), Vec::new(), Vec::new());
        for component in components {
            let Component::Normal(name) = component else {
                return None;
            };
            parent.clone_from(&path);
            if !path.is_empty() {
                path.push(b'/');
            }
            last = name.as_encoded_bytes().to_vec();
            path.extend_from_slice(&last);
        }
        let text = |bytes: Vec<u8>| CString::new(if bytes.is_empty() { b".".to_vec() } else { bytes }).ok();
        Some(Self {
            path: text(path)?,
            parent: text(parent)?,
            name: text(last)?,
        })
    }

    /// The whole path, relative to the root; `.` for the root itself.
    pub(crate) fn relative(&self) -> &CStr {
        &self.path
    }

    /// Opens this path, resolving it inside `root`.
    pub(crate) fn open(&self, root: BorrowedFd<'_>, flags: OFlags, links: SymlinkPolicy) -> Result<OwnedFd, Errno> {
        open(root, self.relative(), flags, links)
    }

    /// Returns the open parent directory and the last path component.
    pub(crate) fn open_parent(&self, root: BorrowedFd<'_>) -> Result<(OwnedFd, &CStr), Errno> {
        let flags = OFlags::PATH | OFlags::DIRECTORY;
        Ok((
            open(root, &self.parent, flags, SymlinkPolicy::FollowInRoot)?,
            &self.name,
        ))
    }

    /// Opens this directory inside `root`, creating it and its parents if they are missing.
    pub(crate) fn open_or_create_dir(
        &self,
        root: BorrowedFd<'_>,
        mode: Mode,
        links: SymlinkPolicy,
    ) -> Result<OwnedFd, Errno> {
        match self.open(root, OFlags::PATH | OFlags::DIRECTORY, links) {
            Err(Errno::NOENT) => RelativePath::new(root, &self.path, links)?.open_or_create_dir(mode),
            found => found,
        }
    }

    /// Opens the file, creating it empty, with its parents, if it is missing.
    pub(crate) fn open_or_create_file(&self, root: BorrowedFd<'_>, links: SymlinkPolicy) -> Result<OwnedFd, Errno> {
        const NEW_FILE_MODE: Mode = Mode::from_raw_mode(0o644);
        match self.open(root, OFlags::PATH, links) {
            Err(Errno::NOENT) => RelativePath::new(root, &self.path, links)?.open_or_create_file(NEW_FILE_MODE),
            found => found,
        }
    }
}

fn open(root: BorrowedFd<'_>, path: &CStr, flags: OFlags, links: SymlinkPolicy) -> Result<OwnedFd, Errno> {
    let mut tries = 1;
    loop {
        match openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), links.flags()) {
            Err(Errno::AGAIN | Errno::INTR) if tries < MAX_OPENAT2_ATTEMPTS => tries += 1,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::AsFd as _;
    use std::os::unix::fs::symlink;

    use super::*;

    fn create_temp_root() -> (tempfile::TempDir, OwnedFd) {
        let dir = tempfile::tempdir().unwrap();
        let fd = fs::File::open(dir.path()).unwrap().into();
        (dir, fd)
    }

    fn in_root_path(text: &str) -> InRootPath {
        InRootPath::new(Path::new(text)).unwrap()
    }

    #[test]
    fn accepts_only_normalized_absolute_paths() {
        for bad in ["", "a", "./a", "/../a", "/a/../b"] {
            assert!(InRootPath::new(Path::new(bad)).is_none(), "{bad}");
        }
        assert_eq!(in_root_path("/").relative(), c".");
        assert_eq!(in_root_path("/a/b").relative(), c"a/b");
    }

    #[test]
    fn missing_components_are_created() {
        let (dir, fd) = create_temp_root();
        in_root_path("/a/b/c")
            .open_or_create_dir(fd.as_fd(), DIRECTORY_MODE, SymlinkPolicy::FollowInRoot)
            .unwrap();
        assert!(dir.path().join("a/b/c").is_dir());
        in_root_path("/a/x/file")
            .open_or_create_file(fd.as_fd(), SymlinkPolicy::FollowInRoot)
            .unwrap();
        assert_eq!(fs::read(dir.path().join("a/x/file")).unwrap(), b"");
    }

    #[test]
    fn symlinks_stay_in_root_or_are_rejected() {
        let (dir, fd) = create_temp_root();
        let outside = tempfile::tempdir().unwrap();
        symlink(outside.path(), dir.path().join("out")).unwrap();
        symlink("/../../../etc", dir.path().join("up")).unwrap();
        fs::create_dir(dir.path().join("etc")).unwrap();
        let created =
            in_root_path("/up/made").open_or_create_dir(fd.as_fd(), DIRECTORY_MODE, SymlinkPolicy::FollowInRoot);
        created.unwrap();
        assert!(dir.path().join("etc/made").is_dir());
        let error = in_root_path("/up/made")
            .open_or_create_dir(fd.as_fd(), DIRECTORY_MODE, SymlinkPolicy::Reject)
            .unwrap_err();
        assert_eq!(error, Errno::LOOP);
    }

    #[test]
    fn dangling_symlink_targets_are_created_in_root() {
        let (dir, fd) = create_temp_root();
        let outside = tempfile::tempdir().unwrap();
        let inside = |path: &Path| dir.path().join(path.strip_prefix("/").unwrap());
        symlink(outside.path(), dir.path().join("out")).unwrap();
        in_root_path("/out/made/by")
            .open_or_create_dir(fd.as_fd(), DIRECTORY_MODE, SymlinkPolicy::FollowInRoot)
            .unwrap();
        assert!(fs::read_dir(outside.path()).unwrap().next().is_none());
        assert!(inside(outside.path()).join("made/by").is_dir());
        // Create dangling symlinks that are common in images, such as `/etc/localtime` and `/var/run`.
        fs::create_dir_all(dir.path().join("etc")).unwrap();
        fs::create_dir_all(dir.path().join("var")).unwrap();
        symlink("../usr/zones/UTC", dir.path().join("etc/localtime")).unwrap();
        symlink("/run", dir.path().join("var/run")).unwrap();
        symlink("var/run/app", dir.path().join("app")).unwrap();
        in_root_path("/etc/localtime")
            .open_or_create_file(fd.as_fd(), SymlinkPolicy::FollowInRoot)
            .unwrap();
        assert!(dir.path().join("usr/zones/UTC").is_file());
        in_root_path("/app/a.sock")
            .open_or_create_file(fd.as_fd(), SymlinkPolicy::FollowInRoot)
            .unwrap();
        assert!(dir.path().join("run/app/a.sock").is_file());
        // Creating a directory fails on a symlink loop, and on a symlink that the policy rejects.
        symlink("b", dir.path().join("a")).unwrap();
        symlink("a", dir.path().join("b")).unwrap();
        symlink("nowhere", dir.path().join("c")).unwrap();
        let created = |text: &str, links| in_root_path(text).open_or_create_dir(fd.as_fd(), DIRECTORY_MODE, links);
        assert_eq!(created("/a", SymlinkPolicy::FollowInRoot).unwrap_err(), Errno::LOOP);
        assert_eq!(created("/c/d", SymlinkPolicy::Reject).unwrap_err(), Errno::LOOP);
        assert!(!dir.path().join("nowhere").exists());
        let long = format!("/{}", "x/".repeat(2_100));
        assert_eq!(
            created(&long, SymlinkPolicy::FollowInRoot).unwrap_err(),
            Errno::NAMETOOLONG
        );
    }
}
