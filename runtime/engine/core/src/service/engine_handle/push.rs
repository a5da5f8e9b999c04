//! Image push, login, search, save and load.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_images::{Image, LoadedImage, LoadedLayer, OutgoingImage, OutgoingLayer, PreparedSave, Reference};
use berth_registry::{Credentials, RegistryErrorKind, Repository, UploadOutcome};
use berth_wire::docker::SearchResult;
use berth_wire::grants::Projects;
use berth_wire::oci::Descriptor;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;

use super::deployers::Target;
use super::{Images, send_progress};
use crate::model::error::Failure;

const MAX_CONCURRENT_UPLOADS: usize = 3;

/// Maximum number of repositories tried for a cross-repository blob mount before a layer is uploaded.
const MAX_MOUNT_SOURCES: usize = 3;

/// Bytes per disk read.
const CHUNK_BYTES: usize = 256 * 1024;

/// The parameters of a push.
#[derive(Debug, Clone, Default)]
pub struct PushRequest {
    /// The repository to push, optionally with a tag.
    pub reference: String,
    /// Push all local tags of the repository.
    pub all_tags: bool,
    /// Registry credentials.
    pub credentials: Option<Credentials>,
}

/// A push progress event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushEvent {
    /// The push to this repository has started.
    Started(String),
    /// A layer is queued, identified by its blob digest.
    Preparing(String),
    /// A layer's bytes sent and total bytes.
    Pushing(String, u64, u64),
    /// The registry has the layer: uploaded, mounted or already present.
    Pushed(String, UploadOutcome),
    /// The tag now points to the image in the registry.
    Done {
        /// The tag that was pushed.
        tag: String,
        /// The OCI descriptor of the pushed manifest.
        manifest: Descriptor,
    },
}

type EventSender = mpsc::Sender<PushEvent>;

impl Images<'_> {
    /// Verifies credentials with a registry, which may return an identity token to use instead of the password.
    ///
    /// # Errors
    /// If the credentials are rejected or the registry is unreachable.
    pub async fn login(self, credentials: Credentials, is_deployer: bool) -> Result<Option<String>, Failure> {
        let registries = self.0.registries_for(is_deployer, Target::Registry).await?;
        Ok(registries.login(credentials).await?)
    }

    /// Searches a registry's repositories. The term is prefixed with the registry unless that is Docker Hub.
    ///
    /// # Errors
    /// If the registry has no search or is unreachable; worded as in Docker.
    pub async fn search(
        self,
        term: &str,
        limit: u8,
        credentials: Option<Credentials>,
    ) -> Result<Vec<SearchResult>, Failure> {
        let found = self.0.registries().search(term, limit, credentials).await;
        Ok(found?)
    }

    /// Pushes images, skipping blobs that the registry already has.
    ///
    /// # Errors
    /// If there is no such image or the registry rejects it.
    pub async fn push(self, request: PushRequest, events: EventSender) -> Result<(), Failure> {
        let name = Reference::parse_tag_target(&request.reference).map_err(berth_images::ImageError::from)?;
        let registries = self.0.registries();
        let repository = registries.repository(name.registry(), name.repository(), request.credentials);
        let started = PushEvent::Started(name.name());
        let names = if request.all_tags {
            let repository_name = name.to_string();
            self.0
                .actions
                .with_image_store(move |images| images.tags_in_repository(&repository_name))
                .await
        } else {
            self.find(&name.to_string()).await.map(|_| vec![name.clone()])
        };
        send_progress(&events, started).await?;
        let names = names.map_err(|_| Failure::Registry {
            message: format!("An image does not exist locally with the tag: {}", name.familiar_name()).into(),
            kind: RegistryErrorKind::NotFound,
        })?;
        for name in names {
            self.push_one(&repository, &name, &events).await?;
        }
        Ok(())
    }

    /// Pushes one tag. The manifest goes last, since a registry requires the blobs that it refers to.
    async fn push_one(self, repository: &Repository, name: &Reference, events: &EventSender) -> Result<(), Failure> {
        let image = self.find(&name.to_string()).await?;
        let text = name.to_string();
        let outgoing = self
            .0
            .actions
            .with_image_store(move |images| images.prepare_push(&text))
            .await?;
        let mount_sources = blob_mount_source_repos(&image, name);

        for layer in &outgoing.layers {
            send_progress(events, PushEvent::Preparing(layer.archive.digest.clone())).await?;
        }
        let mut sending = Vec::new();
        for layer in outgoing.layers.clone() {
            sending.push(upload_layer(repository, layer, &mount_sources, events));
        }
        stream::iter(sending)
            .buffer_unordered(MAX_CONCURRENT_UPLOADS)
            .try_collect::<Vec<()>>()
            .await?;

        let config = Bytes::copy_from_slice(&outgoing.config);
        let document = || stream::iter([Ok(config.clone())]);
        repository
            .upload(&outgoing.config_descriptor, &mount_sources, document)
            .await?;

        let put = repository.put_manifest(
            name.tag_or_digest(),
            &outgoing.manifest,
            &outgoing.descriptor.media_type,
        );
        put.await?;

        let done = PushEvent::Done {
            tag: name.tag_or_digest().to_owned(),
            manifest: outgoing.descriptor.clone(),
        };
        self.record_push(outgoing, name).await?;
        self.emit("push", &image.id, &name.familiar_string());
        send_progress(events, done).await
    }

    async fn record_push(self, outgoing: OutgoingImage, name: &Reference) -> Result<(), Failure> {
        let name = name.clone();
        let remembered = self
            .0
            .actions
            .with_image_store(move |images| images.record_push(&outgoing, &name));
        remembered.await
    }

    /// Prepares images for `save`.
    ///
    /// # Errors
    /// If an image does not exist, or on I/O errors.
    pub async fn prepare_save(self, references: Vec<String>) -> Result<PreparedSave, Failure> {
        self.0
            .actions
            .with_image_store(move |images| images.prepare_save(&references))
            .await
    }

    /// Loads images from an archive, calling `on_layer` with each layer's digest and size.
    ///
    /// # Errors
    /// If the archive contains no image, or on I/O errors.
    pub async fn load_image(
        self,
        projects: Option<Projects>,
        archive: impl Read + Send + 'static,
        on_layer: impl Fn(&str, u64) + Send + 'static,
    ) -> Result<Vec<LoadedImage>, Failure> {
        let owners = projects.clone();
        let loaded = self.0.actions.with_images_low_priority(move |images| {
            images.load_for(owners.as_ref(), archive, |LoadedLayer { diff_id, size }| {
                on_layer(diff_id, size)
            })
        });
        let loaded = loaded.await?;
        for LoadedImage { image, .. } in &loaded {
            if let Some(projects) = &projects {
                self.note_delivery(projects, &image.id);
            }
            self.0.unneeded_copies.renew(&image.id);
            self.emit("load", &image.id, &image.id);
        }
        Ok(loaded)
    }
}

/// Lists other repositories on the same registry that may already have the image's layers. Those named in the
/// image's digests come before those named in its tags.
fn blob_mount_source_repos(image: &Image, name: &Reference) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for other in image.digests.iter().chain(&image.names) {
        let Ok(other) = Reference::parse(other) else {
            continue;
        };
        let repository = other.repository().to_owned();
        let is_other = repository != name.repository() && !found.contains(&repository);
        if other.registry() == name.registry() && is_other {
            found.push(repository);
        }
    }
    found.truncate(MAX_MOUNT_SOURCES);
    found
}

async fn upload_layer(
    repository: &Repository,
    layer: OutgoingLayer,
    from: &[String],
    events: &EventSender,
) -> Result<(), Failure> {
    let OutgoingLayer { archive: blob, path } = layer;
    let uploaded = repository
        .upload(&blob, from, || stream_blob(path.clone(), &blob, events))
        .await;
    send_progress(events, PushEvent::Pushed(blob.digest.clone(), uploaded?)).await
}

/// Sends a file in chunks until its end, or until the receiver is gone. `report` gets the bytes sent so far. Blocks.
fn send_chunks(
    path: &Path,
    sender: &mpsc::Sender<std::io::Result<Bytes>>,
    report: impl Fn(u64),
) -> std::io::Result<()> {
    let mut file = std::fs::File::open(path)?;
    let mut sent = 0;
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let count = (&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        if count == 0 || sender.blocking_send(Ok(Bytes::from(chunk))).is_err() {
            return Ok(());
        }
        sent += count as u64;
        report(sent);
    }
}

/// Streams a blob in chunks, reporting progress.
fn stream_blob(
    path: PathBuf,
    blob: &Descriptor,
    events: &EventSender,
) -> impl stream::Stream<Item = std::io::Result<Bytes>> + Send + Unpin + use<> {
    let (sender, receiver) = mpsc::channel(2);
    let digest = Arc::<str>::from(blob.digest.as_str());
    let size = blob.size;
    let events = events.clone();

    berth_futures::spawn_blocking(move || {
        // Progress events may be dropped if the receiver is slow.
        let report = |sent| drop(events.try_send(PushEvent::Pushing(digest.to_string(), sent, size)));
        if let Err(error) = send_chunks(&path, &sender, report) {
            drop(sender.blocking_send(Err(error)));
        }
    });

    Box::pin(stream::unfold(receiver, |mut receiver| async move {
        let chunk = receiver.recv().await?;
        Some((chunk, receiver))
    }))
}
