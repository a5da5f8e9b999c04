//! Layers on their way from a registry: each is fetched and unpacked once, however many pulls want it, and as long as one of
//! them does.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use berth_images::IncomingLayer;
use berth_registry::Repository;
use berth_wire::oci::Descriptor;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

use crate::host::actions::Actions;
use crate::host::download::Download;
use crate::model::error::Failure;

/// Layers that are fetched at once.
const MAX_CONCURRENT_DOWNLOADS: usize = 4;

/// Layers that are unpacked at once, however many processors there are.
const MAX_CONCURRENT_UNPACKS: usize = 8;

/// Pieces between the network and the disk.
const MAX_BUFFERED_CHUNKS: usize = 16;

/// How far a layer is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayerStage {
    /// It waits for others.
    Waiting,
    /// So many bytes of so many are here.
    Downloading(u64, u64),
    /// All bytes are here, and become files.
    Extracting(u64),
    /// It is there.
    Done,
    /// It did not come.
    Failed(String),
}

/// A layer that somebody waits for.
#[derive(Debug)]
pub(super) struct LayerJob {
    stage: watch::Receiver<LayerStage>,
    task: JoinHandle<()>,
}

impl Drop for LayerJob {
    /// Nobody waits any more.
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl LayerJob {
    pub(super) fn stage(&self) -> watch::Receiver<LayerStage> {
        self.stage.clone()
    }
}

/// All layers that are on their way.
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
    /// Takes part in the job for a layer, which begins now if there is none.
    pub(super) fn join(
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
        let work = LayerWork {
            actions: actions.clone(),
            repository: Arc::clone(repository),
            layer: layer.clone(),
            archive: archive.clone(),
            jobs: Arc::clone(self),
            stage: Arc::new(stage),
        };
        let task = tokio::spawn(async move {
            let end = match work.run().await {
                Ok(()) => LayerStage::Done,
                Err(failure) => LayerStage::Failed(failure.to_string()),
            };
            work.stage.send_replace(end);
        });
        let job = Arc::new(LayerJob {
            stage: receiver,
            task,
        });
        running.insert(layer.diff_id.clone(), Arc::downgrade(&job));
        job
    }
}

/// What it takes to get one layer.
struct LayerWork {
    actions: Actions,
    repository: Arc<Repository>,
    layer: IncomingLayer,
    archive: Descriptor,
    jobs: Arc<LayerJobs>,
    stage: Arc<watch::Sender<LayerStage>>,
}

impl LayerWork {
    async fn run(&self) -> Result<(), Failure> {
        let mut resumed = false;
        let result = self.attempt(&mut resumed).await;
        if !self.discard_if_corrupt(&result).await? || !resumed {
            return result;
        }
        // What an earlier try has left was damaged: from the beginning, then.
        let result = self.attempt(&mut resumed).await;
        self.discard_if_corrupt(&result).await?;
        result
    }

    /// Removes what was gathered if it is not what it should be, and says whether it was so. Where only the disk was full, the
    /// next pull finds it.
    async fn discard_if_corrupt(&self, result: &Result<(), Failure>) -> Result<bool, Failure> {
        let is_corrupt = matches!(result, Err(Failure::Image(error)) if error.is_content_error());
        if !is_corrupt {
            return Ok(false);
        }
        let digest = self.archive.digest.clone();
        let removed = self.actions.with_images(move |images| {
            let path = images.partial_download_path(&digest)?;
            // It may have gone with a layer that is there.
            drop(fs::remove_file(path));
            Ok(true)
        });
        removed.await
    }

    /// `begun` says whether there was something of it.
    async fn attempt(&self, resumed: &mut bool) -> Result<(), Failure> {
        let permit = self
            .jobs
            .downloads
            .acquire()
            .await
            .map_err(|_| Failure::Stopping)?;
        let (digest, size) = (self.archive.digest.clone(), self.archive.size);
        let opened = self.actions.with_images(move |images| {
            let path = images.partial_download_path(&digest)?;
            let opened = Download::open(&path, size);
            Ok(opened.map(|opened| (opened, path)))
        });
        let ((download, reader, writer, from), path) = opened.await??;
        *resumed = from > 0;
        let (chunks, received) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        let stage = Arc::clone(&self.stage);
        stage.send_replace(LayerStage::Downloading(from, size));
        let writing = tokio::task::spawn_blocking(move || {
            writer.write(received, |length| {
                stage.send_replace(LayerStage::Downloading(length, size));
            })
        });
        let fetching = async {
            let fetched = self.repository.download(&self.archive, from, &chunks).await;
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
            let _permit = self
                .jobs
                .unpackers
                .acquire()
                .await
                .map_err(|_| Failure::Stopping)?;
            let layer = self.layer.clone();
            let taken = self
                .actions
                .with_images_low_priority(move |images| images.ingest_layer(&layer, reader, &path));
            taken.await
        };
        // Whichever fails first is the reason; the other one ends with it. A download that breaks off ends the unpacking in the
        // same moment, and what it has brought is still good: it is asked first.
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
