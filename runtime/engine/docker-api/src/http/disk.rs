//! `GET /system/df`: disk usage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_engine::{Container, Image, Volume, clock};
use berth_wire::docker::{DiskUsage, DiskVolume, DiskVolumeUsage, ImageSummary};
use http::StatusCode;

use super::containers::{add_sizes, saturating_i64};
use super::{Api, ApiResult, json, volumes};
use crate::documents;
use crate::error::Failure;

pub(crate) async fn usage(api: &Arc<Api>) -> ApiResult {
    let containers = api.engine.containers().list().await?;
    let images = api.engine.images().list_existing().await?;
    let names = api.engine.images().ids_by_name().await?;
    let images = image_usage(&images, &containers);

    let now = clock::now();
    let rows = containers
        .iter()
        .map(|container| documents::container_summary(container, names.display_name(container), now));
    let mut rows: Vec<_> = rows.collect();
    add_sizes(api, &mut rows).await?;

    let build_cache = api.engine.images().build_cache().await?;
    json(
        StatusCode::OK,
        &DiskUsage {
            layers_size: saturating_i64(api.engine.images().layers_size().await?),
            containers: rows,
            volumes: volume_usage(api).await?,
            images,
            builder_size: build_cache.iter().map(|entry| entry.size).sum(),
            build_cache,
        },
    )
}

/// All images, with their shared sizes and the numbers of containers that use them.
fn image_usage(images: &[Image], containers: &[Arc<Container>]) -> Vec<ImageSummary> {
    let mut containers_per_image: BTreeMap<&str, i64> = BTreeMap::new();
    for id in containers.iter().flat_map(|container| container.image_ids()) {
        *containers_per_image.entry(id).or_default() += 1;
    }
    let mut images_per_layer: BTreeMap<&str, u64> = BTreeMap::new();
    // An image can have the same layer twice.
    for layer in images.iter().flat_map(|image| BTreeSet::from_iter(&image.layers)) {
        *images_per_layer.entry(layer).or_default() += 1;
    }

    let rows = images.iter().map(|image| {
        let mut row = super::images::image_summary(image, image.names.clone(), image.digests.clone());
        row.containers = containers_per_image.get(image.id.as_str()).copied().unwrap_or_default();
        // Shared size is all or nothing: an image counts as shared only if other images use all its layers.
        let is_shared = image.layers.iter().all(|layer| images_per_layer[layer.as_str()] > 1);
        row.shared_size = if is_shared { saturating_i64(image.size) } else { 0 };
        row
    });
    rows.collect()
}

/// All volumes, with their sizes and reference counts.
async fn volume_usage(api: &Arc<Api>) -> Result<Vec<DiskVolume>, Failure> {
    let used = api.engine.volumes().containers_by_volume().await?;
    let known = api.engine.volumes().sizes().await?;
    let row = |(volume, size): (Volume, u64)| {
        let document = volumes::volume_resource(api, &volume);
        DiskVolume {
            created_at: document.created_at,
            driver: document.driver,
            labels: document.labels,
            mountpoint: document.mountpoint,
            options: None,
            scope: document.scope,
            usage_data: DiskVolumeUsage {
                ref_count: used
                    .get(&volume.name)
                    .map_or(0, |users| saturating_i64(users.len() as u64)),
                size: saturating_i64(size),
            },
            name: document.name,
        }
    };
    Ok(known.into_iter().map(row).collect())
}
