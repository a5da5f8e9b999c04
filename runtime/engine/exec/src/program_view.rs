//! The read-only view of the executable from which the keeper, the tunnel process and the HTTPS proxy run.
//!
//! It is a mount of that one file, and is attached nowhere. So a container that reaches it through `/proc/self/exe` can
//! neither change it (CVE-2019-5736) nor remount it. Unlike a copy, it shares the daemon's pages. Unlike an overlay, it
//! keeps the file busy, so that nothing can change the code under these processes, which outlive the daemon.
//!
//! A file on an unbindable mount has no such view, nor has one that was deleted. A sealed copy then gives the same
//! protection.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};

use crate::memfd::seal;
use crate::sys;

pub(crate) struct ProgramView(OwnedFd);

impl ProgramView {
    pub(crate) fn open(executable: &Path) -> io::Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = match open_tree(CWD, executable, flags) {
            Err(Errno::INVAL) => return Self::sealed_copy(executable),
            Err(Errno::NOENT) => return Self::sealed_copy(Path::new("/proc/self/exe")),
            mount => mount?,
        };
        sys::set_mount_attributes(mount.as_fd(), false, libc::MOUNT_ATTR_RDONLY, 0, 0)?;
        Ok(Self(mount))
    }

    fn sealed_copy(executable: &Path) -> io::Result<Self> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let memory = match memfd_create("berth", flags | MemfdFlags::EXEC) {
            // Kernels before 6.3 lack `MFD_EXEC`; their memfds are always executable.
            Err(Errno::INVAL) => memfd_create("berth", flags)?,
            memory => memory?,
        };

        let mut copy = File::from(memory);
        io::copy(&mut File::open(executable)?, &mut copy)?;
        seal(&copy)?;
        Ok(Self(copy.into()))
    }

    /// The path to execute.
    pub(crate) fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.0.as_raw_fd())
    }
}

/// Whether both files are readable and have the same content. Unlike an identity, that survives a reinstallation.
pub(crate) fn is_copy_of(mut copy: File, executable: &Path) -> bool {
    let mut compare = || -> io::Result<bool> {
        let (mut original, mut found) = (BufReader::new(File::open(executable)?), Vec::new());
        loop {
            let expected = original.fill_buf()?;
            if expected.is_empty() {
                return Ok(copy.read(&mut [0])? == 0);
            }
            found.resize(expected.len(), 0);
            copy.read_exact(&mut found)?;
            if found != expected {
                return Ok(false);
            }
            original.consume(found.len());
        }
    };
    compare().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::io::{ErrorKind, Write as _};
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn program_runs_from_an_unbindable_mount_and_after_its_deletion() {
        use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount};

        let directory = tempfile::tempdir().unwrap();
        let executable = directory.path().join("true");
        mount("tmpfs", directory.path(), "tmpfs", MountFlags::empty(), None).unwrap();
        mount_change(directory.path(), MountPropagationFlags::UNBINDABLE).unwrap();
        fs::copy("/bin/true", &executable).unwrap();
        let view = ProgramView::open(&executable);
        unmount(directory.path(), UnmountFlags::DETACH).unwrap();

        let view = view.unwrap();
        assert!(Command::new(view.path()).arg0("true").status().unwrap().success());
        fs::write(view.path(), "x").unwrap_err();

        let own = ProgramView::open(&executable).unwrap();
        assert!(is_copy_of(File::open(own.path()).unwrap(), Path::new("/proc/self/exe")));
    }

    #[test]
    fn program_cannot_be_changed_through_its_process_and_can_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let executable = directory.path().join("cat");
        fs::copy("/bin/cat", &executable).unwrap();
        let view = ProgramView::open(&executable).unwrap();
        let mut child = Command::new(view.path())
            .arg0("cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        drop(view);

        let in_place = fs::write(&executable, "an upgrade").unwrap_err();
        assert_eq!(in_place.kind(), ErrorKind::ExecutableFileBusy);
        fs::remove_file(&executable).unwrap();
        fs::write(&executable, "an upgrade").unwrap();
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

        // The attack keeps a descriptor until no process runs the file.
        let kept = File::open(format!("/proc/{}/exe", child.id())).unwrap();
        assert!(child.wait().unwrap().success());
        let path = format!("/proc/self/fd/{}", kept.as_raw_fd());
        for change in [
            fs::write(&path, "x"),
            kept.set_permissions(Permissions::from_mode(0o4777)),
        ] {
            assert_eq!(change.unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
        }
    }
}
