//! Pulls images, downloading and unpacking the missing layers concurrently.

use std::sync::Arc;
use std::time::Duration;

use berth_images::{ImageStore, IncomingImage, Reference, host_architecture, is_host_platform, parse_platform};
use berth_registry::{Credentials, RegistryError, RegistryErrorKind, Repository};
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::oci::{Descriptor, Index};
use futures_util::future::try_join_all;
use tokio::sync::mpsc;

use super::deployers::Target;
use super::layer_jobs::{LayerJob, LayerStage};
use super::{Images, send_progress};
use crate::model::error::Failure;

/// Minimum interval between progress events for a layer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The parameters of a pull.
#[derive(Debug, Clone, Default)]
pub struct PullRequest {
    /// The image to pull, optionally with a tag or digest.
    pub reference: String,
    /// Whether to pull all tags of the repository.
    pub all_tags: bool,
    /// A platform such as `linux/amd64`; if set, it must be this host's.
    pub platform: String,
    /// Registry credentials.
    pub credentials: Option<Credentials>,
}

/// A pull progress event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullEvent {
    /// A tag or digest of a repository is being pulled.
    Started {
        /// The repository, without its registry.
        repository: String,
        /// The tag or digest being pulled.
        version: String,
    },
    /// The layer already exists locally.
    LayerExists(String),
    /// Progress of a layer, identified by its blob digest.
    Layer(String, LayerStage),
    /// The digest of the manifest.
    Digest(String),
    /// The pull is complete.
    Done {
        /// The pulled image's name.
        name: String,
        /// Whether the pull changed which image the name refers to.
        is_new: bool,
    },
}

/// Sends pull progress events. Dropping the receiver cancels the pull.
type EventSender = mpsc::Sender<PullEvent>;

/// Returns the manifest for this host's architecture. If `fetched` is a multi-platform index, fetches the
/// manifest that best matches the CPU `variant`; otherwise returns `fetched`.
async fn manifest_for_host(
    repository: &Repository,
    name: &Reference,
    variant: &str,
    fetched: Vec<u8>,
) -> Result<Vec<u8>, Failure> {
    let index: Index = serde_json::from_slice(&fetched).unwrap_or_default();
    if index.manifests.is_empty() {
        return Ok(fetched);
    }
    let for_host = berth_images::manifest_for_host(&index, variant);
    let for_host =
        for_host.ok_or_else(|| berth_images::ImageError::NoMatchingPlatform(host_architecture().to_owned()))?;
    let for_host = repository.manifest(&for_host.digest).await;
    Ok(for_host.map_err(|error| pull_error(name, &error))?.bytes.to_vec())
}

impl Images<'_> {
    /// Pulls images, skipping existing layers. An image becomes visible atomically.
    ///
    /// # Errors
    /// If the image is not found, access is denied or the download keeps failing; worded as in Docker.
    pub async fn pull(self, request: PullRequest, events: EventSender) -> Result<(), Failure> {
        let name = Reference::parse(&request.reference).map_err(berth_images::ImageError::from)?;
        check_platform(&request.platform)?;
        let variant = parse_platform(&request.platform).unwrap_or_default().variant;
        let source = name.source();
        if self.is_builtin(&source).await? {
            self.recreate_builtin(&source, &events).await?;
            if name != source {
                self.tag_image(&source.to_string(), &name.to_string(), None).await?;
            }
            return Ok(());
        }

        let cleared = self.0.actions.with_image_store(|images| images.drop_old_downloads());
        cleared.await?;
        let is_deployer = name.project().is_some();
        let registries = self.0.registries_for(is_deployer, Target::Registry).await?;
        let repository = registries.repository(source.registry(), source.repository(), request.credentials);
        let repository = Arc::new(repository);
        let names = if request.all_tags {
            let tags = repository.tags().await.map_err(|error| pull_error(&name, &error))?;
            tags.iter().filter_map(|tag| name.with_tag(tag).ok()).collect()
        } else {
            vec![name]
        };
        for name in names {
            self.pull_one(&repository, &name, &variant, &events).await?;
        }
        Ok(())
    }

    pub(super) async fn is_builtin(self, name: &Reference) -> Result<bool, Failure> {
        let name = name.clone();
        let actions = &self.0.actions;
        actions
            .with_image_store(move |images| Ok(images.is_builtin(&name)))
            .await
    }

    async fn recreate_builtin(self, name: &Reference, events: &EventSender) -> Result<(), Failure> {
        let text = name.to_string();
        let is_new = self.find(&text).await.is_err();
        let recreated = self.0.actions.with_image_store(move |images| {
            images.recheck_builtin();
            images.resolve(&text)
        });
        let image = recreated.await?;
        let name = name.familiar_string();
        self.emit("pull", &image.id, &name);
        send_progress(events, PullEvent::Done { name, is_new }).await
    }

    /// Pulls one tag or digest. An image that is already complete here is only tagged.
    async fn pull_one(
        self,
        repository: &Arc<Repository>,
        name: &Reference,
        variant: &str,
        events: &EventSender,
    ) -> Result<(), Failure> {
        // Try HEAD first, since registries rate-limit only manifest GETs. Fall back to GET if it gives no digest.
        let described = match repository.head_manifest(name.tag_or_digest()).await {
            Err(error @ RegistryError::Unreachable { .. }) => return Err(pull_error(name, &error)),
            described => described.ok().flatten(),
        };

        let started = PullEvent::Started {
            repository: name.source().repository().to_owned(),
            version: name.tag_or_digest().to_owned(),
        };
        if let Some(described) = described {
            let by_digest = name.with_digest(&described.digest);
            if self.has_complete_image(&by_digest, variant).await {
                send_progress(events, started).await?;
                return self.tag_existing(name, &by_digest, events).await;
            }
        }

        let fetched = repository
            .manifest(name.tag_or_digest())
            .await
            .map_err(|error| pull_error(name, &error))?;
        send_progress(events, started).await?;
        let by_digest = name.with_digest(&fetched.descriptor.digest);
        let manifest = manifest_for_host(repository, name, variant, fetched.bytes.to_vec()).await?;
        let incoming = self.fetch_config_and_pin_layers(repository, name, manifest).await?;

        let downloaded = self.pull_layers(repository, name, &incoming, events).await;
        let tag = name.tag().is_some().then(|| name.clone());
        let is_new = match &tag {
            Some(tag) => !self.names_image(tag, incoming.id()).await,
            None => true,
        };
        let names = tag.into_iter().chain([by_digest.clone()]).collect();

        let completed = match downloaded {
            Ok(()) => {
                self.0
                    .actions
                    .with_image_store(move |images| images.finish_ingest(incoming, names))
                    .await
            }
            Err(failure) => {
                drop(incoming);
                Err(failure)
            }
        };

        if completed.is_err() {
            self.0
                .actions
                .with_image_store(|images| {
                    images.abort_pull();
                    Ok(())
                })
                .await?;
        }
        let image = completed?;
        self.report_pulled(&image.id, name, &by_digest, is_new, events).await
    }

    /// Whether the digest names an image with all its layers. The CPU variants of an index share its digest.
    async fn has_complete_image(self, by_digest: &Reference, variant: &str) -> bool {
        let text = by_digest.to_string();
        let present = self.0.actions.with_image_store(move |images| {
            let image = images.resolve_and_check_layers(&text)?;
            images.variant(&image.id)
        });
        present.await.is_ok_and(|present| present == variant)
    }

    /// Whether `name` already refers to the image with this ID.
    async fn names_image(self, name: &Reference, id: &str) -> bool {
        self.find(&name.to_string()).await.is_ok_and(|image| image.id == id)
    }

    /// Finishes a pull whose image already exists, updating only the tag.
    async fn tag_existing(self, name: &Reference, by_digest: &Reference, events: &EventSender) -> Result<(), Failure> {
        let image = self.find(&by_digest.to_string()).await?;
        let is_new = name.tag().is_some() && !self.names_image(name, &image.id).await;
        if is_new {
            let from = image.id.clone();
            let to = name.to_string();
            self.0
                .actions
                .with_image_store(move |images| images.tag(&from, &to))
                .await?;
        }
        self.report_pulled(&image.id, name, by_digest, is_new, events).await
    }

    async fn report_pulled(
        self,
        id: &str,
        name: &Reference,
        by_digest: &Reference,
        is_new: bool,
        events: &EventSender,
    ) -> Result<(), Failure> {
        self.emit("pull", id, &name.familiar_string());
        send_progress(events, PullEvent::Digest(by_digest.tag_or_digest().to_owned())).await?;
        let done = PullEvent::Done {
            name: name.familiar_string(),
            is_new,
        };
        send_progress(events, done).await
    }

    /// Fetches the image configuration, and protects the layers that already exist locally from removal
    /// during the pull.
    async fn fetch_config_and_pin_layers(
        self,
        repository: &Repository,
        name: &Reference,
        manifest: Vec<u8>,
    ) -> Result<IncomingImage, Failure> {
        let parsed: berth_wire::oci::Manifest = serde_json::from_slice(&manifest).map_err(|error| {
            berth_images::ImageError::InvalidImage(format!("its manifest cannot be read ({error})"))
        })?;
        if parsed.config.digest.is_empty() {
            let reason = "its manifest names no configuration (schema 1 manifests are not supported)";
            return Err(berth_images::ImageError::InvalidImage(reason.to_owned()).into());
        }
        let config = repository
            .fetch_small_blob(&parsed.config)
            .await
            .map_err(|error| pull_error(name, &error))?;
        self.0
            .actions
            .with_image_store(move |images| images.start_ingest(config, Some(manifest)))
            .await
    }

    /// Downloads and unpacks the layers that are missing here, and reports the progress of all.
    async fn pull_layers(
        self,
        repository: &Arc<Repository>,
        name: &Reference,
        incoming: &IncomingImage,
        events: &EventSender,
    ) -> Result<(), Failure> {
        let layers = incoming.layers().to_vec();
        let checked = self.0.actions.with_image_store(move |images: &ImageStore| {
            Ok(layers
                .into_iter()
                .map(|layer| (images.needs_layer(&layer), layer))
                .collect::<Vec<_>>())
        });

        let mut missing = Vec::new();
        let mut reused = Vec::new();
        for (is_missing, layer) in checked.await? {
            let archive: Descriptor = layer.archive.clone().unwrap_or_default();
            if is_missing {
                send_progress(events, PullEvent::Layer(archive.digest.clone(), LayerStage::Waiting)).await?;
                missing.push((layer, archive));
            } else {
                send_progress(events, PullEvent::LayerExists(archive.digest)).await?;
                reused.push(layer);
            }
        }

        // Start the largest layer first, since it takes longest.
        missing.sort_by_key(|(_, archive)| std::cmp::Reverse(archive.size));
        let mut jobs: Vec<(String, Arc<LayerJob>)> = Vec::new();
        for (layer, archive) in &missing {
            let job = self.0.layers.get_or_start(&self.0.actions, repository, layer, archive);
            if !job.downloads_from(repository) {
                reused.push(layer.clone());
            }
            jobs.push((archive.digest.clone(), job));
        }

        let followed = jobs
            .iter()
            .map(|(digest, job)| forward_layer_progress(digest, job, events));
        try_join_all(followed).await?;

        match name.project() {
            Some(project) => self.check_reused_layers(project, repository, reused).await,
            None => Ok(()),
        }
    }
}

/// Forwards a layer's progress until it is complete.
async fn forward_layer_progress(digest: &str, job: &LayerJob, events: &EventSender) -> Result<(), Failure> {
    let mut stage = job.watch_progress();
    loop {
        let now = stage.borrow_and_update().clone();
        if let LayerStage::Failed(message) = now {
            return Err(Failure::Registry {
                message,
                kind: RegistryErrorKind::Other,
            });
        }
        let is_done = now == LayerStage::Done;
        if now != LayerStage::Waiting {
            send_progress(events, PullEvent::Layer(digest.to_owned(), now)).await?;
        }
        if is_done {
            return Ok(());
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        // The download's progress channel closes without a result only at engine shutdown.
        stage.changed().await.map_err(|_| Failure::Stopping)?;
    }
}

/// Rejects a requested platform that differs from this host's.
fn check_platform(platform: &str) -> Result<(), Failure> {
    if is_host_platform(platform) {
        return Ok(());
    }
    Err(Failure::Registry {
        message: message!(
            "platform {platform:?} is not that of this machine, which is linux/{}",
            host_architecture()
        ),
        kind: RegistryErrorKind::Other,
    })
}

/// Converts a registry error to Docker's wording, which clients match on.
pub(super) fn pull_error(name: &Reference, error: &RegistryError) -> Failure {
    let name = name.source();
    let kind = error.kind();
    let message = match kind {
        RegistryErrorKind::NotFound if error.to_string().starts_with("name unknown") => {
            message!("repository {} not found: {error}", name.familiar_name())
        }
        RegistryErrorKind::NotFound => message!("manifest for {} not found: {error}", name.familiar_string()),
        RegistryErrorKind::Denied => message!(
            "pull access denied for {}, repository does not exist or may require 'docker login': {error}",
            name.familiar_name()
        ),
        RegistryErrorKind::RateLimited => {
            message!(
                "{error}. Log in for a higher pull limit: {}",
                Remedy::new("berth login")
            )
        }
        RegistryErrorKind::Temporary | RegistryErrorKind::Other => error.to_string().into(),
    };
    // Report denied access as not found, since the user cannot tell whether the image exists.
    let kind = if kind == RegistryErrorKind::Denied {
        RegistryErrorKind::NotFound
    } else {
        kind
    };
    Failure::Registry { message, kind }
}
