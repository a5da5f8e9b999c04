//! `POST /containers/create`.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::{AssignedIds, is_host_platform};
use berth_wire::docker::{ContainerConfig, CreateRequest, CreateResponse};
use berth_wire::https::HTTPS_LABEL;
use berth_wire::labels::known;
use berth_wire::message::Remedies;
use http::{Request, StatusCode};

use super::params::Params;
use super::{Api, ApiResult, body, json, quirks};
use crate::error::Failure;

pub(crate) async fn create(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    check_platform(params.get_or_empty("platform"))?;
    let request: CreateRequest =
        serde_json::from_value(quirks::migrate_legacy_fields(body::read_json(request).await?))?;
    if request.config == ContainerConfig::default() {
        return Err(Failure::EmptyConfig);
    }
    let name = params
        .get("name")
        .filter(|name| !name.is_empty())
        .map(ToOwned::to_owned);
    let identity = AssignedIds {
        id: assigned_id(params)?,
        image: params.get("berth-image").map(ToOwned::to_owned),
    };
    // Only the cluster's agent assigns IDs: to tasks, and to containers that the router has accepted.
    if identity.id.is_none() {
        check_labels(api, &request.config).await?;
    }
    let created = api.engine.containers().create_with_id(identity, name, request).await?;
    json(
        StatusCode::CREATED,
        &CreateResponse {
            id: created.id,
            warnings: created.warnings,
            remedies: Remedies::default(),
        },
    )
}

/// Rejects the labels that nothing would obey: a route, and an unknown `berth.` label that is not the image's.
async fn check_labels(api: &Api, config: &ContainerConfig) -> Result<(), Failure> {
    let labels = &config.labels;
    if labels.get(HTTPS_LABEL).is_some_and(|routes| !routes.is_empty()) {
        return Err(Failure::RouteWithoutService);
    }

    if labels.keys().any(|name| known::check_name(name).is_err()) {
        let image = api.engine.images().find(&config.image).await?;
        known::check_names(labels, &image.config.labels).map_err(Failure::UnknownLabel)?;
    }
    Ok(())
}

/// The cluster-assigned ID of a container or network. It is used in directory and interface names, so only 64
/// hex digits are accepted.
pub(super) fn assigned_id(params: &Params) -> Result<Option<String>, Failure> {
    let Some(id) = params.get("berth-id") else {
        return Ok(None);
    };
    if id.len() == 64 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return Ok(Some(id.to_owned()));
    }
    Err(Failure::BadParameter {
        name: "berth-id",
        value: id.to_owned(),
    })
}

/// Rejects any platform other than the host's.
pub(super) fn check_platform(platform: &str) -> Result<(), Failure> {
    if is_host_platform(platform) {
        return Ok(());
    }
    Err(Failure::BadParameter {
        name: "platform",
        value: platform.to_owned(),
    })
}
