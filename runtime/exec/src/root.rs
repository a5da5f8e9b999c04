//! A container's root file system: layers on top of each other, mounted nowhere until the container has it.

mod overlay;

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
pub(crate) use overlay::mount_by_options;

/// The most that is read of `passwd` and `group`, in bytes each; a container with more is refused.
const MAX_ACCOUNT_FILE_BYTES: u64 = 1024 * 1024;

/// Whatever changes is copied up whole, also where the kernel's own settings are others: a layer that refers to those below
/// it by name is no layer of an image.
pub(crate) const FULL_COPY_UP_OPTIONS: [(&str, &str); 2] = [("redirect_dir", "off"), ("metacopy", "off")];

/// The first kernel that takes one lower layer at a time.
const MIN_KERNEL_APPEND_LAYERS: (u32, u32) = (6, 5);

/// The first one that takes a layer that is mounted nowhere.
const MIN_KERNEL_DETACHED_LAYERS: (u32, u32) = (6, 15);

/// What overlay leaves behind in its work directory when it was mounted as volatile.
const VOLATILE_MARK: &str = "work/incompat/volatile";

/// What a root file system is made of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RootLayers {
    /// Read-only layers, the topmost first.
    pub lower: Vec<PathBuf>,
    /// Where the container's changes go.
    pub upper: PathBuf,
    /// Overlay's own, on the same file system as `upper`.
    pub work: PathBuf,
    /// Changes need not reach the disk: for containers that are removed when they end.
    pub volatile: bool,
    /// The SELinux label of all files.
    pub label: Option<String>,
}

/// A mounted root file system that is in no mount namespace. It is gone when it is dropped.
#[derive(Debug)]
pub struct Root {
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

impl Root {
    /// Mounts the layers.
    ///
    /// # Errors
    /// When the kernel refuses, which it does for a layer that is not there.
    pub fn mount(layers: &RootLayers) -> Result<Self, ExecError> {
        if layers.volatile {
            clear_volatile_marker(&layers.work)?;
        }
        let mount = if kernel_version() >= MIN_KERNEL_APPEND_LAYERS {
            mount(layers, append_lower_layers)
        } else {
            overlay::mount_by_options(layers, None)
        };
        Ok(Self {
            mount: mount.map_err(ExecError::path("mounting the root file system on", &layers.upper))?,
        })
    }

    /// Mounts the layers for these users: what a layer has belongs to them, and what is written is theirs on disk too. The
    /// layers themselves stay as they are.
    ///
    /// # Errors
    /// As [`Root::mount`], and when a file system cannot show its files with other ids.
    pub fn mount_idmapped(layers: &RootLayers, users: &UserRemap) -> Result<Self, ExecError> {
        if layers.volatile {
            clear_volatile_marker(&layers.work)?;
        }
        chown_upper(layers, users).map_err(ExecError::path("giving away", &layers.upper))?;
        let mount = if kernel_version() >= MIN_KERNEL_DETACHED_LAYERS {
            let idmapped = layers.lower.iter().map(|layer| users.idmapped_mount(layer));
            // They are needed until all is mounted.
            let idmapped = idmapped.collect::<Result<Vec<_>, _>>();
            idmapped.and_then(|idmapped| {
                mount(layers, |context, _| {
                    idmapped
                        .iter()
                        .try_for_each(|layer| fsconfig_set_fd(context, "lowerdir+", layer))
                })
            })
        } else {
            overlay::mount_by_options(layers, Some(users))
        };
        Ok(Self {
            mount: mount.map_err(ExecError::path("mounting the root file system on", &layers.upper))?,
        })
    }

    /// The root of a process with mounts of its own, to look at; a process that has ended has none.
    ///
    /// # Errors
    /// When the kernel does not give it, or it is the host's: the number may be another process's by now.
    pub fn of_process(pid: u32) -> Result<Self, ExecError> {
        let path = PathBuf::from(format!("/proc/{pid}"));
        let root = root_of(&path).map_err(ExecError::path("opening the root of", &path))?;
        Ok(Self { mount: root })
    }

    /// Opens a directory, by no symlink that leads out of the root; none when there is no such directory.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub fn directory(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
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

    /// Reads the user database. No symlink in it leads out of the root.
    ///
    /// # Errors
    /// When a file is no file, is longer than 1 MiB, or cannot be read.
    pub fn account_files(&self) -> Result<AccountFiles, ExecError> {
        Ok(AccountFiles {
            passwd: self.read("/etc/passwd")?,
            group: self.read("/etc/group")?,
        })
    }

    fn read(&self, path: &str) -> Result<String, ExecError> {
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

    /// Reads at most so many bytes from the beginning of a file; none when there is none.
    ///
    /// # Errors
    /// When it is no file, or cannot be read.
    pub fn read_prefix(&self, path: &Path, count: u64) -> io::Result<Option<Vec<u8>>> {
        let Some(inside) = InRootPath::new(path) else {
            return Ok(None);
        };
        // What waits for a writer, or becomes a terminal, must not hold the daemon up.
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

    /// One more hold on the same mount.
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

/// The directory is of one process: what is opened below it is of that process, or nothing.
fn root_of(process: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let process = rustix::fs::open(process, flags, Mode::empty())?;
    let root = rustix::fs::openat(&process, c"root", flags, Mode::empty())?;
    let mounts = rustix::fs::statat(&process, c"ns/mnt", AtFlags::empty())?;
    let own = rustix::fs::stat(c"/proc/self/ns/mnt")?;
    if (mounts.st_dev, mounts.st_ino) == (own.st_dev, own.st_ino) {
        return Err(io::Error::other("it is the host's"));
    }
    Ok(root)
}

/// The root directory is that of the upper layer. One that root of the host owns is new: no container can give it back.
pub(crate) fn chown_upper(layers: &RootLayers, users: &UserRemap) -> Result<(), Errno> {
    let found = rustix::fs::stat(&layers.upper)?;
    let (user, group) = users.map().root();
    if found.st_uid != 0 {
        return Ok(());
    }
    rustix::fs::chown(
        &layers.upper,
        Some(Uid::from_raw(user)),
        Some(Gid::from_raw(group)),
    )
}

fn mount(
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

/// The kernel's number: one that is asked for what it cannot do writes an error into its log.
fn kernel_version() -> (u32, u32) {
    let name = rustix::system::uname();
    let release = name.release().to_string_lossy();
    let mut numbers = release
        .split(|letter: char| !letter.is_ascii_digit())
        .map(|digits| digits.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Overlay refuses a directory that a volatile mount has used, because after a crash of the host it could be torn. That does no harm
/// to a container that is gone after a crash, nor to one that has never run.
///
/// # Errors
/// When the disk refuses.
pub fn clear_volatile_marker(work: &Path) -> Result<(), ExecError> {
    match fs::remove_dir_all(work.join(VOLATILE_MARK)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(ExecError::path("preparing", work)(error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_root_is_rejected() {
        let error = Root::of_process(std::process::id()).unwrap_err();
        let source = std::error::Error::source(&error).expect("a reason").to_string();
        assert_eq!(source, "it is the host's");
        Root::of_process(u32::MAX).unwrap_err();
    }
}
