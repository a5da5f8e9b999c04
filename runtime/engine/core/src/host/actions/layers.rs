//! Modifies the files of an image under construction without a container.

use std::path::Path;

use berth_exec::{RootLayers, RootfsMount};
use berth_images::{BuiltLayer, ContainerLayers, PendingImage};

use super::Actions;
use crate::model::error::Failure;

impl Actions {
    /// Runs `work` on an intermediate image's rootfs and captures the changes as a layer. May block.
    pub(crate) fn modify_build_rootfs<T>(
        &self,
        draft: &PendingImage,
        work: impl FnOnce(&RootfsMount) -> Result<T, Failure>,
    ) -> Result<(T, Option<BuiltLayer>), Failure> {
        let images = &self.shared.images;
        let workspace = images.create_build_dir()?;
        let layers = images.pending_image_layers(draft, workspace.path())?;
        let upper = layers.upper.clone();
        let result = work(&mount_build_layers(layers)?)?;
        Ok((result, images.commit_upper_dir(&upper, None)?))
    }

    /// Mounts an intermediate image for reading. `directory` must be empty and outlive the mount. May block.
    pub(crate) fn mount_build_rootfs(&self, draft: &PendingImage, directory: &Path) -> Result<RootfsMount, Failure> {
        mount_build_layers(self.shared.images.pending_image_layers(draft, directory)?)
    }
}

fn mount_build_layers(layers: ContainerLayers) -> Result<RootfsMount, Failure> {
    let layers = layers.without_init_layer();
    let root = RootfsMount::mount(&RootLayers {
        lower: layers.lower,
        upper: layers.upper,
        work: layers.work,
        // Skip overlayfs syncs: the finished layer is synced to disk separately.
        volatile: true,
        label: None,
    });
    Ok(root?)
}
