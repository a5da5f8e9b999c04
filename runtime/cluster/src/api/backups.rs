//! The routes under `/berth/backups`.

use std::sync::Arc;

use axum::Router;

use crate::cluster::Cluster;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
}
