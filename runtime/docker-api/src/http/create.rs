//! create: a request, its image, a container.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::{Identity, is_own_platform};
use berth_wire::docker::{ContainerConfig, CreateRequest, CreateResponse};
use http::{Request, StatusCode};

use super::params::Params;
use super::{Api, ApiResult, body, json, quirks};
use crate::error::Failure;

pub(crate) async fn create(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    check_platform(params.text("platform"))?;
    let request: CreateRequest = serde_json::from_value(quirks::moved(body::json(request).await?))?;
    if request.config == ContainerConfig::default() {
        return Err(Failure::EmptyConfig);
    }
    let name = params
        .given("name")
        .filter(|name| !name.is_empty())
        .map(ToOwned::to_owned);
    let identity = Identity {
        id: given_id(params)?,
        image: params.given("berth-image").map(ToOwned::to_owned),
    };
    let created = api.engine.containers().create_as(identity, name, request).await?;
    json(
        StatusCode::CREATED,
        &CreateResponse {
            id: created.id,
            warnings: created.warnings,
        },
    )
}

/// The id that the cluster has given a container or a network. It names directories and interfaces, so nothing else passes.
pub(super) fn given_id(params: &Params) -> Result<Option<String>, Failure> {
    let Some(id) = params.given("berth-id") else {
        return Ok(None);
    };
    if id.len() == 64
        && id
            .bytes()
            .all(|letter| matches!(letter, b'0'..=b'9' | b'a'..=b'f'))
    {
        return Ok(Some(id.to_owned()));
    }
    Err(Failure::BadParameter {
        name: "berth-id",
        value: id.to_owned(),
    })
}

/// Only this host's own platform can be had.
pub(super) fn check_platform(platform: &str) -> Result<(), Failure> {
    if is_own_platform(platform) {
        return Ok(());
    }
    Err(Failure::BadParameter {
        name: "platform",
        value: platform.to_owned(),
    })
}
