//! Reads and writes sysctls in the calling thread's network namespace.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use super::error::NetworkError;

/// How many times a private procfs mount is used before it is replaced, which keeps its cache of `sys/net`
/// entries small.
const MAX_MOUNT_USES: u32 = 64;

/// A private procfs mount for new namespaces. In the shared `/proc`, each `sys/net` lookup scans the cached
/// entries of all earlier namespaces, which would dominate start time with a thousand containers.
#[derive(Debug)]
struct PrivateProcfs {
    root: Arc<OwnedFd>,
    uses_left: u32,
}

static PRIVATE_PROCFS: Mutex<Option<PrivateProcfs>> = Mutex::new(None);

impl PrivateProcfs {
    fn new() -> rustix::io::Result<Self> {
        let context = fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&context)?;
        let flags =
            MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags)?;
        Ok(Self {
            root: Arc::new(root),
            uses_left: MAX_MOUNT_USES,
        })
    }

    /// Returns the current private procfs mount, or `None` if procfs cannot be mounted.
    fn acquire_mount() -> Option<Arc<OwnedFd>> {
        let mut view = PRIVATE_PROCFS.lock().unwrap_or_else(PoisonError::into_inner);
        if view.as_ref().is_none_or(|view| view.uses_left == 0) {
            *view = PrivateProcfs::new().ok();
        }
        let view = view.as_mut()?;
        view.uses_left -= 1;
        Some(Arc::clone(&view.root))
    }
}

/// Sysctl access through a private procfs mount, or through `/proc`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sysctls(Option<Arc<OwnedFd>>);

impl Sysctls {
    /// Sysctl access for the new namespace that the calling thread is in.
    pub(crate) fn for_new_namespace() -> Self {
        Self(PrivateProcfs::acquire_mount())
    }

    fn open(&self, path: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC;
        let found = match &self.0 {
            Some(root) => openat(root, Path::new("sys").join(path), flags, Mode::empty()),
            None => rustix::fs::open(Path::new("/proc/sys").join(path), flags, Mode::empty()),
        };
        Ok(found?.into())
    }

    fn write_value(&self, path: &str, value: &str) -> io::Result<()> {
        self.open(path, OFlags::WRONLY)?.write_all(value.as_bytes())
    }

    /// Writes a sysctl unless it already has the value.
    pub(crate) fn set(&self, path: &str, value: &str) -> Result<(), NetworkError> {
        if self.get(path)?.as_deref() == Some(value) {
            return Ok(());
        }
        self.write_value(path, value).map_err(sysctl_error(path))
    }

    /// Like [`Sysctls::set`], but ignores a missing sysctl, as on a kernel without IPv6.
    pub(crate) fn set_if_exists(&self, path: &str, value: &str) -> Result<(), NetworkError> {
        match self.get(path)? {
            Some(now) if now != value => self.write_value(path, value).map_err(sysctl_error(path)),
            Some(_) | None => Ok(()),
        }
    }

    /// Writes a sysctl without reading it first. Ignores a missing sysctl.
    pub(crate) fn write_if_exists(&self, path: &str, value: &str) -> Result<(), NetworkError> {
        match self.write_value(path, value) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(sysctl_error(path)(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Reads a sysctl; `None` if the kernel does not have it.
    pub(crate) fn get(&self, path: &str) -> Result<Option<String>, NetworkError> {
        let mut value = String::new();
        let read = self
            .open(path, OFlags::RDONLY)
            .and_then(|mut file| file.read_to_string(&mut value));
        match read {
            Ok(_) => Ok(Some(value.trim_end().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(sysctl_error(path)(error)),
        }
    }
}

/// Writes a sysctl through the host's `/proc`, unless it already has the value.
pub(crate) fn set(path: &str, value: &str) -> Result<(), NetworkError> {
    Sysctls::default().set(path, value)
}

/// Writes a sysctl through the host's `/proc`, if it exists and has a different value.
pub(crate) fn set_if_exists(path: &str, value: &str) -> Result<(), NetworkError> {
    Sysctls::default().set_if_exists(path, value)
}

/// Reads a sysctl through the host's `/proc`; `None` if the kernel does not have it.
pub(crate) fn get(path: &str) -> Result<Option<String>, NetworkError> {
    Sysctls::default().get(path)
}

fn sysctl_error(path: &str) -> impl FnOnce(io::Error) -> NetworkError {
    let path = path.to_owned();
    move |source| NetworkError::Setting { path, source }
}
