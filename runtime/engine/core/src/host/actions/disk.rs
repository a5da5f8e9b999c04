//! Disk usage of containers and images.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_images::ImageStore;
use berth_wire::maps::CollectMap as _;

use super::Actions;
use crate::host::sizes::directory_size;
use crate::model::error::Failure;

/// The overlay upper directory, relative to the container's directory.
const OVERLAY_UPPER_DIR: &str = "upper";

impl Actions {
    /// Size of a container's writable layer, in bytes.
    pub(crate) async fn writable_layer_size(&self, id: &str) -> Result<u64, Failure> {
        let (actions, id) = (self.clone(), id.to_owned());
        self.run_blocking(move || directory_size(&actions.container_dir(&id).join(OVERLAY_UPPER_DIR)))
            .await
    }

    /// Sizes of several containers' writable layers, in bytes.
    pub(crate) async fn writable_layer_sizes(&self, ids: Vec<String>) -> Result<Vec<u64>, Failure> {
        let actions = self.clone();
        self.run_blocking(move || {
            let sizes = ids
                .iter()
                .map(|id| directory_size(&actions.container_dir(id).join(OVERLAY_UPPER_DIR)));
            sizes.collect()
        })
        .await
    }

    /// Image sizes in bytes, by image ID.
    pub(crate) async fn image_sizes(&self) -> Result<BTreeMap<String, u64>, Failure> {
        let images = self.with_image_store(ImageStore::list_existing).await?;
        Ok(images.into_iter().map(|image| (image.id, image.size)).collect_map())
    }

    /// Bytes of the layers of all images, each counted once.
    pub(crate) async fn layers_size(&self) -> Result<u64, Failure> {
        let shared = Arc::clone(&self.shared);
        self.run_blocking(move || shared.images.layers_size()).await
    }
}
