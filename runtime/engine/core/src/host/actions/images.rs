//! Async access to the image store.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;

use berth_futures::boxed_fn;
use berth_images::{Image, ImageError, ImageStore};
use berth_wire::maps::CollectMap as _;
use rustix::process::setpriority_process;

use super::Actions;
use crate::model::error::Failure;
use crate::model::image_names::ImageNames;

/// A nice value that gives a thread about a tenth of a normal thread's CPU share.
const LOW_PRIORITY: i32 = 10;

impl Actions {
    /// Maps image names to image IDs.
    pub(crate) async fn image_names(&self) -> Result<ImageNames, Failure> {
        let images = self.with_image_store(ImageStore::list_existing).await?;
        let names = images.into_iter().flat_map(|image| {
            let id = image.id;
            image.names.into_iter().map(move |name| (name, id.clone()))
        });
        Ok(ImageNames {
            by_name: names.collect_map(),
        })
    }

    pub(crate) async fn image_count(&self) -> Result<usize, Failure> {
        self.with_image_store(ImageStore::count).await
    }

    /// Resolves an image reference.
    pub(crate) async fn resolve_image(&self, reference: &str) -> Result<Image, Failure> {
        let reference = reference.to_owned();
        self.with_image_store(move |images| images.resolve(&reference)).await
    }

    /// Runs `work` with the image store on a blocking thread.
    pub(crate) async fn with_image_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ImageStore) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, Failure> {
        let shared = Arc::clone(&self.shared);
        Ok(self.run_blocking(move || work(&shared.images)).await??)
    }

    /// Like `with_image_store` at low priority, so that CPU-heavy work such as unpacking layers does not delay
    /// container starts.
    pub(crate) async fn with_images_low_priority<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ImageStore) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, Failure> {
        self.with_image_store(move |images| run_low_priority(|| work(images)))
            .await
    }

    /// Installs a hook that deletes a removed image's layers once the last save, push or build using them finishes.
    pub(crate) fn enable_layer_gc(&self) {
        let shared = Arc::downgrade(&self.shared);
        self.shared.images.on_unused_layers(move || {
            if let Some(shared) = shared.upgrade() {
                shared
                    .runtime
                    .clone()
                    .spawn_blocking(boxed_fn(move || shared.images.collect_garbage()));
            }
        });
    }
}

/// Runs `work` on a dedicated low-priority thread, because a pool thread's priority cannot always be restored.
fn run_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            // On Linux this affects only the calling thread. Failure is harmless.
            let _ = setpriority_process(None, LOW_PRIORITY);
            work()
        });
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}
