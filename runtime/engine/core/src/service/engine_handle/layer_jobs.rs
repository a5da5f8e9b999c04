//! Layer downloads. Each layer is fetched and unpacked once for all concurrent pulls, and cancelled when none needs it.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use berth_images::IncomingLayer;
use berth_registry::Repository;
use berth_wire::message::Message;
use berth_wire::oci::Descriptor;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

use crate::host::actions::Actions;
use crate::host::download::Download;
use crate::model::error::Failure;

const MAX_CONCURRENT_DOWNLOADS: usize = 4;

/// Limit on concurrent unpacking, regardless of CPU count.
const MAX_CONCURRENT_UNPACKS: usize = 8;

/// Maximum number of downloaded chunks waiting to be written to disk.
const MAX_BUFFERED_CHUNKS: usize = 16;

/// Progress of a layer pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayerStage {
    /// Queued behind other downloads.
    Waiting,
    /// Bytes downloaded and total bytes.
    Downloading(u64, u64),
    /// Downloaded and being unpacked.
    Extracting(u64),
    /// The layer has been downloaded and unpacked.
    Done,
    /// Failed with this message.
    Failed(Message),
}

/// A layer download shared by the pulls that need it.
#[derive(Debug)]
pub(super) struct LayerJob {
    stage: watch::Receiver<LayerStage>,
    task: JoinHandle<()>,
    /// That of the pull which has started it.
    repository: Arc<Repository>,
}

impl Drop for LayerJob {
    /// Cancels the download, since no pull needs it any more.
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl LayerJob {
    pub(super) fn downloads_from(&self, repository: &Arc<Repository>) -> bool {
        Arc::ptr_eq(&self.repository, repository)
    }

    pub(super) fn watch_progress(&self) -> watch::Receiver<LayerStage> {
        self.stage.clone()
    }
}

/// All layer downloads in progress.
#[derive(Debug)]
pub(super) struct LayerJobs {
    running: Mutex<BTreeMap<String, Weak<LayerJob>>>,
    downloads: Arc<Semaphore>,
    unpackers: Arc<Semaphore>,
}

impl Default for LayerJobs {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            running: Mutex::default(),
            downloads: Arc::new(Semaphore::new(MAX_CONCURRENT_DOWNLOADS)),
            unpackers: Arc::new(Semaphore::new(processors.min(MAX_CONCURRENT_UNPACKS))),
        }
    }
}

impl LayerJobs {
    /// Joins a layer's download, starting it if necessary.
    pub(super) fn get_or_start(
        self: &Arc<Self>,
        actions: &Actions,
        repository: &Arc<Repository>,
        layer: &IncomingLayer,
        archive: &Descriptor,
    ) -> Arc<LayerJob> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, job| job.strong_count() > 0);
        if let Some(job) = running.get(&layer.diff_id).and_then(Weak::upgrade)
            && !matches!(*job.stage.borrow(), LayerStage::Failed(_))
        {
            return job;
        }

        let (stage, receiver) = watch::channel(LayerStage::Waiting);
        let work = LayerDownloadTask {
            actions: actions.clone(),
            repository: Arc::clone(repository),
            layer: layer.clone(),
            archive: archive.clone(),
            jobs: Arc::clone(self),
            stage: Arc::new(stage),
        };
        let task = berth_futures::spawn(async move {
            let end = match work.run().await {
                Ok(()) => LayerStage::Done,
                Err(failure) => LayerStage::Failed(Message::from(&failure)),
            };
            work.stage.send_replace(end);
        });

        let job = Arc::new(LayerJob {
            stage: receiver,
            task,
            repository: Arc::clone(repository),
        });
        running.insert(layer.diff_id.clone(), Arc::downgrade(&job));
        job
    }
}

/// The task that downloads and unpacks one layer.
struct LayerDownloadTask {
    actions: Actions,
    repository: Arc<Repository>,
    layer: IncomingLayer,
    archive: Descriptor,
    jobs: Arc<LayerJobs>,
    stage: Arc<watch::Sender<LayerStage>>,
}

impl LayerDownloadTask {
    async fn run(&self) -> Result<(), Failure> {
        let mut resumed = false;
        let result = self.try_download_and_unpack(&mut resumed).await;
        if !self.discard_if_corrupt(&result).await? || !resumed {
            return result;
        }
        // The resumed partial download was corrupt, so start over.
        let result = self.try_download_and_unpack(&mut resumed).await;
        self.discard_if_corrupt(&result).await?;
        result
    }

    /// Deletes the partial download if it failed verification, and returns whether it did. After other
    /// errors, such as a full disk, it is kept for resuming.
    async fn discard_if_corrupt(&self, result: &Result<(), Failure>) -> Result<bool, Failure> {
        let is_corrupt = matches!(result, Err(Failure::Image(error)) if error.is_content_error());
        if !is_corrupt {
            return Ok(false);
        }
        let digest = self.archive.digest.clone();
        let removed = self.actions.with_image_store(move |images| {
            let path = images.partial_download_path(&digest)?;
            // Ignore errors: the partial download may already have been deleted when the layer was completed.
            drop(fs::remove_file(path));
            Ok(true)
        });
        removed.await
    }

    /// Makes one attempt to download and unpack the layer. Sets `resumed` if it continued a partial download.
    async fn try_download_and_unpack(&self, resumed: &mut bool) -> Result<(), Failure> {
        let permit = self.jobs.downloads.acquire().await.map_err(|_| Failure::Stopping)?;
        let digest = self.archive.digest.clone();
        let size = self.archive.size;
        let opened = self.actions.with_image_store(move |images| {
            let path = images.partial_download_path(&digest)?;
            let opened = Download::open(&path, size);
            Ok(opened.map(|opened| (opened, path)))
        });
        let ((download, reader, writer, resume_offset), path) = opened.await??;
        *resumed = resume_offset > 0;

        let (chunks, received) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        let stage = Arc::clone(&self.stage);
        stage.send_replace(LayerStage::Downloading(resume_offset, size));
        let writing = berth_futures::spawn_blocking(move || {
            writer.write(received, |length| {
                stage.send_replace(LayerStage::Downloading(length, size));
            })
        });

        let fetching = async {
            let fetched = self.repository.download(&self.archive, resume_offset, &chunks).await;
            drop(chunks);
            let written = writing.await.map_err(|_| Failure::Stopping)?;
            let result = match (written, fetched) {
                (Err(error), _) => Err(Failure::Io(error)),
                (Ok(()), Err(error)) => Err(error.into()),
                (Ok(()), Ok(())) => Ok(()),
            };

            download.finish(result.as_ref().copied().map_err(ToString::to_string));
            drop(permit);
            if result.is_ok() {
                self.stage.send_replace(LayerStage::Extracting(size));
            }
            result
        };

        let unpacking = async {
            let _unpacker_slot = self.jobs.unpackers.acquire().await.map_err(|_| Failure::Stopping)?;
            let layer = self.layer.clone();
            let ingested = self
                .actions
                .with_images_low_priority(move |images| images.ingest_layer(&layer, reader, &path));
            ingested.await
        };

        // Run the download and the unpacking together, and prefer the download's error. An interrupted
        // download also fails the unpacking, whose error would make the valid partial file look corrupt.
        tokio::pin!(fetching, unpacking);
        tokio::select! {
            biased;
            fetched = &mut fetching => {
                let unpacked = unpacking.await;
                fetched.and(unpacked)
            }
            unpacked = &mut unpacking => match unpacked {
                Ok(()) => fetching.await,
                Err(failure) => Err(failure),
            },
        }
    }
}
