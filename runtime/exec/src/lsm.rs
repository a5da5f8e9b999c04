//! AppArmor and SELinux: what a process says of its next program, and the labels of files.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use crate::in_root::{InRootPath, SymlinkPolicy};
use crate::run_step::{open_proc, own_proc_path, write};
use crate::stage::{PROCFS_MAGIC, Stage};

/// The attribute of a file that holds its label.
pub(crate) const SELINUX_XATTR: &CStr = c"security.selinux";

/// One thing that a process says of itself. Only the first place that is there is written to.
#[derive(Debug)]
pub(crate) struct LsmAttribute {
    /// Behind the directory of the process.
    files: &'static [AttributeFile],
    value: Vec<u8>,
    /// A kernel without any of the places is fine.
    optional: bool,
}

/// A file of a process, as it is named in any procfs and in the host's.
#[derive(Debug)]
struct AttributeFile {
    suffix: &'static [u8],
    host: &'static CStr,
}

/// AppArmor has a directory of its own since Linux 5.8; before, and still, whichever module is the first has the other.
const APPARMOR_EXEC_FILES: [AttributeFile; 2] = [
    AttributeFile {
        suffix: b"/attr/apparmor/exec",
        host: c"/proc/self/attr/apparmor/exec",
    },
    EXEC_FILE,
];

const EXEC_FILE: AttributeFile = AttributeFile {
    suffix: b"/attr/exec",
    host: c"/proc/self/attr/exec",
};

const KEYCREATE_FILE: AttributeFile = AttributeFile {
    suffix: b"/attr/keycreate",
    host: c"/proc/self/attr/keycreate",
};

impl LsmAttribute {
    /// The next program runs under this profile.
    pub(crate) fn profile(name: &str) -> Self {
        Self {
            files: &APPARMOR_EXEC_FILES,
            value: format!("exec {name}").into_bytes(),
            optional: false,
        }
    }

    /// The next program has this label, and until then keyrings that are made.
    pub(crate) fn label(label: &str) -> [Self; 2] {
        let attribute = |files, optional| Self {
            files,
            value: label.as_bytes().to_vec(),
            optional,
        };
        [attribute(&[KEYCREATE_FILE], true), attribute(&[EXEC_FILE], false)]
    }

    pub(crate) fn set(&self, stage: &mut Stage<'_>) -> Result<(), Errno> {
        for candidate in self.files {
            match candidate.open(stage) {
                Err(Errno::NOENT) => {}
                // A second part would be another value.
                file => return write(file?.as_fd(), &self.value),
            }
        }
        if self.optional {
            Ok(())
        } else {
            Err(Errno::OPNOTSUPP)
        }
    }
}

impl AttributeFile {
    /// The process can write to nobody's but its own.
    fn open(&self, stage: &mut Stage<'_>) -> Result<OwnedFd, Errno> {
        if !stage.sees_host_fs {
            let mut path = [0; crate::run_step::PROC_PATH_BYTES];
            return open_proc(own_proc_path(self.suffix, &mut path)?, OFlags::WRONLY, stage);
        }
        let file = rustix::fs::open(self.host, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
        if rustix::fs::fstatfs(&file)?.f_type == PROCFS_MAGIC {
            Ok(file)
        } else {
            Err(Errno::NODEV)
        }
    }
}

/// Labels a directory of the container.
pub(crate) fn label_directory(path: &InRootPath, label: &CStr, stage: &Stage<'_>) -> Result<(), Errno> {
    let directory = path.open(
        stage.root,
        OFlags::RDONLY | OFlags::DIRECTORY,
        SymlinkPolicy::Reject,
    )?;
    match rustix::fs::fsetxattr(&directory, SELINUX_XATTR, label.to_bytes(), XattrFlags::empty()) {
        // A file system that knows no labels.
        Err(Errno::OPNOTSUPP) => Ok(()),
        result => result,
    }
}
