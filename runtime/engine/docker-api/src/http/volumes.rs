//! Volumes: create, list, inspect, remove, prune.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::{Failure as EngineFailure, Volume, clock};
use berth_wire::docker::{PruneVolumesResponse, VolumeCreate, VolumeList, VolumeResource};
use berth_wire::message::Remedies;
use http::{Request, StatusCode};

use super::params::Params;
use super::{Api, ApiResult, body, empty_response, json};
use crate::error::Failure;
use crate::filters::Filters;

const LIST_FILTERS: [&str; 4] = ["dangling", "driver", "label", "name"];
const PRUNE_FILTERS: [&str; 3] = ["all", "label", "label!"];

/// From this minor API version on, prune removes only anonymous volumes by default.
const ANONYMOUS_PRUNE_SINCE_MINOR: u32 = 42;

const VOLUME_DRIVER: &str = "local";

pub(crate) async fn create(api: &Arc<Api>, request: Request<Body>) -> ApiResult {
    let request: VolumeCreate = body::read_json(request).await?;
    if !["", VOLUME_DRIVER, "default"].contains(&request.driver.as_str()) {
        let VolumeCreate { name, driver, .. } = request;
        return Err(Failure::NoSuchObject(format!(
            "create {name}: error looking up volume plugin {driver}: plugin {driver:?} not found"
        )));
    }
    let volumes = api.engine.volumes();
    // A replica that waits for a lost volume would take the new, empty one for it.
    if let Some(hosts) = api.hosts.as_ref().filter(|_| volumes.has_moved(&request.name)) {
        let path = ["berth", "copies", request.name.as_str(), "creatable"];
        let response = hosts.handle(&path, Request::default()).await;
        if let Some(error) = response.filter(|response| !response.status().is_success()) {
            return Ok(error);
        }
    }
    let volume = volumes
        .create(&request.name, request.labels, request.driver_opts)
        .await?;
    json(StatusCode::CREATED, &volume_resource(api, &volume))
}

pub(crate) async fn list(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &LIST_FILTERS)?;
    filters.check_flag("dangling")?;
    let used = api.engine.volumes().containers_by_volume().await?;
    let is_owned = super::prune::ownership_check(api, &filters).await;
    let volumes = api.engine.volumes().list();
    let matches_filters = |volume: &&Volume| {
        let dangling = !used.contains_key(&volume.name) && !is_owned(&volume.name);
        filters.any("name", |part| volume.name.contains(part.as_str()))
            && filters.any("driver", |driver| driver == VOLUME_DRIVER)
            && filters.any("dangling", |value| matches!(value.as_str(), "true" | "1") == dangling)
            && filters.matches_labels(&volume.labels)
    };
    let volumes = volumes
        .iter()
        .filter(matches_filters)
        .map(|volume| volume_resource(api, volume));
    let list = VolumeList {
        volumes: volumes.collect(),
        warnings: None,
        remedies: Remedies::default(),
    };
    json(StatusCode::OK, &list)
}

/// With `berth-cluster` the response says whether the volume is empty: among volumes of the same name, the
/// cluster prefers the one with data.
pub(crate) async fn inspect(api: &Arc<Api>, name: &str, params: &Params) -> ApiResult {
    let volume = api.engine.volumes().find(name)?;
    let document = volume_resource(api, &volume);
    if !params.flag("berth-cluster") {
        return json(StatusCode::OK, &document);
    }
    let is_empty = match tokio::fs::read_dir(&document.mountpoint).await {
        Ok(mut entries) => volume.options.is_empty() && matches!(entries.next_entry().await, Ok(None)),
        Err(_) => false,
    };
    let mut document = serde_json::json!(document);
    document["BerthIsEmpty"] = is_empty.into();
    json(StatusCode::OK, &document)
}

pub(crate) async fn remove(api: &Arc<Api>, name: &str, params: &Params) -> ApiResult {
    match api.engine.volumes().remove(name, params.flag("force")).await {
        Err(EngineFailure::NoSuchVolume(_)) if params.flag("force") => {}
        removed => removed?,
    }
    Ok(empty_response(StatusCode::NO_CONTENT))
}

pub(crate) async fn prune(api: &Arc<Api>, params: &Params, minor: u32) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &PRUNE_FILTERS)?;
    let all = filters.flag("all")?.unwrap_or(minor < ANONYMOUS_PRUNE_SINCE_MINOR);
    let should_prune = |volume: &Volume| {
        (all || volume.anonymous)
            && filters.matches_labels(&volume.labels)
            && filters.matches_negated_labels(&volume.labels)
    };
    let (names, reclaimed) = api.engine.volumes().prune(should_prune).await?;
    let response = PruneVolumesResponse {
        space_reclaimed: reclaimed,
        volumes_deleted: Some(names).filter(|names| !names.is_empty()),
    };
    json(StatusCode::OK, &response)
}

pub(super) fn volume_resource(api: &Arc<Api>, volume: &Volume) -> VolumeResource {
    VolumeResource {
        created_at: clock::render(volume.created),
        driver: VOLUME_DRIVER.to_owned(),
        labels: Some(volume.labels.clone()).filter(|labels| !labels.is_empty()),
        mountpoint: api
            .engine
            .volumes()
            .data_dir(&volume.name)
            .to_string_lossy()
            .into_owned(),
        name: volume.name.clone(),
        options: Some(volume.options.clone()),
        scope: "local".to_owned(),
        usage_data: None,
    }
}
