//! Volumes of the driver `local`: a directory each, with its description beside the data.
//!
//! `NAME/_data` holds the files, `NAME/volume.json` the description. A volume is made below a name that begins with a dot
//! and renamed, and goes the same way back: a visible one is complete. What it is to begin with is gathered beside its
//! data and moved there when it is complete.

mod mounted;
mod populate;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::host::sizes::size;
use crate::model::clock;
use crate::model::error::{EngineError, Failure};
pub(crate) use mounted::check as check_options;

const METADATA_FILE: &str = "volume.json";
const DATA_DIR: &str = "_data";

/// Only the daemon looks in here: set-user-id files of containers must not be reachable for users of the host.
const PRIVATE_MODE: u32 = 0o701;

/// The root of a volume, until an image says otherwise.
const DATA_MODE: u32 = 0o755;

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// Nanoseconds since 1970.
    pub created: i64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Nobody has named it.
    pub anonymous: bool,
    /// Where it is mounted from, if it is.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

/// All volumes of an engine. Calls may block on the disk.
#[derive(Debug)]
pub(crate) struct Volumes {
    root: PathBuf,
    by_name: Mutex<BTreeMap<String, Volume>>,
    /// Numbers what has been taken away and not yet erased.
    next_trash_id: AtomicU64,
    /// What another engine has taken away and not erased.
    leftovers: Mutex<Vec<PathBuf>>,
    /// Volumes that are being filled, one at a time each.
    locks: populate::VolumeLocks,
    /// Volumes that come from elsewhere, while somebody has them.
    mount_users: mounted::MountUsers,
    /// Who has new ones; root without.
    owner: Option<(u32, u32)>,
}

impl Volumes {
    /// Opens the directory, made if need be. What an end at the wrong moment left half done is removed.
    pub(crate) fn open(root: &Path) -> Result<Self, EngineError> {
        let failed = |action: &'static str| {
            let path = root.to_owned();
            move |source| EngineError::Path { path, action, source }
        };
        create_dir_with_mode(root, PRIVATE_MODE).map_err(failed("making the directory of volumes"))?;
        let (mut by_name, mut leftovers, mut next_trash_id) = (BTreeMap::new(), Vec::new(), 0);
        for entry in fs::read_dir(root).map_err(failed("reading the directory of volumes"))? {
            let entry = entry.map_err(failed("reading the directory of volumes"))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some(number) = name.strip_prefix("..") {
                // However much that is: nobody waits for it.
                next_trash_id = next_trash_id.max(number.parse().unwrap_or(0) + 1);
                leftovers.push(entry.path());
                continue;
            }
            if name.starts_with('.') {
                berth_images::erase(&entry.path()).map_err(failed("removing an unfinished volume from"))?;
                continue;
            }
            let metadata_path = entry.path().join(METADATA_FILE);
            let bytes = fs::read(&metadata_path);
            let volume = bytes
                .ok()
                .and_then(|bytes| serde_json::from_slice::<Volume>(&bytes).ok());
            match volume.filter(|volume| volume.name == name) {
                Some(volume) => {
                    populate::recover(&entry.path());
                    by_name.insert(name, volume);
                }
                // Its data stay where they are, for whoever can make sense of them.
                None => tracing::error!(
                    ?metadata_path,
                    "a volume without a readable description is left out"
                ),
            }
        }
        Ok(Self {
            root: root.to_owned(),
            by_name: Mutex::new(by_name),
            next_trash_id: AtomicU64::new(next_trash_id),
            leftovers: Mutex::new(leftovers),
            locks: populate::VolumeLocks::default(),
            mount_users: mounted::MountUsers::default(),
            owner: None,
        })
    }

    /// New volumes belong to this user and group.
    pub(crate) fn owned_by(mut self, owner: Option<(u32, u32)>) -> Self {
        self.owner = owner;
        self
    }

    /// Where all volumes are.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Where the files of a volume are.
    pub(crate) fn data(&self, name: &str) -> PathBuf {
        self.root.join(name).join(DATA_DIR)
    }

    fn by_name(&self) -> MutexGuard<'_, BTreeMap<String, Volume>> {
        // The map is changed by whole entries only.
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// By name.
    pub(crate) fn get(&self, name: &str) -> Option<Volume> {
        self.by_name().get(name).cloned()
    }

    /// All of them, by name.
    pub(crate) fn list(&self) -> Vec<Volume> {
        self.by_name().values().cloned().collect()
    }

    /// The volume of this name, made if it is not there; the word is whether it was made. The name must be one that a
    /// volume can have.
    pub(crate) fn ensure(
        &self,
        name: &str,
        (labels, options): (&BTreeMap<String, String>, &BTreeMap<String, String>),
        anonymous: bool,
    ) -> Result<(Volume, bool), Failure> {
        let mut by_name = self.by_name();
        if let Some(volume) = by_name.get(name) {
            return Ok((volume.clone(), false));
        }
        let volume = Volume {
            name: name.to_owned(),
            created: clock::now(),
            labels: labels.clone(),
            anonymous,
            options: options.clone(),
        };
        self.write(&volume).map_err(|source| Failure::Volume {
            name: name.to_owned(),
            doing: "making it",
            source,
        })?;
        by_name.insert(name.to_owned(), volume.clone());
        Ok((volume, true))
    }

    fn write(&self, volume: &Volume) -> io::Result<()> {
        let temp_path = self.hidden(&volume.name);
        berth_images::erase(&temp_path)?;
        create_dir_with_mode(&temp_path, PRIVATE_MODE)?;
        create_dir_with_mode(&temp_path.join(DATA_DIR), DATA_MODE)?;
        if let Some((user, group)) = self.owner {
            std::os::unix::fs::chown(temp_path.join(DATA_DIR), Some(user), Some(group))?;
        }
        let mut file = File::create(temp_path.join(METADATA_FILE))?;
        file.write_all(&serde_json::to_vec(volume)?)?;
        file.sync_all()?;
        File::open(&temp_path)?.sync_all()?;
        fs::rename(&temp_path, self.root.join(&volume.name))?;
        File::open(&self.root)?.sync_all()
    }

    fn hidden(&self, name: &str) -> PathBuf {
        self.root.join(format!(".{name}"))
    }

    /// Takes a volume away: its name is free from here on, and its files wait to be erased. Quick, however many those are.
    pub(crate) fn remove(&self, name: &str) -> Result<RemovedVolume, Failure> {
        let removed = self.move_aside(name)?;
        self.sync();
        Ok(removed)
    }

    /// Takes all of these away that are there; what cannot be taken stays, and the log says why.
    pub(crate) fn remove_all(&self, volumes: &[Volume]) -> Vec<RemovedVolume> {
        let removed = volumes.iter().map(|volume| self.move_aside(&volume.name));
        let removed = removed.filter_map(|removed| {
            let failed = |error: &Failure| tracing::error!(%error, "a volume stays");
            removed.inspect_err(failed).ok()
        });
        let removed = removed.collect();
        self.sync();
        removed
    }

    /// What was taken away stays away.
    pub(crate) fn sync(&self) {
        let synced = File::open(&self.root).and_then(|root| root.sync_all());
        if let Err(error) = synced {
            tracing::warn!(%error, "after a crash of the host a removed volume may be back");
        }
    }

    /// Takes a volume away without a wait for the disk: a crash of the host may bring it back, as nobody's.
    pub(crate) fn move_aside(&self, name: &str) -> Result<RemovedVolume, Failure> {
        let mut by_name = self.by_name();
        if !by_name.contains_key(name) {
            return Err(Failure::NoSuchVolume(name.to_owned()));
        }
        let failed = |source| Failure::Volume {
            name: name.to_owned(),
            doing: "removing it",
            source,
        };
        mounted::detach(&self.data(name)).map_err(failed)?;
        // No volume's name begins with a dot: that of an unfinished one is another.
        let number = self.next_trash_id.fetch_add(1, Ordering::Relaxed);
        let path = self.root.join(format!("..{number}"));
        match fs::rename(self.root.join(name), &path) {
            // Somebody has removed it by hand.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved.map_err(failed)?,
        }
        by_name.remove(name);
        Ok(RemovedVolume {
            name: name.to_owned(),
            path,
        })
    }

    /// Erases what another engine had no time for.
    pub(crate) fn sweep(&self) {
        let leftovers = std::mem::take(&mut *self.leftovers.lock().unwrap_or_else(PoisonError::into_inner));
        for path in leftovers {
            if let Err(error) = erase(&path) {
                tracing::error!(?path, %error, "the files of a removed volume stay until the next start of the engine");
            }
        }
    }

    /// Has an empty volume filled, by `copy` into the directory that it gets. Of several that want it one at a time is
    /// let in, and whoever comes later finds it filled. An end in the middle leaves it empty or lets the next one finish.
    /// `copy` says whether there was anything to take.
    pub(crate) fn populate(
        &self,
        name: &str,
        copy: impl FnOnce(OwnedFd) -> io::Result<bool>,
    ) -> io::Result<()> {
        let has_mount_options = self.get(name).is_some_and(|volume| !volume.options.is_empty());
        self.locks.with_lock(name, || {
            if has_mount_options {
                populate::populate_mounted(&self.data(name), copy)
            } else {
                populate::populate(&self.root.join(name), copy)
            }
        })
    }

    /// Mounts a volume that comes from elsewhere for somebody who has it from now on: a container, or whoever looks.
    pub(crate) fn acquire(&self, name: &str, holder: &str) -> Result<(), Failure> {
        let Some(volume) = self.get(name).filter(|volume| !volume.options.is_empty()) else {
            return Ok(());
        };
        self.locks.with_lock(name, || {
            let mounted = mounted::attach(&self.data(name), &volume.options);
            mounted.map_err(|source| Failure::Volume {
                name: name.to_owned(),
                doing: "mounting it",
                source,
            })?;
            self.mount_users.add(name, holder);
            Ok(())
        })
    }

    /// Somebody has had it since an earlier engine mounted it.
    pub(crate) fn adopt_holder(&self, name: &str, holder: &str) {
        if self.get(name).is_some_and(|volume| !volume.options.is_empty()) {
            self.mount_users.add(name, holder);
        }
    }

    /// Whoever it was has no volumes any more: what nobody else has is unmounted.
    pub(crate) fn release(&self, holder: &str) {
        for name in self.mount_users.volumes_of(holder) {
            self.locks.with_lock(&name, || {
                if self.mount_users.remove(&name, holder)
                    && let Err(error) = mounted::detach(&self.data(&name))
                {
                    tracing::error!(volume = name, %error, "an unused volume stays mounted");
                }
            });
        }
    }

    /// Bytes of the files of a volume; what cannot be read counts nothing.
    pub(crate) fn size(&self, name: &str) -> u64 {
        size(&self.data(name))
    }
}

/// A volume that is no volume any more.
#[derive(Debug)]
pub(crate) struct RemovedVolume {
    name: String,
    path: PathBuf,
}

impl RemovedVolume {
    /// What it was called.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Removes its files. Gives the number of bytes that they had; what the disk refuses is removed by the next engine.
    pub(crate) fn erase(self) -> u64 {
        let bytes = size(&self.path.join(DATA_DIR));
        match erase(&self.path) {
            Ok(()) => bytes,
            Err(error) => {
                tracing::error!(volume = self.name, %error, "the files of a removed volume stay until the next start of the engine");
                0
            }
        }
    }
}

/// Erases a volume, and nothing that is mounted in it.
fn erase(path: &Path) -> io::Result<()> {
    mounted::detach(&path.join(DATA_DIR))?;
    berth_images::erase(path)
}

/// Whatever the mask is.
fn create_dir_with_mode(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_outlive_the_engine() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let volumes = Volumes::open(temp_dir.path()).expect("opened");
        let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
        let none = BTreeMap::new();
        let (created, new) = volumes.ensure("data", (&labels, &none), false).expect("made");
        assert!(new && !volumes.ensure("data", (&none, &none), true).expect("there").1);
        fs::write(volumes.data("data").join("file"), "12345").expect("written");
        assert_eq!(volumes.size("data"), 5);
        fs::create_dir(temp_dir.path().join(".half")).expect("a directory");
        drop(volumes);
        let volumes = Volumes::open(temp_dir.path()).expect("opened again");
        assert_eq!(volumes.list(), [created]);
        assert!(!temp_dir.path().join(".half").exists());
        // An engine that had no time to erase what it took away.
        drop(volumes.remove("data").expect("taken"));
        volumes
            .ensure("data", (&labels, &none), false)
            .expect("made again");
        fs::write(volumes.data("data").join("file"), "12345").expect("written");
        drop(volumes);
        let volumes = Volumes::open(temp_dir.path()).expect("opened again");
        let removed = volumes.remove("data").expect("taken beside the other");
        volumes.sweep();
        assert!(
            volumes
                .ensure("data", (&labels, &none), false)
                .expect("made again")
                .1
        );
        assert_eq!(removed.erase(), 5);
        let all = volumes.remove_all(&volumes.list());
        assert!(volumes.list().is_empty());
        assert_eq!(all.into_iter().map(RemovedVolume::erase).collect::<Vec<_>>(), [0]);
        assert!(matches!(volumes.remove("data"), Err(Failure::NoSuchVolume(_))));
        assert_eq!(fs::read_dir(temp_dir.path()).expect("a list").count(), 0);
    }
}
