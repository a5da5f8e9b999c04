//! What is asked about volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use super::EngineHandle;
use crate::host::random::new_id;
use crate::host::volumes::{self, RemovedVolume, Volume, check_options};
use crate::model::error::Failure;

/// The one driver.
const DRIVER: &str = "local";

/// The volumes of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Volumes<'a>(pub(super) &'a EngineHandle);

impl Volumes<'_> {
    /// All of them, by name.
    #[must_use]
    pub fn list(self) -> Vec<Volume> {
        self.0.actions.shared.volumes.list()
    }

    /// One by its name.
    ///
    /// # Errors
    /// When there is none.
    pub fn find(self, name: &str) -> Result<Volume, Failure> {
        let found = self.0.actions.shared.volumes.get(name);
        found.ok_or_else(|| Failure::NoSuchVolume(name.to_owned()))
    }

    /// Where its files are.
    #[must_use]
    pub fn data(self, name: &str) -> PathBuf {
        self.0.actions.shared.volumes.data(name)
    }

    /// Makes one, unless there is one of that name. Without a name it is anonymous.
    ///
    /// # Errors
    /// When the name or an option is none, or the disk refuses.
    pub async fn create(
        self,
        name: &str,
        labels: BTreeMap<String, String>,
        options: BTreeMap<String, String>,
    ) -> Result<Volume, Failure> {
        check_options(name, &options)?;
        let anonymous = name.is_empty();
        let name = if anonymous {
            new_id()
        } else {
            berth_plan::volume_name(name)?
        };
        let (volume, new) = self
            .blocking(move |volumes| volumes.ensure(&name, (&labels, &options), anonymous))
            .await?;
        if new {
            self.emit("create", &volume.name);
        }
        Ok(volume)
    }

    /// Removes one with its files.
    ///
    /// # Errors
    /// When there is none, or a container has it.
    pub async fn remove(self, name: &str) -> Result<(), Failure> {
        // No container is made meanwhile that would have it.
        let guard = self.0.removal_lock.write().await;
        if let Some(users) = self.used().await?.remove(name) {
            return Err(Failure::VolumeInUse {
                name: name.to_owned(),
                users: users.into_iter().collect(),
            });
        }
        let owned_name = name.to_owned();
        let removed = self.blocking(move |volumes| volumes.remove(&owned_name)).await;
        drop(guard);
        let removed = removed?;
        self.emit("destroy", name);
        self.blocking(move |_| Ok(removed.erase())).await?;
        Ok(())
    }

    /// Removes those that no container has and for which `goes` is true. Returns their names, and the bytes that they had.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn prune(
        self,
        should_prune: impl Fn(&Volume) -> bool + Send,
    ) -> Result<(Vec<String>, u64), Failure> {
        // Their files go when nobody waits for them any more.
        let guard = self.0.removal_lock.write().await;
        let used = self.used().await?;
        let mut candidates = self.list();
        candidates.retain(|volume| !used.contains_key(&volume.name) && should_prune(volume));
        let removed = self
            .blocking(move |volumes| Ok(volumes.remove_all(&candidates)))
            .await?;
        drop(guard);
        let names: Vec<String> = removed.iter().map(|removed| removed.name().to_owned()).collect();
        for name in &names {
            self.emit("destroy", name);
        }
        let reclaimed = self
            .blocking(move |_| Ok(removed.into_iter().map(RemovedVolume::erase).sum()))
            .await?;
        self.0.emit_pruned("volume", reclaimed);
        Ok((names, reclaimed))
    }

    /// The containers that have each.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn used(self) -> Result<BTreeMap<String, BTreeSet<String>>, Failure> {
        let mut used: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for container in self.0.handle.list().await? {
            for (name, _) in container.volumes() {
                let users = used.entry(name.to_owned()).or_default();
                users.insert(container.id.clone());
            }
        }
        Ok(used)
    }

    /// All of them, with the bytes of their files.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn sizes(self) -> Result<Vec<(Volume, u64)>, Failure> {
        self.blocking(|volumes| {
            let sized = |volume: Volume| {
                let size = volumes.size(&volume.name);
                (volume, size)
            };
            Ok(volumes.list().into_iter().map(sized).collect())
        })
        .await
    }

    async fn blocking<T: Send + 'static>(
        self,
        work: impl FnOnce(&volumes::Volumes) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let shared = Arc::clone(&self.0.actions.shared);
        self.0.actions.blocking(move || work(&shared.volumes)).await?
    }

    fn emit(self, action: &str, name: &str) {
        self.0.emit("volume", action, name, &[("driver", DRIVER)]);
    }
}
