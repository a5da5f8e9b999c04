//! Prune routes for containers, images and the build cache.

use std::sync::Arc;

use berth_engine::{Container, Image, clock};
use berth_wire::docker::{ImageDeleteItem, PruneBuildResponse, PruneContainersResponse, PruneImagesResponse};
use http::StatusCode;

use super::images::removal_response_item;
use super::params::Params;
use super::{Api, ApiResult, json};
use crate::error::Failure;
use crate::filters::Filters;

const CONTAINER_FILTERS: [&str; 3] = ["label", "label!", "until"];
const IMAGE_FILTERS: [&str; 4] = ["dangling", "label", "label!", "until"];
const BUILD_FILTERS: [&str; 12] = [
    "description",
    "id",
    "inuse",
    "label",
    "label!",
    "mutable",
    "parent",
    "private",
    "shared",
    "type",
    "unused-for",
    "until",
];

/// Parses the `until` filter: only objects created before it are pruned.
pub(super) fn parse_until_filter(filters: &Filters) -> Result<Option<i64>, Failure> {
    let mut values = filters.values("until").into_iter().flatten();
    let (Some(text), None) = (values.next(), values.next()) else {
        return match filters.values("until") {
            None => Ok(None),
            Some(_) => Err(Failure::MultipleUntilFilters),
        };
    };
    let timestamp = clock::parse_since(text, clock::now());
    timestamp.map(Some).ok_or_else(|| Failure::Time(text.clone()))
}

/// Whether a resource has an owner, for the `dangling` filter of a listing, with which scripts prune.
pub(super) async fn ownership_check(api: &Arc<Api>, filters: &Filters) -> impl Fn(&str) -> bool + Send + use<> {
    let mut owners = None;
    if filters.values("dangling").is_some() {
        owners = Some(api.engine.owners(false).await);
    }
    move |resource: &str| owners.as_ref().is_some_and(|owners| owners(resource).is_some())
}

pub(crate) async fn prune_containers(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &CONTAINER_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    let should_prune = |container: &Container| {
        filters.matches_labels(&container.config.labels)
            && filters.matches_negated_labels(&container.config.labels)
            && until.is_none_or(|until| container.created < until)
    };
    let (deleted, reclaimed) = api.engine.containers().prune(should_prune).await?;
    json(
        StatusCode::OK,
        &PruneContainersResponse {
            containers_deleted: Some(deleted).filter(|deleted| !deleted.is_empty()),
            space_reclaimed: reclaimed,
        },
    )
}

pub(crate) async fn prune_images(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &IMAGE_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    // Prune only untagged images, unless `dangling=false`.
    let all = filters
        .values("dangling")
        .is_some_and(|values| values.iter().any(|value| value == "false" || value == "0"));
    let should_prune = |image: &Image| {
        (all || image.names.is_empty())
            && filters.matches_labels(&image.config.labels)
            && filters.matches_negated_labels(&image.config.labels)
            && until.is_none_or(|until| clock::parse_rfc3339(&image.created).is_some_and(|created| created < until))
    };
    let (removed, reclaimed) = api.engine.images().prune(should_prune).await?;
    let items: Vec<ImageDeleteItem> = removed.into_iter().map(removal_response_item).collect();
    json(
        StatusCode::OK,
        &PruneImagesResponse {
            images_deleted: Some(items).filter(|items| !items.is_empty()),
            space_reclaimed: reclaimed,
        },
    )
}

/// Prunes the build cache.
pub(crate) async fn prune_build_cache(api: &Arc<Api>, params: &Params) -> ApiResult {
    Filters::parse(params.get_or_empty("filters"), &BUILD_FILTERS)?;
    let (keys, reclaimed) = api.engine.images().prune_build_cache().await?;
    json(
        StatusCode::OK,
        &PruneBuildResponse {
            caches_deleted: Some(keys).filter(|keys| !keys.is_empty()),
            space_reclaimed: reclaimed,
        },
    )
}
