//! The routes under `/berth/backups`.

mod probe;
mod recovery;
mod restores;
mod saving;
mod setting;
mod status;

use std::sync::Arc;

use axum::Router;
use axum::routing::post;

use crate::cluster::Cluster;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .merge(recovery::routes())
        .merge(restores::routes())
        .merge(saving::routes())
        .merge(status::routes())
        .route("/berth/backups/setting", post(setting::change))
        .route("/berth/backups/probe", post(probe::respond))
}
