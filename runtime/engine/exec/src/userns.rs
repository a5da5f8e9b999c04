//! User namespaces. A short-lived helper process creates them, because a multi-threaded process cannot.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use berth_plan::{IdMap, IdRange};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::process::Pid;

use crate::error::ExecError;
use crate::netlink::NetworkError;
use crate::root::{RootLayers, RootfsMount};
use crate::sys::{self, Namespaces};

const CREATE_USERNS_ERROR_CONTEXT: &str = "creating a user namespace";

/// Temporary directory for probing ID-mapped mount support.
const PROBE_DIR: &str = "users-probe";

/// The ID mapping of an engine's containers, and a user namespace for ID-mapping their layers.
#[derive(Debug)]
pub struct UserRemap {
    map: IdMap,
    /// A user namespace that is used only for ID-mapped mounts; no process runs in it.
    namespace: OwnedFd,
}

/// The user and network namespaces for a new container.
#[derive(Debug)]
pub(crate) struct UserAndNetNamespaces {
    pub(crate) users: OwnedFd,
    /// The network namespace, owned by the user namespace. Its only interface is `lo`, which is down.
    pub(crate) network: OwnedFd,
}

impl UserRemap {
    /// Creates the user namespace and checks that layers under `directory` can be ID-mapped.
    ///
    /// # Errors
    /// When the kernel or file system does not support ID-mapped mounts.
    pub fn open(map: IdMap, directory: &Path) -> Result<Self, ExecError> {
        let namespace = create_user_namespace(map, Namespaces::USER_ONLY)
            .map_err(ExecError::io(CREATE_USERNS_ERROR_CONTEXT))?
            .0;
        let users = Self { map, namespace };
        let dir = directory.join(PROBE_DIR);
        let tried = users.probe(&dir);
        let removed = match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        };
        let doing = || {
            format!(
                "creating an ID-mapped mount of {}, which containers with user namespaces need (Linux 5.19, \
                 and a file system that supports it)",
                directory.display()
            )
        };
        tried.map_err(|source| ExecError::Io {
            doing: doing(),
            source: io::Error::other(source),
        })?;
        removed.map_err(ExecError::path("removing", &dir))?;
        Ok(users)
    }

    fn probe(&self, dir: &Path) -> Result<(), ExecError> {
        let path = |name: &str| dir.join(name);
        for name in ["lower", "upper", "work"] {
            fs::create_dir_all(path(name)).map_err(ExecError::path("creating", &path(name)))?;
        }
        let layers = RootLayers {
            lower: vec![path("lower")],
            upper: path("upper"),
            work: path("work"),
            volatile: true,
            label: None,
        };
        RootfsMount::mount_idmapped(&layers, self).map(drop)
    }

    /// The UID and GID mapping.
    #[must_use]
    pub fn id_map(&self) -> IdMap {
        self.map
    }

    /// Creates a detached, ID-mapped bind mount of `path`.
    pub(crate) fn idmapped_mount(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = open_tree(rustix::fs::CWD, path, flags)?;
        sys::idmap_mount(mount.as_fd(), self.namespace.as_fd())?;
        Ok(mount)
    }
}

/// Creates a user namespace with this mapping, and a network namespace that it owns.
///
/// # Errors
/// When a system call fails.
pub(crate) fn create_with_network(map: IdMap) -> Result<UserAndNetNamespaces, NetworkError> {
    let failed = || NetworkError::kernel(CREATE_USERNS_ERROR_CONTEXT);
    let (users, network) = create_user_namespace(map, Namespaces::USER_AND_NETWORK).map_err(failed())?;
    let missing = || failed()(Errno::NOENT.into());
    Ok(UserAndNetNamespaces {
        users,
        network: network.ok_or_else(missing)?,
    })
}

fn create_user_namespace(map: IdMap, namespaces: Namespaces) -> io::Result<(OwnedFd, Option<OwnedFd>)> {
    let holder = sys::NamespaceHolder::new(namespaces)?;
    map_ids_and_open_namespaces(holder.pid, map, namespaces)
}

/// Writes the `uid_map` and `gid_map` of `pid`, then opens its namespaces. The kernel accepts only one write
/// to each map.
fn map_ids_and_open_namespaces(pid: Pid, map: IdMap, namespaces: Namespaces) -> io::Result<(OwnedFd, Option<OwnedFd>)> {
    let file = |name: &str| format!("/proc/{}/{name}", pid.as_raw_nonzero());
    let line = |range: IdRange| format!("0 {} {}\n", range.first, range.count);
    fs::write(file("uid_map"), line(map.users))?;
    fs::write(file("gid_map"), line(map.groups))?;
    let users = File::open(file("ns/user"))?.into();
    let network = namespaces
        .has_network()
        .then(|| File::open(file("ns/net")).map(OwnedFd::from));
    Ok((users, network.transpose()?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::root::{chown_upper, mount_with_legacy_api};

    fn test_id_map() -> IdMap {
        let range = IdRange::new(231_072, 65_536).unwrap();
        IdMap {
            users: range,
            groups: range,
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn layer_is_idmapped_without_changing_it() {
        assert_layer_is_idmapped(|layers, users| RootfsMount::mount_idmapped(layers, users).unwrap());
    }

    #[test]
    #[ignore = "needs root"]
    fn layer_is_idmapped_with_legacy_mount_api() {
        assert_layer_is_idmapped(|layers, users| {
            chown_upper(layers, users).unwrap();
            RootfsMount::from_fd(mount_with_legacy_api(layers, Some(users)).unwrap())
        });
    }

    fn assert_layer_is_idmapped(mount: impl FnOnce(&RootLayers, &UserRemap) -> RootfsMount) {
        let dir = tempfile::tempdir().unwrap();
        let users = UserRemap::open(test_id_map(), dir.path()).unwrap();
        assert!(fs::read_dir(dir.path()).unwrap().next().is_none(), "nothing is left");
        let path = |name: &str| dir.path().join(name);
        for name in ["lower", "upper", "work"] {
            fs::create_dir(path(name)).unwrap();
        }
        fs::write(path("lower/file"), "").unwrap();
        std::os::unix::fs::chown(path("lower/file"), Some(7), Some(8)).unwrap();
        let layers = RootLayers {
            lower: vec![path("lower")],
            upper: path("upper"),
            work: path("work"),
            volatile: true,
            label: None,
        };
        let root = mount(&layers, &users);
        let seen = rustix::fs::statat(root.as_fd(), "file", rustix::fs::AtFlags::empty()).unwrap();
        assert_eq!((seen.st_uid, seen.st_gid), (231_079, 231_080));
        let kept = fs::metadata(path("lower/file")).unwrap();
        assert_eq!((kept.uid(), kept.gid()), (7, 8));
        let top = fs::metadata(path("upper")).unwrap();
        assert_eq!((top.uid(), top.gid()), (231_072, 231_072));
    }

    #[test]
    #[ignore = "needs root"]
    fn creates_user_namespaces_concurrently() {
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    let spaces: Vec<_> = (0..10).map(|_| create_with_network(test_id_map()).unwrap()).collect();
                    let mut all: Vec<_> = spaces
                        .iter()
                        .map(|created| rustix::fs::fstat(&created.users).unwrap().st_ino)
                        .collect();
                    all.dedup();
                    assert_eq!(all.len(), spaces.len());
                });
            }
        });
        let mut holder = sys::NamespaceHolder::new(Namespaces::USER_ONLY).unwrap();
        let pid = holder.pid;
        holder = sys::NamespaceHolder::new(Namespaces::USER_ONLY).unwrap();
        assert!(
            rustix::process::test_kill_process(pid).is_err(),
            "the dropped holder has exited"
        );
        drop(holder);
    }

    #[test]
    #[ignore = "needs root"]
    fn network_namespace_is_owned_by_user_namespace() {
        let created = create_with_network(test_id_map()).unwrap();
        let owner = rustix::fs::fstat(&created.users).unwrap();
        let owner_of = sys::owner_of_namespace(created.network.as_fd()).unwrap();
        let found = rustix::fs::fstat(&owner_of).unwrap();
        assert_eq!((owner.st_dev, owner.st_ino), (found.st_dev, found.st_ino));
    }
}
