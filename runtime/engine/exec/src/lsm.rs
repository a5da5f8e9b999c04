//! AppArmor and SELinux: sets the profile or label for the next exec, and labels files.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use crate::in_root::{InRootPath, SymlinkPolicy};
use crate::run_step::{open_proc, own_proc_path, write_in_one_call};
use crate::stage::{ContainerSetup, PROCFS_MAGIC};

/// The extended attribute that holds a file's SELinux label.
pub(crate) const SELINUX_XATTR: &CStr = c"security.selinux";

/// An AppArmor or SELinux value to write under `/proc/self/attr`. It goes to the first of `files` that exists.
#[derive(Debug)]
pub(crate) struct LsmAttribute {
    /// The files under `/proc/PID` through which this attribute may be set, depending on the kernel.
    files: &'static [LsmAttributeFile],
    value: Vec<u8>,
    /// If set, it is not an error when the kernel has no procfs file for this LSM attribute.
    optional: bool,
}

/// The location of an LSM attribute file, as a suffix to `/proc/PID` and as a full path in the host's procfs.
#[derive(Debug)]
struct LsmAttributeFile {
    suffix: &'static [u8],
    host: &'static CStr,
}

/// The procfs files that set the AppArmor profile for the next exec. `attr/apparmor/exec` exists since Linux
/// 5.8; the older `attr/exec` belongs to whichever security module comes first.
const APPARMOR_EXEC_FILES: [LsmAttributeFile; 2] = [
    LsmAttributeFile {
        suffix: b"/attr/apparmor/exec",
        host: c"/proc/self/attr/apparmor/exec",
    },
    PROC_ATTR_EXEC_FILE,
];

const PROC_ATTR_EXEC_FILE: LsmAttributeFile = LsmAttributeFile {
    suffix: b"/attr/exec",
    host: c"/proc/self/attr/exec",
};

const KEYCREATE_FILE: LsmAttributeFile = LsmAttributeFile {
    suffix: b"/attr/keycreate",
    host: c"/proc/self/attr/keycreate",
};

impl LsmAttribute {
    /// Sets the AppArmor profile for the next exec.
    pub(crate) fn apparmor_profile(name: &str) -> Self {
        Self {
            files: &APPARMOR_EXEC_FILES,
            value: format!("exec {name}").into_bytes(),
            optional: false,
        }
    }

    /// Sets the SELinux label for the next exec, and for keyrings created until then.
    pub(crate) fn selinux_label(label: &str) -> [Self; 2] {
        let attribute = |files, optional| Self {
            files,
            value: label.as_bytes().to_vec(),
            optional,
        };
        [
            attribute(&[KEYCREATE_FILE], true),
            attribute(&[PROC_ATTR_EXEC_FILE], false),
        ]
    }

    pub(crate) fn set(&self, stage: &mut ContainerSetup<'_>) -> Result<(), Errno> {
        for candidate in self.files {
            match candidate.open(stage) {
                Err(Errno::NOENT) => {}
                // Write the whole value at once: the kernel treats each `write` as a separate value.
                file => return write_in_one_call(file?.as_fd(), &self.value),
            }
        }
        if self.optional { Ok(()) } else { Err(Errno::OPNOTSUPP) }
    }
}

impl LsmAttributeFile {
    /// Opens this LSM attribute file for the calling process, since a process can only write its own attributes.
    fn open(&self, stage: &mut ContainerSetup<'_>) -> Result<OwnedFd, Errno> {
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

/// Sets the SELinux label of a directory in the container.
pub(crate) fn label_directory(path: &InRootPath, label: &CStr, stage: &ContainerSetup<'_>) -> Result<(), Errno> {
    let directory = path.open(stage.root, OFlags::RDONLY | OFlags::DIRECTORY, SymlinkPolicy::Reject)?;
    match rustix::fs::fsetxattr(&directory, SELINUX_XATTR, label.to_bytes(), XattrFlags::empty()) {
        // Ignore file systems that do not support SELinux labels.
        Err(Errno::OPNOTSUPP) => Ok(()),
        result => result,
    }
}
