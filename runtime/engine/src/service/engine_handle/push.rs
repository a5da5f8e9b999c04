//! Images to registries, and to archives for others.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use berth_images::{Image, LoadedImage, LoadedLayer, OutgoingImage, OutgoingLayer, PreparedSave, Reference};
use berth_registry::{Credentials, RegistryErrorKind, Repository, UploadOutcome};
use berth_wire::docker::SearchResult;
use berth_wire::oci::Descriptor;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;

use super::{Images, send_progress};
use crate::model::error::Failure;

/// Layers that are sent at once.
const MAX_CONCURRENT_UPLOADS: usize = 3;

/// Repositories that are asked for a layer, one after the other, before it is sent.
const MAX_MOUNT_SOURCES: usize = 3;

/// Read from the disk at once.
const CHUNK_BYTES: usize = 256 * 1024;

/// What is to be pushed.
#[derive(Debug, Clone, Default)]
pub struct PushRequest {
    /// A repository, with or without a tag.
    pub reference: String,
    /// All tags that images here have in it.
    pub all_tags: bool,
    /// Who asks.
    pub credentials: Option<Credentials>,
}

/// What is told of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushEvent {
    /// It goes to this repository.
    Started(String),
    /// A layer, by the digest of its archive, is next.
    Preparing(String),
    /// So many bytes of so many of it were sent.
    Pushing(String, u64, u64),
    /// The registry has it; how that came.
    Pushed(String, UploadOutcome),
    /// A tag means the image there now.
    Done {
        /// The tag.
        tag: String,
        /// What names the manifest.
        manifest: Descriptor,
    },
}

type EventSender = mpsc::Sender<PushEvent>;

impl Images<'_> {
    /// Whether a registry knows a user; it may give a token to use instead of the password.
    ///
    /// # Errors
    /// When it does not, or cannot be asked.
    pub async fn login(self, credentials: Credentials) -> Result<Option<String>, Failure> {
        let token = self.0.registries().login(credentials).await;
        Ok(token?)
    }

    /// Repositories that a registry finds for a term, which begins with the registry unless it is Docker Hub.
    ///
    /// # Errors
    /// In docker's words, when it has no search or cannot be asked.
    pub async fn search(
        self,
        term: &str,
        limit: u8,
        credentials: Option<Credentials>,
    ) -> Result<Vec<SearchResult>, Failure> {
        let found = self.0.registries().search(term, limit, credentials).await;
        Ok(found?)
    }

    /// Sends images to their registry. What it has is not sent again.
    ///
    /// # Errors
    /// When there is no such image, or the registry does not take it.
    pub async fn push(self, request: PushRequest, events: EventSender) -> Result<(), Failure> {
        let name = Reference::parse_tag_target(&request.reference).map_err(berth_images::ImageError::from)?;
        let registries = self.0.registries();
        let repository = registries.repository(name.registry(), name.repository(), request.credentials);
        let started = PushEvent::Started(name.name());
        let names = if request.all_tags {
            let repository_name = name.to_string();
            self.0
                .actions
                .with_images(move |images| images.tags_in(&repository_name))
                .await
        } else {
            self.find(&name.to_string()).await.map(|_| vec![name.clone()])
        };
        send_progress(&events, started).await?;
        let names = names.map_err(|_| Failure::Registry {
            message: format!(
                "An image does not exist locally with the tag: {}",
                name.familiar_name()
            ),
            kind: RegistryErrorKind::NotFound,
        })?;
        for name in names {
            self.push_one(&repository, &name, &events).await?;
        }
        Ok(())
    }

    async fn push_one(
        self,
        repository: &Repository,
        name: &Reference,
        events: &EventSender,
    ) -> Result<(), Failure> {
        let image = self.find(&name.to_string()).await?;
        let text = name.to_string();
        let outgoing = self
            .0
            .actions
            .with_images(move |images| images.prepare_push(&text))
            .await?;
        let from = other_repositories(&image, name);
        for layer in &outgoing.layers {
            send_progress(events, PushEvent::Preparing(layer.archive.digest.clone())).await?;
        }
        let mut sending = Vec::new();
        for layer in outgoing.layers.clone() {
            sending.push(send(repository, layer, &from, events));
        }
        stream::iter(sending)
            .buffer_unordered(MAX_CONCURRENT_UPLOADS)
            .try_collect::<Vec<()>>()
            .await?;
        let config = Bytes::copy_from_slice(&outgoing.config);
        let document = || stream::iter([Ok(config.clone())]);
        let uploaded = repository
            .upload(&outgoing.config_descriptor, &from, document)
            .await;
        uploaded?;
        let put = repository.put_manifest(
            name.version(),
            &outgoing.manifest,
            &outgoing.descriptor.media_type,
        );
        put.await?;
        let done = PushEvent::Done {
            tag: name.version().to_owned(),
            manifest: outgoing.descriptor.clone(),
        };
        self.record_push(outgoing, name).await?;
        self.emit("push", &image.id, &name.familiar());
        send_progress(events, done).await
    }

    async fn record_push(self, outgoing: OutgoingImage, name: &Reference) -> Result<(), Failure> {
        let name = name.clone();
        let remembered = self
            .0
            .actions
            .with_images(move |images| images.record_push(&outgoing, &name));
        remembered.await
    }

    /// Gets images ready to be saved as an archive.
    ///
    /// # Errors
    /// When one of them is not there, or the disk refuses.
    pub async fn prepare_save(self, references: Vec<String>) -> Result<PreparedSave, Failure> {
        self.0
            .actions
            .with_images(move |images| images.prepare_save(&references))
            .await
    }

    /// Makes images of an archive of images; `tell` hears of every layer, by its digest and its length.
    ///
    /// # Errors
    /// When the archive holds none, or the disk refuses.
    pub async fn load(
        self,
        archive: impl Read + Send + 'static,
        on_layer: impl Fn(&str, u64) + Send + 'static,
    ) -> Result<Vec<LoadedImage>, Failure> {
        let loaded = self.0.actions.with_images_low_priority(move |images| {
            images.load(archive, |LoadedLayer { diff_id, size }| on_layer(diff_id, size))
        });
        let loaded = loaded.await?;
        for LoadedImage { image, .. } in &loaded {
            self.emit("load", &image.id, &image.id);
        }
        Ok(loaded)
    }
}

/// Where else in its registry the layers of an image are: where it has been before, then where it may have been.
fn other_repositories(image: &Image, name: &Reference) -> Vec<String> {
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

async fn send(
    repository: &Repository,
    layer: OutgoingLayer,
    from: &[String],
    events: &EventSender,
) -> Result<(), Failure> {
    let OutgoingLayer { archive: blob, path } = layer;
    let uploaded = repository
        .upload(&blob, from, || chunks(path.clone(), &blob, events))
        .await;
    send_progress(events, PushEvent::Pushed(blob.digest.clone(), uploaded?)).await
}

/// The bytes of an archive, and word of how many were taken.
fn chunks(
    path: PathBuf,
    blob: &Descriptor,
    events: &EventSender,
) -> impl stream::Stream<Item = std::io::Result<Bytes>> + Send + Unpin + use<> {
    let (sender, receiver) = mpsc::channel(2);
    let (digest, size, events) = (Arc::<str>::from(blob.digest.as_str()), blob.size, events.clone());
    tokio::task::spawn_blocking(move || {
        let mut sent = 0;
        let read = std::fs::File::open(&path).and_then(|mut file| {
            loop {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                let count = (&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
                if count == 0 || sender.blocking_send(Ok(Bytes::from(chunk))).is_err() {
                    return Ok(());
                }
                sent += count as u64;
                // Who is slow to hear it hears the next one.
                drop(events.try_send(PushEvent::Pushing(digest.to_string(), sent, size)));
            }
        });
        if let Err(error) = read {
            drop(sender.blocking_send(Err(error)));
        }
    });
    Box::pin(stream::unfold(receiver, |mut receiver| async move {
        let chunk = receiver.recv().await?;
        Some((chunk, receiver))
    }))
}
