//! Image operations.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use berth_images::{
    ArchiveLimits, BuildCacheEntry, ContainerUsingImage, Image, ImageError, ImageHistoryEntry, ImageStore, PackMode,
    PruneLimits, RemoveImageOptions, RemovedImageItem,
};
use berth_wire::docker::DiskCache;
use berth_wire::oci::Platform;
use tokio::sync::RwLockWriteGuard;

use super::EngineHandle;
use super::ownership::{check_removal, unowned};
use crate::model::clock;
use crate::model::error::Failure;
use crate::model::image_names::ImageNames;
use crate::model::names::SHORT_ID_LEN;
use crate::model::ownership::{Owner, Owners};

/// Removal options for prune. Forcing is safe, because prune selects only untagged or unused images.
const FORCE_REMOVAL: RemoveImageOptions = RemoveImageOptions {
    force: true,
    keep_parents: true,
};

/// Options of an import.
#[derive(Debug, Clone, Default)]
pub struct ImageImportOptions {
    /// The name to give the imported image.
    pub name: Option<String>,
    /// Dockerfile instructions to apply to the imported image's configuration.
    pub changes: Vec<String>,
    /// The commit message.
    pub message: String,
    /// The image's platform; this host's by default.
    pub platform: Platform,
}

/// The images of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Images<'a>(pub(crate) &'a EngineHandle);

impl Images<'_> {
    /// Lists all images.
    ///
    /// # Errors
    /// If the engine is shutting down.
    pub async fn list(self) -> Result<Vec<Image>, Failure> {
        self.0.actions.with_image_store(ImageStore::list).await
    }

    /// Like [`Self::list`], but does not first create the built-in image.
    ///
    /// # Errors
    /// If the engine is shutting down.
    pub async fn list_existing(self) -> Result<Vec<Image>, Failure> {
        self.0.actions.with_image_store(ImageStore::list_existing).await
    }

    /// Finds an image by name, ID or ID prefix.
    ///
    /// # Errors
    /// If the reference is unknown or ambiguous.
    pub async fn find(self, reference: &str) -> Result<Image, Failure> {
        self.0.actions.resolve_image(reference).await
    }

    /// Maps image IDs to their parents, where those still exist.
    ///
    /// # Errors
    /// If the engine is shutting down.
    pub async fn parents(self) -> Result<BTreeMap<String, String>, Failure> {
        self.0.actions.with_image_store(|images| Ok(images.parents())).await
    }

    /// An image's history, oldest step first, with the bytes each step added.
    ///
    /// # Errors
    /// When there is no such image.
    pub async fn history(self, reference: &str) -> Result<Vec<(ImageHistoryEntry, u64)>, Failure> {
        let reference = reference.to_owned();
        self.0
            .actions
            .with_image_store(move |images| images.history(&reference))
            .await
    }

    /// When an image was last tagged, in Unix nanoseconds; 0 if untagged.
    ///
    /// # Errors
    /// When there is no such image.
    pub async fn last_tag_time(self, reference: &str) -> Result<i64, Failure> {
        let reference = reference.to_owned();
        let named = self
            .0
            .actions
            .with_image_store(move |images| images.last_tag_time(&reference));
        let since = named.await?.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(since.map_or(0, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)))
    }

    /// Maps image names to image IDs.
    ///
    /// # Errors
    /// If the engine is shutting down.
    pub async fn ids_by_name(self) -> Result<ImageNames, Failure> {
        self.0.actions.image_names().await
    }

    /// The number of images.
    ///
    /// # Errors
    /// If the engine is shutting down.
    pub async fn count(self) -> Result<usize, Failure> {
        self.0.actions.image_count().await
    }

    /// Image sizes in bytes, by image ID.
    ///
    /// # Errors
    /// If the engine is shutting down.
    pub async fn sizes(self) -> Result<BTreeMap<String, u64>, Failure> {
        self.0.actions.image_sizes().await
    }

    /// Total size of all layers in bytes, counting shared ones once.
    ///
    /// # Errors
    /// If the engine is shutting down.
    pub async fn layers_size(self) -> Result<u64, Failure> {
        self.0.actions.layers_size().await
    }

    /// Creates an image from a rootfs archive.
    ///
    /// # Errors
    /// If the archive or an instruction is invalid, or on I/O errors.
    pub async fn import(
        self,
        archive: impl Read + Send + 'static,
        options: ImageImportOptions,
    ) -> Result<Image, Failure> {
        let name = options.name.clone();
        let imported = self.0.actions.with_images_low_priority(move |images| {
            let ImageImportOptions {
                name,
                changes,
                message,
                platform,
            } = options;
            images.import_for_platform(&platform, archive, (name.as_deref(), &changes, &message))
        });
        let image = imported.await?;
        if let Some(name) = &name {
            self.emit("tag", &image.id, name);
        }
        self.emit("import", &image.id, &image.id);
        Ok(image)
    }

    /// Like `import`, downloading the archive from a URL.
    ///
    /// # Errors
    /// As `import`, or if the download fails.
    pub async fn import_url(self, url: &str, options: ImageImportOptions) -> Result<Image, Failure> {
        let file = self
            .0
            .registries()
            .download(url, ArchiveLimits::default().bytes)
            .await?;
        self.import(file.into_reader(), options).await
    }

    /// Tags an image. With `since`, the tag counts as set at that time.
    ///
    /// # Errors
    /// If there is no such image or the name is invalid.
    pub async fn tag_image(self, source: &str, name: &str, since: Option<SystemTime>) -> Result<(), Failure> {
        let from = source.to_owned();
        let to = name.to_owned();
        let tag = move |images: &ImageStore| images.tag_since(&from, &to, since);
        self.0.actions.with_image_store(tag).await?;
        let image = self.find(source).await?;
        self.emit("tag", &image.id, name);
        Ok(())
    }

    /// Untags or removes an image. Unless that is forced, one that a service owns loses only its names.
    ///
    /// # Errors
    /// If a container uses the image, its owner is unknown, or it has several tags.
    pub async fn remove(self, reference: &str, options: RemoveImageOptions) -> Result<Vec<RemovedImageItem>, Failure> {
        let owners = self.0.owners(!options.force).await;
        let guard = self.0.removal_lock.write().await;
        let id = self.find(reference).await?.id;
        let owner = owners(&id).filter(|_| !options.force);
        if matches!(owner, Some(Owner::Service(_))) {
            return self.untag(reference, &id, options).await;
        }

        let mut used = self.users(&owners).await?;
        let owner_error = check_removal("image", reference, owner).err();
        // An owner counts like a stopped container: further names may go, and a child does not take the image along.
        let parents = self.parents().await?.into_values();
        let owned_parents = parents.filter(|parent| *parent != id && owners(parent).is_some());
        for parent in owned_parents {
            used.entry(parent).or_default();
        }
        if owner_error.is_some() {
            used.entry(id.clone()).or_default();
        }

        let name = reference.to_owned();
        let removed = self
            .0
            .actions
            .with_image_store(move |images| images.remove(&name, options, |id| used.get(id).cloned()))
            .await;
        drop(guard);

        // The store takes an owner for a container, so its error would not say who keeps the image.
        let removed = match (removed, owner_error) {
            (Err(Failure::Image(ImageError::InUse { .. } | ImageError::NameInUse { .. })), Some(error)) => {
                return Err(error);
            }
            (removed, _) => removed?,
        };

        self.empty_trash().await?;
        for removed in &removed {
            self.emit_removed(&id, removed);
        }
        Ok(removed)
    }

    /// Removes names of the image `id`, which its service finds without them.
    async fn untag(
        self,
        reference: &str,
        id: &str,
        options: RemoveImageOptions,
    ) -> Result<Vec<RemovedImageItem>, Failure> {
        // So that ended tasks do not count.
        let nobody: Owners = Box::new(|_: &str| None);
        let used = self.users(&nobody).await?;
        let name = reference.to_owned();
        let untag = move |images: &ImageStore| images.untag(&name, options, |id| used.get(id).cloned());
        let removed = self.0.actions.with_image_store(untag).await?;
        for removed in &removed {
            self.emit_removed(id, removed);
        }
        Ok(removed)
    }

    /// Removes unused images that match `should_prune`. Returns the removals and the bytes reclaimed.
    ///
    /// # Errors
    /// On I/O errors, or if the engine cannot find out what services own.
    pub async fn prune(
        self,
        should_prune: impl Fn(&Image) -> bool + Send,
    ) -> Result<(Vec<RemovedImageItem>, u64), Failure> {
        let owners = self.0.owners(true).await;
        let guard = self.0.removal_lock.write().await;
        let mut candidates = self.list().await?;
        candidates.retain(should_prune);
        let (removed, reclaimed) = self.remove_unused(guard, candidates, &owners).await?;
        self.0.emit_pruned("image", reclaimed);
        Ok((removed, reclaimed))
    }

    /// Removes an image that the cluster has put here, unless it has a user or owner, or a tag other than the one that
    /// the cluster gave it at `tagged`.
    ///
    /// # Errors
    /// If there is no such image, or on I/O errors.
    pub async fn remove_superseded_image(self, id: &str, tagged: Option<SystemTime>) -> Result<(), Failure> {
        let guard = self.0.removal_lock.write().await;
        let owners = self.0.owners(false).await;
        if owners(id).is_some() || self.users(&owners).await?.contains_key(id) {
            return Ok(());
        }
        let image = id.to_owned();
        let remove = move |images: &ImageStore| images.remove_unless_retagged(&image, tagged);
        let removed = self.0.actions.with_image_store(remove).await?;
        drop(guard);
        for removed in &removed {
            self.emit_removed(id, removed);
        }
        self.empty_trash().await
    }

    /// Removes the built-in images that have another binary.
    pub(crate) async fn remove_outdated_builtins(self) -> Result<(), Failure> {
        let owners = self.0.owners(false).await;
        let guard = self.0.removal_lock.write().await;
        let mut outdated = self.0.actions.with_image_store(ImageStore::outdated_builtins).await?;
        outdated.retain(|image| owners(&image.id).is_none());
        if !outdated.is_empty() {
            self.remove_unused(guard, outdated, &owners).await?;
        }
        Ok(())
    }

    /// Maps each image in use to one of its containers, preferring a running one. An ended task uses an image only
    /// while that has an owner.
    pub(super) async fn users(self, owners: &Owners) -> Result<BTreeMap<String, ContainerUsingImage>, Failure> {
        let mut users = BTreeMap::<String, _>::new();
        for container in self.0.handle.list().await? {
            let gate = self.0.actions.shared.gate.as_ref();
            let running = container.run.status.counts_as_running();
            let is_ended_task = !running && gate.is_some_and(|gate| gate.is_kept_for_logs(&container.id));
            for id in container.image_ids() {
                let is_preferred = running || !users.contains_key(id);
                if is_preferred && (!is_ended_task || owners(id).is_some()) {
                    let container = container.id.chars().take(SHORT_ID_LEN).collect();
                    users.insert(id.to_owned(), ContainerUsingImage { container, running });
                }
            }
        }
        Ok(users)
    }

    /// Removes the candidate images without a user or owner. The caller must select them while holding the
    /// removal lock, or an image could be tagged in between. Returns the removed items and the bytes
    /// reclaimed.
    pub(super) async fn remove_unused(
        self,
        guard: RwLockWriteGuard<'_, ()>,
        mut candidates: Vec<Image>,
        owners: &Owners,
    ) -> Result<(Vec<RemovedImageItem>, u64), Failure> {
        self.0.require_known_users().await?;

        let used = self.users(owners).await?;
        candidates.retain(|image| !used.contains_key(&image.id));
        let candidates = unowned("image", candidates, owners, |image| image.id.as_str())?;

        let (removed, reclaimed) = self
            .0
            .actions
            .with_image_store(move |images| {
                let before = images.layers_size();
                let removed = remove_images_children_first(images, candidates, &used)?;
                Ok::<_, ImageError>((removed, before.saturating_sub(images.layers_size())))
            })
            .await?;
        drop(guard);

        self.empty_trash().await?;
        for (id, removed) in &removed {
            self.emit_removed(id, removed);
        }
        Ok((removed.into_iter().map(|(_, removed)| removed).collect(), reclaimed))
    }

    /// The `BuildCache` rows of `system df`.
    ///
    /// # Errors
    /// On I/O errors.
    pub async fn build_cache(self) -> Result<Vec<DiskCache>, Failure> {
        let cached = self.0.actions.with_image_store(ImageStore::list_build_cache).await?;
        Ok(cached.into_iter().map(build_cache_usage_row).collect())
    }

    /// Writes an image's merged rootfs as a tar archive.
    ///
    /// # Errors
    /// If there is no such image, or reading or writing fails.
    pub async fn export_rootfs(self, reference: &str, mut writer: impl Write + Send + 'static) -> Result<(), Failure> {
        let id = self.find(reference).await?.id;
        let opened = self
            .0
            .actions
            .with_image_store(move |images| Ok((images.start_image(Some(&id))?, images.create_build_dir()?)));
        let (draft, workspace) = opened.await?;

        let actions = self.0.actions.clone();
        let writing = self.0.actions.run_blocking(move || {
            let root = actions.mount_build_rootfs(&draft, workspace.path())?;
            if let Some(directory) = root.open_directory(Path::new("/"))? {
                let mode = PackMode::OneFileSystem;
                berth_images::pack_directory(directory, b"", mode, &[], None, &mut writer)?;
            }
            berth_images::end_archive(&mut writer)?;
            Ok(writer.flush()?)
        });
        writing.await?
    }

    /// Removes the entries of the build cache that match `should_prune`, until it is within `limits`. Returns
    /// the removed steps and the bytes reclaimed.
    ///
    /// # Errors
    /// On I/O errors.
    pub async fn prune_build_cache(
        self,
        limits: PruneLimits,
        should_prune: impl Fn(&BuildCacheEntry) -> bool + Send + 'static,
    ) -> Result<(Vec<String>, u64), Failure> {
        let prune = move |images: &ImageStore| images.prune_build_cache(limits, &should_prune);
        let dropped = self.0.actions.with_image_store(prune).await?;
        self.0.emit_pruned("builder", dropped.1);
        Ok(dropped)
    }

    /// Deletes the files of removed images. Called without holding `removal_lock`, so that it does not block
    /// other requests.
    async fn empty_trash(self) -> Result<(), Failure> {
        let swept = self.0.actions.with_image_store(|images| {
            images.empty_trash();
            Ok(())
        });
        swept.await
    }

    fn emit_removed(self, id: &str, removed: &RemovedImageItem) {
        match removed {
            RemovedImageItem::Untagged(_) => self.emit("untag", id, id),
            RemovedImageItem::Deleted(id) => self.emit("delete", id, id),
        }
    }

    pub(crate) fn emit(self, action: &str, id: &str, name: &str) {
        // Like Docker, strip `docker.io/` and `library/` from the image name in events. Newer clients send
        // fully qualified names.
        let short = name.strip_prefix("docker.io/").unwrap_or(name);
        let short = short
            .strip_prefix("library/")
            .filter(|_| short != name)
            .unwrap_or(short);
        self.0.emit("image", action, id, &[("name", short)]);
    }
}

fn build_cache_usage_row(cached: BuildCacheEntry) -> DiskCache {
    let used = clock::render(clock::unix_nanos(cached.last_used));
    DiskCache {
        kind: cached.kind().to_owned(),
        id: cached.id,
        description: cached.description,
        in_use: cached.in_use,
        shared: false,
        size: i64::try_from(cached.size).unwrap_or(i64::MAX),
        // A cache entry's creation time is not recorded, so report its last use instead.
        created_at: used.clone(),
        last_used_at: used,
        usage_count: 1,
    }
}

/// Removes images, children before parents. Images that still have children are kept.
fn remove_images_children_first(
    images: &ImageStore,
    mut candidates: Vec<Image>,
    used: &BTreeMap<String, ContainerUsingImage>,
) -> Result<Vec<(String, RemovedImageItem)>, ImageError> {
    let mut removed = Vec::new();
    loop {
        let removed_before = removed.len();
        let mut remaining = Vec::new();
        for image in candidates {
            match images.remove(&image.id, FORCE_REMOVAL, |id| used.get(id).cloned()) {
                Ok(gone) => removed.extend(gone.into_iter().map(|gone| (image.id.clone(), gone))),
                Err(ImageError::HasChildren { .. }) => remaining.push(image),
                // This image was already removed as a side effect of removing another.
                Err(ImageError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }

        if remaining.is_empty() || removed.len() == removed_before {
            return Ok(removed);
        }
        candidates = remaining;
    }
}
