//! Atomically populates an empty volume from the image, one container start at a time.
//!
//! Files are staged in `_filling`, which is renamed to `_filled` once complete and synced, and are then moved
//! into the data directory. Recovery finishes a `_filled` and discards a `_filling`. Files written by a
//! container are never overwritten.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{
    CWD, Gid, RenameFlags, Timespec, Timestamps, Uid, XattrFlags, fgetxattr, flistxattr, fsetxattr, renameat_with,
};
use rustix::io::Errno;

use super::{DATA_DIR, DATA_DIR_MODE, create_dir_with_mode};

const PARTIAL_COPY_DIR: &str = "_filling";
const COMPLETED_COPY_DIR: &str = "_filled";

/// Size limit for the xattr name list and for each value; the same as for archives.
const MAX_XATTR_BYTES: usize = 64 * 1024;

/// One mutex per volume.
#[derive(Debug, Default)]
pub(super) struct VolumeLocks(Mutex<BTreeMap<String, Arc<Mutex<()>>>>);

impl VolumeLocks {
    /// Runs `work` under the volume's lock.
    pub(super) fn with_lock<T>(&self, name: &str, work: impl FnOnce() -> T) -> T {
        let lock = {
            // Ignore mutex poisoning: a panic cannot leave a map entry half-updated.
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(all.entry(name.to_owned()).or_default())
        };
        // Ignore mutex poisoning: as after a crash, the next caller recovers from the volume's state on disk.
        let _guard = lock.lock().unwrap_or_else(PoisonError::into_inner);
        work()
    }
}

/// Finishes or discards a copy interrupted by an engine crash. On failure the next start retries.
pub(super) fn recover(volume: &Path) {
    let recovered = berth_images::erase(&volume.join(PARTIAL_COPY_DIR)).and_then(|()| move_staged_files(volume));
    if let Err(error) = recovered {
        tracing::error!(?volume, %error, "cannot recover a partly populated volume");
    }
}

/// Populates a volume if it is empty.
pub(super) fn populate(volume: &Path, copy: impl FnOnce(OwnedFd) -> io::Result<bool>) -> io::Result<()> {
    move_staged_files(volume)?;
    if fs::read_dir(volume.join(DATA_DIR))?.next().is_some() {
        return Ok(());
    }
    let staging = volume.join(PARTIAL_COPY_DIR);
    berth_images::erase(&staging)?;
    create_dir_with_mode(&staging, DATA_DIR_MODE)?;
    let copied = File::open(&staging).and_then(|directory| copy(directory.into()));
    if !matches!(copied, Ok(true)) {
        berth_images::erase(&staging)?;
        return copied.map(drop);
    }
    if fs::read_dir(&staging)?.next().is_some() {
        // Sync before the rename, so that `_filled` is complete even after a host crash.
        rustix::fs::syncfs(File::open(&staging)?)?;
    }
    fs::rename(&staging, volume.join(COMPLETED_COPY_DIR))?;
    File::open(volume)?.sync_all()?;
    move_staged_files(volume)
}

/// Populates a mounted volume directly, since files cannot be renamed into it from a staging directory.
pub(super) fn populate_mounted(data: &Path, copy: impl FnOnce(OwnedFd) -> io::Result<bool>) -> io::Result<()> {
    if fs::read_dir(data)?.next().is_some() {
        return Ok(());
    }
    copy(File::open(data)?.into()).map(drop)
}

/// Moves a volume's initial files, if any, from their temporary directory into its data directory.
fn move_staged_files(volume: &Path) -> io::Result<()> {
    let (filled, data) = (volume.join(COMPLETED_COPY_DIR), volume.join(DATA_DIR));
    let entries = match fs::read_dir(&filled) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let target = data.join(entry.file_name());
        match renameat_with(CWD, entry.path(), CWD, target, RenameFlags::NOREPLACE) {
            // Ignore `EEXIST`: a file that a container has already written to the volume must not be overwritten.
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    copy_metadata(&File::open(&filled)?, &File::open(&data)?)?;
    File::open(&data)?.sync_all()?;
    berth_images::erase(&filled)
}

/// Gives a directory the owner, mode, times and attributes of another one.
fn copy_metadata(from: &File, to: &File) -> io::Result<()> {
    let stat = rustix::fs::fstat(from)?;
    rustix::fs::fchown(to, Some(Uid::from_raw(stat.st_uid)), Some(Gid::from_raw(stat.st_gid)))?;
    rustix::fs::fchmod(to, stat.st_mode.into())?;
    let mut names = vec![0; MAX_XATTR_BYTES];
    let length = flistxattr(from, &mut names[..]).unwrap_or_default();
    let mut value = vec![0; MAX_XATTR_BYTES];
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let Ok(size) = fgetxattr(from, name, &mut value[..]) else {
            continue;
        };
        fsetxattr(to, name, &value[..size], XattrFlags::empty())?;
    }
    let time = |seconds, nanos: u64| Timespec {
        tv_sec: seconds,
        tv_nsec: nanos.try_into().unwrap_or_default(),
    };
    let times = Timestamps {
        last_access: time(stat.st_atime, stat.st_atime_nsec),
        last_modification: time(stat.st_mtime, stat.st_mtime_nsec),
    };
    Ok(rustix::fs::futimens(to, &times)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Barrier;

    use super::super::Volumes;
    use super::*;

    fn create_test_volume() -> (tempfile::TempDir, Volumes) {
        let temp_dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(temp_dir.path()).unwrap();
        volumes
            .get_or_create("v", (&BTreeMap::new(), &BTreeMap::new()), false)
            .unwrap();
        (temp_dir, volumes)
    }

    /// A fake copy that creates `count` files.
    fn create_fake_files(to: OwnedFd, count: u32) -> io::Result<bool> {
        for number in 0..count {
            let flags = rustix::fs::OFlags::CREATE | rustix::fs::OFlags::WRONLY;
            rustix::fs::openat(&to, number.to_string(), flags, 0o600.into())?;
        }
        rustix::fs::fchmod(&to, 0o711.into())?;
        Ok(true)
    }

    fn file_names_in_volume(volumes: &Volumes) -> Vec<String> {
        let entries = fs::read_dir(volumes.data_dir("v")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn concurrent_starts_populate_once() {
        const CONCURRENT_STARTS: usize = 8;
        let (_temp_dir, volumes) = create_test_volume();
        let (barrier, copies) = (Barrier::new(CONCURRENT_STARTS), Mutex::new(0));
        std::thread::scope(|scope| {
            for _ in 0..CONCURRENT_STARTS {
                scope.spawn(|| {
                    barrier.wait();
                    let copy = |to| {
                        *copies.lock().unwrap() += 1;
                        create_fake_files(to, 100)
                    };
                    volumes.populate("v", copy).unwrap();
                    assert_eq!(
                        file_names_in_volume(&volumes).len(),
                        100,
                        "saw a partly populated volume"
                    );
                });
            }
        });
        assert_eq!(*copies.lock().unwrap(), 1);
        let mode = fs::metadata(volumes.data_dir("v")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o711);
    }

    #[test]
    fn partial_copy_is_discarded() {
        let (temp_dir, volumes) = create_test_volume();
        let failed = volumes.populate("v", |to| {
            create_fake_files(to, 1)?;
            Err(Errno::NOSPC.into())
        });
        assert_eq!(failed.unwrap_err().raw_os_error(), Some(Errno::NOSPC.raw_os_error()));
        assert!(file_names_in_volume(&volumes).is_empty());
        // Simulate an engine crash during the copy.
        let half = temp_dir.path().join("v").join(PARTIAL_COPY_DIR);
        fs::create_dir(&half).unwrap();
        fs::write(half.join("half"), "").unwrap();
        drop(volumes);
        let volumes = Volumes::open(temp_dir.path()).unwrap();
        assert!(file_names_in_volume(&volumes).is_empty() && !half.exists());
        volumes.populate("v", |to| create_fake_files(to, 2)).unwrap();
        assert_eq!(file_names_in_volume(&volumes), ["0", "1"]);
    }

    #[test]
    fn staged_files_are_moved_after_restart() {
        let (temp_dir, volumes) = create_test_volume();
        let filled = temp_dir.path().join("v").join(COMPLETED_COPY_DIR);
        fs::create_dir(&filled).unwrap();
        fs::write(filled.join("a"), "image").unwrap();
        fs::write(filled.join("b"), "image").unwrap();
        fs::write(volumes.data_dir("v").join("b"), "own").unwrap();
        drop(volumes);
        let volumes = Volumes::open(temp_dir.path()).unwrap();
        assert_eq!(file_names_in_volume(&volumes), ["a", "b"]);
        assert_eq!(fs::read_to_string(volumes.data_dir("v").join("b")).unwrap(), "own");
        assert!(!filled.exists());
    }
}
