//! What is asked about images.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use berth_images::{
    History, Image, ImageError, ImageStore, ImageUser, KeptByBuilds, Limits, PackMode, Removal, Removed,
};
use berth_wire::docker::DiskCache;
use berth_wire::oci::Platform;
use tokio::sync::RwLockWriteGuard;

use super::EngineHandle;
use crate::model::clock;
use crate::model::container::Container;
use crate::model::error::Failure;
use crate::model::image_names::ImageNames;
use crate::model::names::SHORT_ID;

/// Only what nobody calls by a name is pruned, or what nobody needs: conflicts do not count.
const BY_FORCE: Removal = Removal {
    force: true,
    keep_parents: true,
};

/// What becomes of an archive that is imported.
#[derive(Debug, Clone, Default)]
pub struct Import {
    /// What the image is called.
    pub name: Option<String>,
    /// Instructions of a Dockerfile that change its configuration.
    pub changes: Vec<String>,
    /// What is said about it.
    pub message: String,
    /// What it is for; this machine, unless that is said.
    pub platform: Platform,
}

/// The images of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Images<'a>(pub(crate) &'a EngineHandle);

impl Images<'_> {
    /// All of them.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn list(self) -> Result<Vec<Image>, Failure> {
        self.0.actions.with_images(ImageStore::list).await
    }

    /// One by its name, its id or the beginning of its id.
    ///
    /// # Errors
    /// When it means none, or several.
    pub async fn find(self, reference: &str) -> Result<Image, Failure> {
        self.0.actions.image(reference).await
    }

    /// By id, the image that each was made of, as long as that is there.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn parents(self) -> Result<BTreeMap<String, String>, Failure> {
        self.0.actions.with_images(|images| Ok(images.parents())).await
    }

    /// How one came about, the first step first, and the bytes that each step added.
    ///
    /// # Errors
    /// When there is no such image.
    pub async fn history(self, reference: &str) -> Result<Vec<(History, u64)>, Failure> {
        let reference = reference.to_owned();
        self.0
            .actions
            .with_images(move |images| images.history(&reference))
            .await
    }

    /// When one was given a name last, in nanoseconds since 1970; 0 for one without a name.
    ///
    /// # Errors
    /// When there is no such image.
    pub async fn named_at(self, reference: &str) -> Result<i64, Failure> {
        let reference = reference.to_owned();
        let named = self
            .0
            .actions
            .with_images(move |images| images.named_at(&reference));
        let since = named.await?.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(since.map_or(0, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)))
    }

    /// Which image every name means.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn names(self) -> Result<ImageNames, Failure> {
        self.0.actions.image_names().await
    }

    /// How many there are.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn count(self) -> Result<usize, Failure> {
        self.0.actions.image_count().await
    }

    /// Bytes of each by its id.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn sizes(self) -> Result<BTreeMap<String, u64>, Failure> {
        self.0.actions.image_sizes().await
    }

    /// Bytes of the layers of all, each counted once.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn layers_size(self) -> Result<u64, Failure> {
        self.0.actions.layers_size().await
    }

    /// Makes one of an archive of a root file system.
    ///
    /// # Errors
    /// When the archive is none, an instruction is not understood, or the disk refuses.
    pub async fn import(self, archive: impl Read + Send + 'static, wanted: Import) -> Result<Image, Failure> {
        let name = wanted.name.clone();
        let imported = self.0.actions.with_images_aside(move |images| {
            let Import {
                name,
                changes,
                message,
                platform,
            } = wanted;
            images.import_for(&platform, archive, (name.as_deref(), &changes, &message))
        });
        let image = imported.await?;
        if let Some(name) = &name {
            self.tell("tag", &image.id, name);
        }
        self.tell("import", &image.id, &image.id);
        Ok(image)
    }

    /// The same with an archive of a web server.
    ///
    /// # Errors
    /// When the server does not have it, and as above.
    pub async fn import_url(self, url: &str, wanted: Import) -> Result<Image, Failure> {
        let file = self.0.registries().file(url, Limits::default().bytes).await?;
        self.import(file.into_reader(), wanted).await
    }

    /// Gives one a further name.
    ///
    /// # Errors
    /// When there is no such image, or the name is none.
    pub async fn tag(self, source: &str, name: &str) -> Result<(), Failure> {
        let (from, to) = (source.to_owned(), name.to_owned());
        let tagged = self.0.actions.with_images(move |images| images.tag(&from, &to));
        tagged.await?;
        let image = self.find(source).await?;
        self.tell("tag", &image.id, name);
        Ok(())
    }

    /// Takes a name from one, or removes it.
    ///
    /// # Errors
    /// When a container needs it, or it has several names.
    pub async fn remove(self, reference: &str, how: Removal) -> Result<Vec<Removed>, Failure> {
        let gate = self.0.gate.write().await;
        let used = users(&self.0.handle.list().await?);
        let id = self.find(reference).await?.id;
        let name = reference.to_owned();
        let removed = self
            .0
            .actions
            .with_images(move |images| images.remove(&name, how, |id| used.get(id).cloned()))
            .await;
        drop(gate);
        let removed = removed?;
        self.sweep().await?;
        for removed in &removed {
            self.tell_removed(&id, removed);
        }
        Ok(removed)
    }

    /// Removes those that no container needs and for which `goes` is true. Returns what is gone, and the bytes that it had.
    ///
    /// # Errors
    /// When the disk refuses.
    pub async fn prune(self, goes: impl Fn(&Image) -> bool + Send) -> Result<(Vec<Removed>, u64), Failure> {
        let gate = self.0.gate.write().await;
        let mut going = self.list().await?;
        going.retain(goes);
        let (removed, reclaimed) = self.remove_unused(gate, going).await?;
        self.0.tell_pruned("image", reclaimed);
        Ok((removed, reclaimed))
    }

    /// Removes what earlier versions of the engine had built in.
    pub(crate) async fn remove_outdated_builtins(self) -> Result<(), Failure> {
        let gate = self.0.gate.write().await;
        let outdated = self.0.actions.with_images(ImageStore::outdated_builtins).await?;
        if !outdated.is_empty() {
            self.remove_unused(gate, outdated).await?;
        }
        Ok(())
    }

    /// Removes those of them that no container needs. They were chosen behind the gate: before it, one may have got a name since.
    /// Returns what is gone, and the bytes that it had.
    async fn remove_unused(
        self,
        gate: RwLockWriteGuard<'_, ()>,
        mut going: Vec<Image>,
    ) -> Result<(Vec<Removed>, u64), Failure> {
        let used = users(&self.0.handle.list().await?);
        going.retain(|image| !used.contains_key(&image.id));
        let (removed, reclaimed) = self
            .0
            .actions
            .with_images(move |images| {
                let before = images.layers_size();
                let removed = remove_all(images, going, &used)?;
                Ok::<_, ImageError>((removed, before.saturating_sub(images.layers_size())))
            })
            .await?;
        drop(gate);
        self.sweep().await?;
        for (id, removed) in &removed {
            self.tell_removed(id, removed);
        }
        Ok((
            removed.into_iter().map(|(_, removed)| removed).collect(),
            reclaimed,
        ))
    }

    /// What builds keep, as `system df` shows it: the rows for its `BuildCache`.
    ///
    /// # Errors
    /// When the disk refuses.
    pub async fn build_cache(self) -> Result<Vec<DiskCache>, Failure> {
        let kept = self.0.actions.with_images(ImageStore::kept_by_builds).await?;
        Ok(kept.into_iter().map(cache_row).collect())
    }

    /// Writes all files of one as an archive, as a container would see them.
    ///
    /// # Errors
    /// When there is no such image, or the disk or the writer refuses.
    pub async fn write_files(
        self,
        reference: &str,
        mut writer: impl Write + Send + 'static,
    ) -> Result<(), Failure> {
        let id = self.find(reference).await?.id;
        let opened = self
            .0
            .actions
            .with_images(move |images| Ok((images.draft(Some(&id))?, images.workplace()?)));
        let (draft, place) = opened.await?;
        let actions = self.0.actions.clone();
        let writing = self.0.actions.blocking(move || {
            let root = actions.draft_root(&draft, place.path())?;
            if let Some(directory) = root.directory(Path::new("/"))? {
                let manner = PackMode::OneFileSystem;
                berth_images::pack_directory(directory, b"", manner, &[], None, &mut writer)?;
            }
            berth_images::end_archive(&mut writer)?;
            Ok(writer.flush()?)
        });
        writing.await?
    }

    /// Forgets what builds keep. Returns what is gone, and the bytes that it had.
    ///
    /// # Errors
    /// When the disk refuses.
    pub async fn prune_steps(self) -> Result<(Vec<String>, u64), Failure> {
        let dropped = self.0.actions.with_images(ImageStore::drop_steps).await?;
        self.0.tell_pruned("builder", dropped.1);
        Ok(dropped)
    }

    /// Erases the files of what was removed, while nobody waits for the gate.
    async fn sweep(self) -> Result<(), Failure> {
        let swept = self.0.actions.with_images(|images| {
            images.sweep();
            Ok(())
        });
        swept.await
    }

    fn tell_removed(self, id: &str, removed: &Removed) {
        match removed {
            Removed::Untagged(_) => self.tell("untag", id, id),
            Removed::Deleted(id) => self.tell("delete", id, id),
        }
    }

    pub(crate) fn tell(self, action: &str, id: &str, name: &str) {
        // As docker shows names: newer clients send them with their registry.
        let short = name.strip_prefix("docker.io/").unwrap_or(name);
        let short = short
            .strip_prefix("library/")
            .filter(|_| short != name)
            .unwrap_or(short);
        self.0.tell("image", action, id, &[("name", short)]);
    }
}

fn cache_row(kept: KeptByBuilds) -> DiskCache {
    let used = clock::render(clock::nanos(kept.used));
    DiskCache {
        id: kept.id,
        kind: if kept.is_directory {
            "exec.cachemount"
        } else {
            "regular"
        }
        .to_owned(),
        description: kept.description,
        in_use: kept.in_use,
        shared: false,
        size: i64::try_from(kept.size).unwrap_or(i64::MAX),
        // Nobody notes the first use.
        created_at: used.clone(),
        last_used_at: used,
        usage_count: 1,
    }
}

/// Removes images, and what they were made of after them; what others are made of stays.
fn remove_all(
    images: &ImageStore,
    mut going: Vec<Image>,
    used: &BTreeMap<String, ImageUser>,
) -> Result<Vec<(String, Removed)>, ImageError> {
    let mut removed = Vec::new();
    loop {
        let (before, mut left) = (removed.len(), Vec::new());
        for image in going {
            match images.remove(&image.id, BY_FORCE, |id| used.get(id).cloned()) {
                Ok(gone) => removed.extend(gone.into_iter().map(|gone| (image.id.clone(), gone))),
                Err(ImageError::HasChildren { .. }) => left.push(image),
                // It went with another one.
                Err(ImageError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if left.is_empty() || removed.len() == before {
            return Ok(removed);
        }
        going = left;
    }
}

/// A container for each image that is needed, one that runs if there is any.
fn users(containers: &[Arc<Container>]) -> BTreeMap<String, ImageUser> {
    let mut users = BTreeMap::new();
    for container in containers {
        let running = container.run.status.counts_as_running();
        let user = ImageUser {
            container: container.id.chars().take(SHORT_ID).collect(),
            running,
        };
        if running {
            users.insert(container.image_id.clone(), user);
        } else {
            users.entry(container.image_id.clone()).or_insert(user);
        }
    }
    users
}
