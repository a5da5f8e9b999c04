//! Volumes backed by a mount: a host directory, tmpfs or network share. They take the options of Docker's
//! `local` driver: `type`, `o` and `device`, as for `mount`.
//!
//! They are mounted on `_data` while a container using them runs, and briefly for file access.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::io;
use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use berth_exec::{Mount, MountTable};
use berth_wire::binds::bound_directory;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};

use super::DATA_DIR;
use crate::model::error::{Failure, InvalidRequest};

const VALID_OPTIONS: [&str; 4] = ["device", "o", "size", "type"];

/// For each volume driver option, the other options that must be given with it.
const OPTION_DEPENDENCIES: [(&str, &[&str]); 3] =
    [("device", &["type"]), ("o", &["device", "type"]), ("type", &["device"])];

/// Values of the volume option `o` (`--opt o=ro,nosuid`) that set or clear a mount flag. All others are
/// passed to the file system.
const MOUNT_FLAG_OPTIONS: [(&str, MountFlags, bool); 18] = [
    ("defaults", MountFlags::empty(), true),
    ("ro", MountFlags::RDONLY, true),
    ("rw", MountFlags::RDONLY, false),
    ("nosuid", MountFlags::NOSUID, true),
    ("suid", MountFlags::NOSUID, false),
    ("nodev", MountFlags::NODEV, true),
    ("dev", MountFlags::NODEV, false),
    ("noexec", MountFlags::NOEXEC, true),
    ("exec", MountFlags::NOEXEC, false),
    ("sync", MountFlags::SYNCHRONOUS, true),
    ("async", MountFlags::SYNCHRONOUS, false),
    ("dirsync", MountFlags::DIRSYNC, true),
    ("noatime", MountFlags::NOATIME, true),
    ("atime", MountFlags::NOATIME, false),
    ("nodiratime", MountFlags::NODIRATIME, true),
    ("diratime", MountFlags::NODIRATIME, false),
    ("relatime", MountFlags::RELATIME, true),
    ("strictatime", MountFlags::STRICTATIME, true),
];

/// Mount propagation options, which are ignored for volumes.
const PROPAGATION_OPTIONS: [&str; 6] = ["private", "rprivate", "slave", "rslave", "shared", "rshared"];

/// Rejects unknown options and missing required ones.
pub(crate) fn validate_options(name: &str, options: &BTreeMap<String, String>) -> Result<(), Failure> {
    let invalid = |option: &str| InvalidRequest::VolumeOption {
        name: name.to_owned(),
        option: option.to_owned(),
    };
    if let Some(option) = options.keys().find(|option| !VALID_OPTIONS.contains(&option.as_str())) {
        return Err(invalid(option).into());
    }
    if options.contains_key("size") {
        return Err(Failure::Unsupported("a quota for a volume (size)"));
    }

    let requirements = OPTION_DEPENDENCIES
        .iter()
        .filter(|(option, _)| options.contains_key(*option));
    for option in requirements.flat_map(|(_, needed)| *needed) {
        // A bind has no file system, so its type is often left empty.
        let may_be_empty = *option == "type" && bound_directory(options).is_some();
        if options
            .get(*option)
            .is_none_or(|value| value.is_empty() && !may_be_empty)
        {
            return Err(InvalidRequest::VolumeOptionMissing {
                name: name.to_owned(),
                option,
            }
            .into());
        }
    }
    Ok(())
}

/// For each volume, the containers and file requests that are using it.
#[derive(Debug, Default)]
pub(super) struct MountUsers(Mutex<BTreeMap<String, BTreeSet<String>>>);

impl MountUsers {
    fn with_lock<T>(&self, change: impl FnOnce(&mut BTreeMap<String, BTreeSet<String>>) -> T) -> T {
        // Ignore mutex poisoning: a panic cannot leave a map entry half-updated.
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn add(&self, volume: &str, holder: &str) {
        self.with_lock(|users| users.entry(volume.to_owned()).or_default().insert(holder.to_owned()));
    }

    pub(super) fn is_used(&self, volume: &str) -> bool {
        self.with_lock(|users| users.contains_key(volume))
    }

    /// The volumes used by `holder`, a container or file request.
    pub(super) fn volumes_of(&self, holder: &str) -> Vec<String> {
        self.with_lock(|users| {
            let used = users.iter().filter(|(_, holders)| holders.contains(holder));
            used.map(|(volume, _)| volume.clone()).collect()
        })
    }

    /// Records that `holder`, a container or file request, no longer uses the volume. Returns whether it is now unused.
    pub(super) fn remove(&self, volume: &str, holder: &str) -> bool {
        self.with_lock(|users| {
            let Some(holders) = users.get_mut(volume) else {
                return true;
            };
            holders.remove(holder);
            let free = holders.is_empty();
            if free {
                users.remove(volume);
            }
            free
        })
    }
}

/// Mounts the volume unless it is already mounted.
pub(super) fn mount_volume(data: &Path, options: &BTreeMap<String, String>) -> io::Result<()> {
    let option = |name: &str| options.get(name).map_or("", String::as_str);
    if option("device").is_empty() || is_mounted(data)? {
        return Ok(());
    }

    let device = option("device");
    let mut flags = MountFlags::empty();
    let mut fs_options = Vec::new();
    let mut bind = None;
    for token in option("o").split(',').filter(|token| !token.is_empty()) {
        match (token, MOUNT_FLAG_OPTIONS.iter().find(|(name, ..)| *name == token)) {
            ("bind" | "rbind", _) => bind = Some(token),
            (_, Some((_, flag, set))) => flags.set(*flag, *set),
            (token, None) if PROPAGATION_OPTIONS.contains(&token) => {}
            (token, None) => fs_options.push(resolve_addr_option(option("type"), token)?),
        }
    }

    match bind {
        Some(bind_kind) => {
            if bind_kind == "rbind" {
                rustix::mount::mount_bind_recursive(device, data)?;
            } else {
                rustix::mount::mount_bind(device, data)?;
            }
            // The kernel ignores flags when it creates a bind, so they need a remount.
            if !flags.is_empty() {
                let remounted = rustix::mount::mount_remount(data, MountFlags::BIND | flags, c"");
                remounted.inspect_err(|_| drop(unmount_volume(data)))?;
            }
        }
        None => {
            let fs_options = CString::new(fs_options.join(","))?;
            rustix::mount::mount(device, data, option("type"), flags, Some(fs_options.as_c_str()))?;
        }
    }
    Ok(make_private(data)?)
}

/// Keeps mounts and unmounts at any depth from reaching the source of a bind.
fn make_private(data: &Path) -> rustix::io::Result<()> {
    rustix::mount::mount_change(data, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
}

/// Resolves a hostname in `addr=` for NFS and CIFS, since the kernel needs an IP address.
fn resolve_addr_option(kind: &str, token: &str) -> io::Result<String> {
    let host = token
        .strip_prefix("addr=")
        .filter(|_| kind.starts_with("nfs") || kind == "cifs");
    let Some(host) = host else {
        return Ok(token.to_owned());
    };
    let mut found = (host, 0).to_socket_addrs()?;
    let address = found.next().ok_or(io::ErrorKind::NotFound)?;
    Ok(format!("addr={}", address.ip()))
}

/// Lazily unmounts everything at `data`; open descriptors stay valid.
pub(super) fn unmount_volume(data: &Path) -> io::Result<()> {
    let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    if data.is_symlink() {
        return Ok(());
    }
    loop {
        // An administrator may have made the mount.
        match make_private(data).and_then(|()| rustix::mount::unmount(data, flags)) {
            Ok(()) => {}
            // Nothing is left to unmount: the path is not a mount point or does not exist.
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Finds a mount in a volume's directory that [`unmount_volume`] would leave. `directory` has no links.
pub(super) fn find_inner_mount<'a>(table: &'a MountTable, directory: &Path) -> Option<&'a Mount> {
    let data = directory.join(DATA_DIR);
    table.mounts().iter().find(|mount| {
        let is_inside = mount.point.starts_with(directory) && mount.point != directory && mount.point != data;
        // A mount on the data directory takes its own mounts along.
        let is_in_data = |parent: &Mount| parent.point.starts_with(&data);
        is_inside && !table.get(mount.parent).is_some_and(is_in_data)
    })
}

pub(super) fn is_mounted(data: &Path) -> io::Result<bool> {
    let mount = |path: &Path| statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).map(|found| found.stx_mnt_id);
    Ok(mount(data)? != mount(data.parent().unwrap_or(data))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options_from_pairs(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let pairs = pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        pairs.collect()
    }

    #[test]
    fn validates_option_combinations() {
        for (pairs, expected) in [
            (&[][..], None),
            (&[("type", "tmpfs"), ("device", "tmpfs")], None),
            (&[("type", "none"), ("device", "/x"), ("o", "bind")], None),
            (&[("type", ""), ("device", "/x"), ("o", "bind")], None),
            (&[("type", ""), ("device", ":/x"), ("o", "addr=nas")], Some("type")),
            (&[("type", "none")], Some("device")),
            (&[("device", "/x")], Some("type")),
            (&[("o", "bind"), ("type", "none"), ("device", "")], Some("device")),
            (&[("odd", "1")], Some("odd")),
            (&[("size", "1g")], Some("size")),
        ] {
            let checked = validate_options("v", &options_from_pairs(pairs)).map_err(|error| error.to_string());
            let matches = match (&checked, expected) {
                (Ok(()), None) => true,
                (Err(error), Some(token)) => error.contains(token),
                (Ok(()), Some(_)) | (Err(_), None) => false,
            };
            assert!(matches, "{pairs:?}: {checked:?}");
        }
    }

    #[test]
    fn inner_mounts_are_those_that_would_stay() {
        // Each mount is its ID, its parent's, and its mount point.
        for (mounts, expected) in [
            (&[(2, 1, "/v/db/_data/videos")][..], Some(2)),
            (&[(2, 1, "/v/db/old")], Some(2)),
            (&[(2, 1, "/v/db/_data/covered"), (3, 1, "/v/db/_data")], Some(2)),
            (&[(2, 1, "/v/db/_data"), (3, 2, "/v/db/_data/videos")], None),
            (&[(2, 1, "/v"), (3, 2, "/v/db2/_data/videos")], None),
        ] {
            let line = |(id, parent, point): &(u64, u64, &str)| format!("{id} {parent} 8:1 / {point} rw - ext4 a rw");
            let table = MountTable::parse(&Vec::from_iter(mounts.iter().map(line)).join("\n"));
            let found = find_inner_mount(&table, Path::new("/v/db"));
            assert_eq!(found.map(|mount| mount.id), expected, "{mounts:?}");
        }
    }

    #[test]
    fn volume_is_unused_after_last_holder() {
        let held = MountUsers::default();
        held.add("v", "one");
        held.add("v", "two");
        held.add("w", "one");
        assert_eq!(held.volumes_of("one"), ["v", "w"]);
        assert!(!held.remove("v", "one") && held.remove("v", "two") && held.remove("w", "one"));
    }
}
