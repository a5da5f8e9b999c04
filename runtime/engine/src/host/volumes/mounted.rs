//! Volumes that are mounted from elsewhere: a directory of the host, a file system in memory, a share of another machine.
//! Their options are those of Docker's driver `local`: `type`, `o` and `device`, as for `mount`.
//!
//! They are mounted on the volume's `_data` while a container that has them runs, and for the moment when somebody looks.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::io;
use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};

use crate::model::error::{Failure, InvalidRequest};

/// What the driver knows.
const VALID_OPTIONS: [&str; 4] = ["device", "o", "size", "type"];

/// Which option needs which others.
const REQUIRED_WITH: [(&str, &[&str]); 3] = [
    ("device", &["type"]),
    ("o", &["device", "type"]),
    ("type", &["device"]),
];

/// Words of `o` that are flags of the kernel, and whether they set or clear one. Everything else is for the file system.
const FLAGS: [(&str, MountFlags, bool); 18] = [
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

/// Words that say how mounts below travel, which a volume has its own rule for.
const PROPAGATION_OPTIONS: [&str; 6] = ["private", "rprivate", "slave", "rslave", "shared", "rshared"];

/// Refuses options that the driver does not have, or that lack others.
pub(crate) fn check(name: &str, options: &BTreeMap<String, String>) -> Result<(), Failure> {
    let invalid = |option: &str| InvalidRequest::VolumeOption {
        name: name.to_owned(),
        option: option.to_owned(),
    };
    if let Some(option) = options
        .keys()
        .find(|option| !VALID_OPTIONS.contains(&option.as_str()))
    {
        return Err(invalid(option).into());
    }
    if options.contains_key("size") {
        return Err(Failure::Unsupported("a quota for a volume (size)"));
    }
    let requirements = REQUIRED_WITH
        .iter()
        .filter(|(option, _)| options.contains_key(*option));
    for option in requirements.flat_map(|(_, needed)| *needed) {
        if options.get(*option).is_none_or(String::is_empty) {
            return Err(InvalidRequest::VolumeOptionMissing {
                name: name.to_owned(),
                option,
            }
            .into());
        }
    }
    Ok(())
}

/// Which containers have which volumes of this kind.
#[derive(Debug, Default)]
pub(super) struct MountUsers(Mutex<BTreeMap<String, BTreeSet<String>>>);

impl MountUsers {
    fn with<T>(&self, change: impl FnOnce(&mut BTreeMap<String, BTreeSet<String>>) -> T) -> T {
        // Only whole names come and go.
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn add(&self, volume: &str, holder: &str) {
        self.with(|all| {
            all.entry(volume.to_owned())
                .or_default()
                .insert(holder.to_owned())
        });
    }

    /// The volumes that a holder has.
    pub(super) fn volumes_of(&self, holder: &str) -> Vec<String> {
        self.with(|all| {
            let own = all.iter().filter(|(_, holders)| holders.contains(holder));
            own.map(|(volume, _)| volume.clone()).collect()
        })
    }

    /// Whether nobody has the volume any more.
    pub(super) fn remove(&self, volume: &str, holder: &str) -> bool {
        self.with(|all| {
            let Some(holders) = all.get_mut(volume) else {
                return true;
            };
            holders.remove(holder);
            let free = holders.is_empty();
            if free {
                all.remove(volume);
            }
            free
        })
    }
}

/// Mounts it, if it is not mounted yet.
pub(super) fn attach(data: &Path, options: &BTreeMap<String, String>) -> io::Result<()> {
    let option = |name: &str| options.get(name).map_or("", String::as_str);
    if option("device").is_empty() || is_mounted(data)? {
        return Ok(());
    }
    let device = option("device");
    let (mut flags, mut rest, mut bind) = (MountFlags::empty(), Vec::new(), None);
    for token in option("o").split(',').filter(|token| !token.is_empty()) {
        match (token, FLAGS.iter().find(|(name, ..)| *name == token)) {
            ("bind" | "rbind", _) => bind = Some(token),
            (_, Some((_, flag, set))) => flags.set(*flag, *set),
            (token, None) if PROPAGATION_OPTIONS.contains(&token) => {}
            (token, None) => rest.push(resolve_addr_option(option("type"), token)?),
        }
    }
    match bind {
        Some(bind_kind) => {
            if bind_kind == "rbind" {
                rustix::mount::mount_bind_recursive(device, data)?;
            } else {
                rustix::mount::mount_bind(device, data)?;
            }
            if !flags.is_empty() {
                let remounted = rustix::mount::mount_remount(data, MountFlags::BIND | flags, c"");
                remounted.inspect_err(|_| drop(detach(data)))?;
            }
        }
        None => {
            let rest = CString::new(rest.join(","))?;
            rustix::mount::mount(device, data, option("type"), flags, Some(rest.as_c_str()))?;
        }
    }
    // What is mounted in it later is nobody else's.
    Ok(rustix::mount::mount_change(data, MountPropagationFlags::PRIVATE)?)
}

/// The kernel wants the address of another machine, and people write its name.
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

/// Takes away all that is mounted there. Whoever has it open keeps it until then.
pub(super) fn detach(data: &Path) -> io::Result<()> {
    let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    loop {
        match rustix::mount::unmount(data, flags) {
            Ok(()) => {}
            // Nothing is mounted there, or nothing is there at all.
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

fn is_mounted(data: &Path) -> io::Result<bool> {
    let mount =
        |path: &Path| statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).map(|found| found.stx_mnt_id);
    Ok(mount(data)? != mount(data.parent().unwrap_or(data))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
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
            (&[("type", "none")], Some("device")),
            (&[("device", "/x")], Some("type")),
            (&[("o", "bind"), ("type", "none"), ("device", "")], Some("device")),
            (&[("odd", "1")], Some("odd")),
            (&[("size", "1g")], Some("size")),
        ] {
            let checked = check("v", &options(pairs)).map_err(|error| error.to_string());
            let matches = match (&checked, expected) {
                (Ok(()), None) => true,
                (Err(error), Some(token)) => error.contains(token),
                (Ok(()), Some(_)) | (Err(_), None) => false,
            };
            assert!(matches, "{pairs:?}: {checked:?}");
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
