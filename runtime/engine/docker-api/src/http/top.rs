//! `docker top`: lists a container's processes.

use std::sync::Arc;

use berth_wire::docker::TopResponse;
use http::StatusCode;

use super::params::Params;
use super::{Api, ApiResult, json};

pub(crate) async fn top(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let containers = api.engine.containers();
    let table = containers.processes(id, params.get_or_empty("ps_args")).await?;
    let document = TopResponse {
        titles: table.titles,
        processes: table.rows,
    };
    json(StatusCode::OK, &document)
}
