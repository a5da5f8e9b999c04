//! Volumes of the driver `local`: a directory each, with its description beside the data.
//!
//! `NAME/_data` holds the files, `NAME/volume.json` the description. A volume is made below a name that begins with a dot
//! and renamed, and goes the same way back: a visible one is complete. What it is to begin with is gathered beside its
//! data and moved there when it is complete.

mod fill;
mod mounted;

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

const DESCRIPTION: &str = "volume.json";
const DATA: &str = "_data";

/// Only the daemon looks in here: set-user-id files of containers must not be reachable for users of the host.
const PRIVATE: u32 = 0o701;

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
    known: Mutex<BTreeMap<String, Volume>>,
    /// Numbers what has been taken away and not yet erased.
    taken: AtomicU64,
    /// What another engine has taken away and not erased.
    left: Mutex<Vec<PathBuf>>,
    /// Volumes that are being filled, one at a time each.
    filling: fill::FillLocks,
    /// Volumes that come from elsewhere, while somebody has them.
    held: mounted::MountUsers,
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
        make(root, PRIVATE).map_err(failed("making the directory of volumes"))?;
        let (mut known, mut left, mut taken) = (BTreeMap::new(), Vec::new(), 0);
        for entry in fs::read_dir(root).map_err(failed("reading the directory of volumes"))? {
            let entry = entry.map_err(failed("reading the directory of volumes"))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some(number) = name.strip_prefix("..") {
                // However much that is: nobody waits for it.
                taken = taken.max(number.parse().unwrap_or(0) + 1);
                left.push(entry.path());
                continue;
            }
            if name.starts_with('.') {
                berth_images::erase(&entry.path()).map_err(failed("removing an unfinished volume from"))?;
                continue;
            }
            let description = entry.path().join(DESCRIPTION);
            let bytes = fs::read(&description);
            let volume = bytes
                .ok()
                .and_then(|bytes| serde_json::from_slice::<Volume>(&bytes).ok());
            match volume.filter(|volume| volume.name == name) {
                Some(volume) => {
                    fill::recover(&entry.path());
                    known.insert(name, volume);
                }
                // Its data stay where they are, for whoever can make sense of them.
                None => tracing::error!(
                    ?description,
                    "a volume without a readable description is left out"
                ),
            }
        }
        Ok(Self {
            root: root.to_owned(),
            known: Mutex::new(known),
            taken: AtomicU64::new(taken),
            left: Mutex::new(left),
            filling: fill::FillLocks::default(),
            held: mounted::MountUsers::default(),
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
        self.root.join(name).join(DATA)
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<String, Volume>> {
        // The map is changed by whole entries only.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// By name.
    pub(crate) fn get(&self, name: &str) -> Option<Volume> {
        self.known().get(name).cloned()
    }

    /// All of them, by name.
    pub(crate) fn list(&self) -> Vec<Volume> {
        self.known().values().cloned().collect()
    }

    /// The volume of this name, made if it is not there; the word is whether it was made. The name must be one that a
    /// volume can have.
    pub(crate) fn ensure(
        &self,
        name: &str,
        (labels, options): (&BTreeMap<String, String>, &BTreeMap<String, String>),
        anonymous: bool,
    ) -> Result<(Volume, bool), Failure> {
        let mut known = self.known();
        if let Some(volume) = known.get(name) {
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
        known.insert(name.to_owned(), volume.clone());
        Ok((volume, true))
    }

    fn write(&self, volume: &Volume) -> io::Result<()> {
        let unfinished = self.hidden(&volume.name);
        berth_images::erase(&unfinished)?;
        make(&unfinished, PRIVATE)?;
        make(&unfinished.join(DATA), DATA_MODE)?;
        if let Some((user, group)) = self.owner {
            std::os::unix::fs::chown(unfinished.join(DATA), Some(user), Some(group))?;
        }
        let mut file = File::create(unfinished.join(DESCRIPTION))?;
        file.write_all(&serde_json::to_vec(volume)?)?;
        file.sync_all()?;
        File::open(&unfinished)?.sync_all()?;
        fs::rename(&unfinished, self.root.join(&volume.name))?;
        File::open(&self.root)?.sync_all()
    }

    fn hidden(&self, name: &str) -> PathBuf {
        self.root.join(format!(".{name}"))
    }

    /// Takes a volume away: its name is free from here on, and its files wait to be erased. Quick, however many those are.
    pub(crate) fn take(&self, name: &str) -> Result<Taken, Failure> {
        let taken = self.move_aside(name)?;
        self.sync();
        Ok(taken)
    }

    /// Takes all of these away that are there; what cannot be taken stays, and the log says why.
    pub(crate) fn take_all(&self, volumes: &[Volume]) -> Vec<Taken> {
        let taken = volumes.iter().map(|volume| self.move_aside(&volume.name));
        let taken = taken.filter_map(|taken| {
            let failed = |error: &Failure| tracing::error!(%error, "a volume stays");
            taken.inspect_err(failed).ok()
        });
        let taken = taken.collect();
        self.sync();
        taken
    }

    /// What was taken away stays away.
    pub(crate) fn sync(&self) {
        let synced = File::open(&self.root).and_then(|root| root.sync_all());
        if let Err(error) = synced {
            tracing::warn!(%error, "after a crash of the host a removed volume may be back");
        }
    }

    /// Takes a volume away without a wait for the disk: a crash of the host may bring it back, as nobody's.
    pub(crate) fn move_aside(&self, name: &str) -> Result<Taken, Failure> {
        let mut known = self.known();
        if !known.contains_key(name) {
            return Err(Failure::NoSuchVolume(name.to_owned()));
        }
        let failed = |source| Failure::Volume {
            name: name.to_owned(),
            doing: "removing it",
            source,
        };
        mounted::detach(&self.data(name)).map_err(failed)?;
        // No volume's name begins with a dot: that of an unfinished one is another.
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        let place = self.root.join(format!("..{number}"));
        match fs::rename(self.root.join(name), &place) {
            // Somebody has removed it by hand.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved.map_err(failed)?,
        }
        known.remove(name);
        Ok(Taken {
            name: name.to_owned(),
            place,
        })
    }

    /// Erases what another engine had no time for.
    pub(crate) fn sweep(&self) {
        let left = std::mem::take(&mut *self.left.lock().unwrap_or_else(PoisonError::into_inner));
        for place in left {
            if let Err(error) = erase(&place) {
                tracing::error!(?place, %error, "the files of a removed volume stay until the next start of the engine");
            }
        }
    }

    /// Has an empty volume filled, by `copy` into the directory that it gets. Of several that want it one at a time is
    /// let in, and whoever comes later finds it filled. An end in the middle leaves it empty or lets the next one finish.
    /// `copy` says whether there was anything to take.
    pub(crate) fn fill(&self, name: &str, copy: impl FnOnce(OwnedFd) -> io::Result<bool>) -> io::Result<()> {
        let from_elsewhere = self.get(name).is_some_and(|volume| !volume.options.is_empty());
        self.filling.alone(name, || {
            if from_elsewhere {
                fill::fill_mounted(&self.data(name), copy)
            } else {
                fill::fill(&self.root.join(name), copy)
            }
        })
    }

    /// Mounts a volume that comes from elsewhere for somebody who has it from now on: a container, or whoever looks.
    pub(crate) fn hold(&self, name: &str, holder: &str) -> Result<(), Failure> {
        let Some(volume) = self.get(name).filter(|volume| !volume.options.is_empty()) else {
            return Ok(());
        };
        self.filling.alone(name, || {
            let mounted = mounted::attach(&self.data(name), &volume.options);
            mounted.map_err(|source| Failure::Volume {
                name: name.to_owned(),
                doing: "mounting it",
                source,
            })?;
            self.held.add(name, holder);
            Ok(())
        })
    }

    /// Somebody has had it since an earlier engine mounted it.
    pub(crate) fn remember(&self, name: &str, holder: &str) {
        if self.get(name).is_some_and(|volume| !volume.options.is_empty()) {
            self.held.add(name, holder);
        }
    }

    /// Whoever it was has no volumes any more: what nobody else has is unmounted.
    pub(crate) fn let_go(&self, holder: &str) {
        for name in self.held.of(holder) {
            self.filling.alone(&name, || {
                if self.held.remove(&name, holder)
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
pub(crate) struct Taken {
    name: String,
    place: PathBuf,
}

impl Taken {
    /// What it was called.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Removes its files. Gives the number of bytes that they had; what the disk refuses is removed by the next engine.
    pub(crate) fn erase(self) -> u64 {
        let bytes = size(&self.place.join(DATA));
        match erase(&self.place) {
            Ok(()) => bytes,
            Err(error) => {
                tracing::error!(volume = self.name, %error, "the files of a removed volume stay until the next start of the engine");
                0
            }
        }
    }
}

/// Erases a volume, and nothing that is mounted in it.
fn erase(place: &Path) -> io::Result<()> {
    mounted::detach(&place.join(DATA))?;
    berth_images::erase(place)
}

/// Whatever the mask is.
fn make(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_outlive_the_engine() {
        let place = tempfile::tempdir().expect("a directory");
        let volumes = Volumes::open(place.path()).expect("opened");
        let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
        let none = BTreeMap::new();
        let (made, new) = volumes.ensure("data", (&labels, &none), false).expect("made");
        assert!(new && !volumes.ensure("data", (&none, &none), true).expect("there").1);
        fs::write(volumes.data("data").join("file"), "12345").expect("written");
        assert_eq!(volumes.size("data"), 5);
        fs::create_dir(place.path().join(".half")).expect("a directory");
        drop(volumes);
        let volumes = Volumes::open(place.path()).expect("opened again");
        assert_eq!(volumes.list(), [made]);
        assert!(!place.path().join(".half").exists());
        // An engine that had no time to erase what it took away.
        drop(volumes.take("data").expect("taken"));
        volumes
            .ensure("data", (&labels, &none), false)
            .expect("made again");
        fs::write(volumes.data("data").join("file"), "12345").expect("written");
        drop(volumes);
        let volumes = Volumes::open(place.path()).expect("opened again");
        let taken = volumes.take("data").expect("taken beside the other");
        volumes.sweep();
        assert!(
            volumes
                .ensure("data", (&labels, &none), false)
                .expect("made again")
                .1
        );
        assert_eq!(taken.erase(), 5);
        let all = volumes.take_all(&volumes.list());
        assert!(volumes.list().is_empty());
        assert_eq!(all.into_iter().map(Taken::erase).collect::<Vec<_>>(), [0]);
        assert!(matches!(volumes.take("data"), Err(Failure::NoSuchVolume(_))));
        assert_eq!(fs::read_dir(place.path()).expect("a list").count(), 0);
    }
}
