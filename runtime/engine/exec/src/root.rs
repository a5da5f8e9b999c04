//! A container's root file system: an overlay mount that stays detached until the container attaches it.

mod overlay;
mod subtree;

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_set_fd, fsconfig_set_flag, fsconfig_set_string,
};

use crate::error::ExecError;
use crate::in_root::{InRootPath, SymlinkPolicy};
use crate::userns::UserRemap;

#[cfg(test)]
pub(crate) use overlay::mount_with_legacy_api;
pub use subtree::detach_subtree;

/// Maximum size of `/etc/passwd` and of `/etc/group`; larger files are rejected.
const MAX_ACCOUNT_FILE_BYTES: u64 = 1024 * 1024;

/// overlayfs options that force full copy-up regardless of kernel defaults. An upper directory with redirects
/// to lower layers could not be committed as an image layer.
pub(crate) const FULL_COPY_UP_OPTIONS: [(&str, &str); 2] = [("redirect_dir", "off"), ("metacopy", "off")];

/// The first kernel version whose overlayfs accepts lower layers one at a time.
const MIN_KERNEL_APPEND_LAYERS: (u32, u32) = (6, 5);

/// The first kernel version whose overlayfs accepts detached mounts as layers.
const MIN_KERNEL_DETACHED_LAYERS: (u32, u32) = (6, 15);

/// The marker that a volatile overlay mount leaves in its work directory.
const VOLATILE_MARKER_PATH: &str = "work/incompat/volatile";

/// The directories and options of an overlay root file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RootLayers {
    /// Read-only layers, the topmost first.
    pub lower: Vec<PathBuf>,
    /// The container's writable layer.
    pub upper: PathBuf,
    /// The overlay work directory, on the same file system as `upper`.
    pub work: PathBuf,
    /// Skip syncing to disk, for containers that are removed on exit.
    pub volatile: bool,
    /// The SELinux label for all files in the overlay mount.
    pub label: Option<String>,
}

/// A detached root mount. Dropping it unmounts it.
#[derive(Debug)]
pub struct RootfsMount {
    mount: OwnedFd,
}

/// The container's user database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccountFiles {
    /// `/etc/passwd`, empty when there is none.
    pub passwd: String,
    /// `/etc/group`, empty when there is none.
    pub group: String,
}

impl RootfsMount {
    /// Mounts the layers.
    ///
    /// # Errors
    /// When the mount fails, for example because a layer is missing.
    pub fn mount(layers: &RootLayers) -> Result<Self, ExecError> {
        if layers.volatile {
            clear_volatile_marker(&layers.work)?;
        }
        let mount = if kernel_version() >= MIN_KERNEL_APPEND_LAYERS {
            mount_overlay(layers, append_lower_layers)
        } else {
            overlay::mount_with_legacy_api(layers, None)
        };
        Ok(Self {
            mount: mount.map_err(ExecError::path("mounting the root file system on", &layers.upper))?,
        })
    }

    /// Mounts the layers ID-mapped for a user namespace. New files are stored with the mapped IDs; the lower
    /// layers are not modified.
    ///
    /// # Errors
    /// As [`RootfsMount::mount`], and when a file system does not support ID-mapped mounts.
    pub fn mount_idmapped(layers: &RootLayers, users: &UserRemap) -> Result<Self, ExecError> {
        if layers.volatile {
            clear_volatile_marker(&layers.work)?;
        }
        chown_upper(layers, users).map_err(ExecError::path("changing the owner of", &layers.upper))?;
        let mount = if kernel_version() >= MIN_KERNEL_DETACHED_LAYERS {
            let idmapped = layers.lower.iter().map(|layer| users.idmapped_mount(layer));
            // Keep the ID-mapped mounts open until the overlay is mounted.
            let idmapped = idmapped.collect::<Result<Vec<_>, _>>();
            idmapped.and_then(|idmapped| {
                mount_overlay(layers, |context, _| {
                    idmapped
                        .iter()
                        .try_for_each(|layer| fsconfig_set_fd(context, "lowerdir+", layer))
                })
            })
        } else {
            overlay::mount_with_legacy_api(layers, Some(users))
        };
        Ok(Self {
            mount: mount.map_err(ExecError::path("mounting the root file system on", &layers.upper))?,
        })
    }

    /// Opens the root directory of a running process that has its own mount namespace.
    ///
    /// # Errors
    /// When the root cannot be opened, or the process is in the host's mount namespace, which suggests PID reuse.
    pub fn from_pid(pid: u32) -> Result<Self, ExecError> {
        let path = PathBuf::from(format!("/proc/{pid}"));
        let root = open_process_root(&path).map_err(ExecError::path("opening the root of", &path))?;
        Ok(Self { mount: root })
    }

    /// Opens a directory, resolving symlinks inside the root. `None` if it does not exist.
    ///
    /// # Errors
    /// When the directory cannot be opened.
    pub fn open_directory(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        let Some(inside) = InRootPath::new(path) else {
            return Ok(None);
        };
        match inside.open(
            self.mount.as_fd(),
            OFlags::RDONLY | OFlags::DIRECTORY,
            SymlinkPolicy::FollowInRoot,
        ) {
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    /// Reads `/etc/passwd` and `/etc/group`, resolving symlinks inside the root.
    ///
    /// # Errors
    /// When a file is not a regular file, exceeds 1 MiB, or cannot be read.
    pub fn account_files(&self) -> Result<AccountFiles, ExecError> {
        Ok(AccountFiles {
            passwd: self.read_account_file("/etc/passwd")?,
            group: self.read_account_file("/etc/group")?,
        })
    }

    fn read_account_file(&self, path: &str) -> Result<String, ExecError> {
        let bytes = self.read_bytes(Path::new(path), MAX_ACCOUNT_FILE_BYTES);
        let bytes = bytes.map_err(ExecError::io(format!("reading {path} of the container")))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    pub(crate) fn read_bytes(&self, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
        let bytes = self.read_prefix(path, limit + 1)?.unwrap_or_default();
        if u64::try_from(bytes.len()).is_ok_and(|length| length > limit) {
            return Err(Errno::FBIG.into());
        }
        Ok(bytes)
    }

    /// Reads up to `count` bytes from the start of a file. `None` if it does not exist.
    ///
    /// # Errors
    /// When the file is not a regular file or cannot be read.
    pub fn read_prefix(&self, path: &Path, count: u64) -> io::Result<Option<Vec<u8>>> {
        let Some(inside) = InRootPath::new(path) else {
            return Ok(None);
        };
        // The file is untrusted: `O_NONBLOCK` keeps a FIFO from blocking the daemon, and `O_NOCTTY` keeps a
        // TTY from becoming its controlling terminal.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = match inside.open(self.mount.as_fd(), flags, SymlinkPolicy::FollowInRoot) {
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
            file => file?,
        };
        let found = rustix::fs::fstat(&file)?;
        if FileType::from_raw_mode(found.st_mode) != FileType::RegularFile {
            return Err(Errno::INVAL.into());
        }
        let mut bytes = Vec::new();
        fs::File::from(file).take(count).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    pub(crate) fn from_fd(mount: OwnedFd) -> Self {
        Self { mount }
    }

    /// Duplicates the mount's descriptor.
    ///
    /// # Errors
    /// When there are too many open files.
    pub fn try_clone(&self) -> Result<Self, ExecError> {
        let mount = self.mount.try_clone();
        Ok(Self {
            mount: mount.map_err(ExecError::io("holding a root file system"))?,
        })
    }

    pub(crate) fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.mount.as_fd()
    }
}

/// Opens a process's root through one `/proc/PID` descriptor, so that all lookups refer to the same process.
fn open_process_root(process: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let process = rustix::fs::open(process, flags, Mode::empty())?;
    let root = rustix::fs::openat(&process, c"root", flags, Mode::empty())?;
    let mounts = rustix::fs::statat(&process, c"ns/mnt", AtFlags::empty())?;
    let own = rustix::fs::stat(c"/proc/self/ns/mnt")?;
    if (mounts.st_dev, mounts.st_ino) == (own.st_dev, own.st_ino) {
        return Err(io::Error::other("the process uses the host's mount namespace"));
    }
    Ok(root)
}

/// Chowns the overlay's upper directory, which becomes `/`, to the container's root user. Does so only if
/// host root owns it: the directory must then be new, since a container cannot chown files to host root.
pub(crate) fn chown_upper(layers: &RootLayers, users: &UserRemap) -> Result<(), Errno> {
    let found = rustix::fs::stat(&layers.upper)?;
    let (user, group) = users.id_map().root_host_ids();
    if found.st_uid != 0 {
        return Ok(());
    }
    rustix::fs::chown(&layers.upper, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))
}

fn mount_overlay(
    layers: &RootLayers,
    set_lower: impl FnOnce(&OwnedFd, &[PathBuf]) -> Result<(), Errno>,
) -> Result<OwnedFd, Errno> {
    let context = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", "overlay")?;
    set_lower(&context, &layers.lower)?;
    fsconfig_set_string(&context, "upperdir", &layers.upper)?;
    fsconfig_set_string(&context, "workdir", &layers.work)?;
    for (name, value) in FULL_COPY_UP_OPTIONS {
        fsconfig_set_string(&context, name, value)?;
    }
    if layers.volatile {
        fsconfig_set_flag(&context, "volatile")?;
    }
    if let Some(label) = &layers.label {
        fsconfig_set_string(&context, "context", label)?;
    }
    rustix::mount::fsconfig_create(&context)?;
    rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}

fn append_lower_layers(context: &OwnedFd, lower: &[PathBuf]) -> Result<(), Errno> {
    lower
        .iter()
        .try_for_each(|layer| fsconfig_set_string(context, "lowerdir+", layer))
}

/// The kernel's major and minor version. Mount features are inferred from it, because probing them would
/// write errors to the kernel log.
fn kernel_version() -> (u32, u32) {
    let name = rustix::system::uname();
    let release = name.release().to_string_lossy();
    let mut numbers = release
        .split(|letter: char| !letter.is_ascii_digit())
        .map(|digits| digits.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Removes the marker that a volatile overlay mount leaves in its work directory. overlayfs refuses to mount
/// again while it exists, in case a host crash lost data. That risk does not matter for a container that is
/// removed after a crash or has never run.
///
/// # Errors
/// On an I/O error.
pub fn clear_volatile_marker(work: &Path) -> Result<(), ExecError> {
    match fs::remove_dir_all(work.join(VOLATILE_MARKER_PATH)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ExecError::path("preparing", work)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_root_is_rejected() {
        let error = RootfsMount::from_pid(std::process::id()).unwrap_err();
        let source = std::error::Error::source(&error).expect("a reason").to_string();
        assert_eq!(source, "the process uses the host's mount namespace");
        RootfsMount::from_pid(u32::MAX).unwrap_err();
    }
}
