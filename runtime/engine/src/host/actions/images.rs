//! Questions to the image store.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;

use berth_images::{Image, ImageError, ImageStore};
use rustix::process::setpriority_process;

use super::Actions;
use crate::model::error::Failure;
use crate::model::image_names::ImageNames;

/// As `nice` has it. A thread with it gets a tenth of what another one gets that wants the same processor.
const LOW_PRIORITY: i32 = 10;

impl Actions {
    /// Which image every name means.
    pub(crate) async fn image_names(&self) -> Result<ImageNames, Failure> {
        let images = self.with_images(ImageStore::list_existing).await?;
        let names = images.into_iter().flat_map(|image| {
            let id = image.id;
            image.names.into_iter().map(move |name| (name, id.clone()))
        });
        Ok(ImageNames {
            by_name: names.collect(),
        })
    }

    /// How many images there are.
    pub(crate) async fn image_count(&self) -> Result<usize, Failure> {
        Ok(self.with_images(ImageStore::list).await?.len())
    }

    /// The image that a reference means.
    pub(crate) async fn image(&self, reference: &str) -> Result<Image, Failure> {
        let reference = reference.to_owned();
        self.with_images(move |images| images.resolve(&reference)).await
    }

    /// Blocking work on the image store.
    pub(crate) async fn with_images<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ImageStore) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, Failure> {
        let shared = Arc::clone(&self.shared);
        Ok(self.blocking(move || work(&shared.images)).await??)
    }

    /// The same for work that takes seconds of processor time, as unpacking layers does: starts of containers go before it.
    pub(crate) async fn with_images_low_priority<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ImageStore) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, Failure> {
        self.with_images(move |images| run_low_priority(|| work(images)))
            .await
    }

    /// From now on, removes the layers of a removed image when its last save, push or build has ended.
    pub(crate) fn collect_unused_layers(&self) {
        let shared = Arc::downgrade(&self.shared);
        self.shared.images.on_unused_layers(move || {
            if let Some(shared) = shared.upgrade() {
                shared
                    .runtime
                    .clone()
                    .spawn_blocking(move || shared.images.collect_garbage());
            }
        });
    }
}

/// Runs work on a thread of its own, which yields to others: one of the pool could not be raised again everywhere.
fn run_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            // On Linux this is the calling thread's alone. Where it is refused, the work is done all the same.
            let _ = setpriority_process(None, LOW_PRIORITY);
            work()
        });
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}
