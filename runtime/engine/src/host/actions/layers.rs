//! The files of images that are being built, changed without a container.

use std::path::Path;

use berth_exec::{Root, RootLayers};
use berth_images::{BuiltLayer, ContainerLayers, PendingImage};

use super::Actions;
use crate::model::error::Failure;

impl Actions {
    /// Has the files of a draft changed; what was changed is a layer. May block.
    pub(crate) fn modify_build_rootfs<T>(
        &self,
        draft: &PendingImage,
        work: impl FnOnce(&Root) -> Result<T, Failure>,
    ) -> Result<(T, Option<BuiltLayer>), Failure> {
        let images = &self.shared.images;
        let workspace = images.create_build_dir()?;
        let layers = images.pending_image_layers(draft, workspace.path())?;
        let upper = layers.upper.clone();
        let result = work(&mount(layers)?)?;
        Ok((result, images.commit_upper_dir(&upper, None)?))
    }

    /// Mounts the files of a draft to be read; `directory` is empty, and needed as long as the root is. May block.
    pub(crate) fn mount_build_rootfs(&self, draft: &PendingImage, directory: &Path) -> Result<Root, Failure> {
        mount(self.shared.images.pending_image_layers(draft, directory)?)
    }
}

fn mount(mut layers: ContainerLayers) -> Result<Root, Failure> {
    // The topmost one is for containers: it has the places of what is mounted in each.
    if layers.lower.len() > 1 {
        layers.lower.remove(0);
    }
    let root = Root::mount(&RootLayers {
        lower: layers.lower,
        upper: layers.upper,
        work: layers.work,
        // What stays is flushed as a layer.
        volatile: true,
        label: None,
    });
    Ok(root?)
}
