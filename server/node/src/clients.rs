//! The client-facing server. This file lists all URL routes.
//!
//! ```text
//!   listener ──► connection ──► fast_path ──► v2::keys      fast path for simple key requests
//!                     ├───────► hyper ──────► routes ──► v2, v3 as JSON, pages
//!                     ├───────► http2 ──────► v3::grpc
//!                     └───────► streaming                   streaming responses
//! ```

mod connection;
mod fast_path;
#[cfg(test)]
mod fuzz;
mod http2;
mod listener;
mod stall;
mod streaming;

pub(crate) use listener::ServerHandle;

use crate::api::{App, error};
use crate::listen::BoundListener;
use crate::pages::{backup, debug, health, hosts, log_level, metrics, ui, version};
use crate::tls::Tls;
use crate::v2::{auth, leader, lock, members, stats};
use axum::Router;
use axum::routing::any;
use connection::PortService;
use std::sync::Arc;

/// All routes except `/v2/keys`, the hot path, and `/berth/transaction`, which reads its body the same way.
/// `PortService` passes those directly to `keys::respond` and `transaction::respond`. The handlers reject
/// unsupported methods with etcd's messages.
fn routes(app: Arc<App>) -> Router {
    Router::new()
        .route("/v2/members", any(members::members))
        .route("/v2/members/", any(members::members))
        .route("/v2/members/{*rest}", any(members::member))
        .route("/v2/machines", any(members::machines))
        .route("/v2/auth/users", any(auth::api::users))
        .route("/v2/auth/users/", any(auth::api::users))
        .route("/v2/auth/users/{*rest}", any(auth::api::users))
        .route("/v2/auth/roles", any(auth::api::roles))
        .route("/v2/auth/roles/", any(auth::api::roles))
        .route("/v2/auth/roles/{*rest}", any(auth::api::roles))
        .route("/v2/auth/enable", any(auth::api::enable))
        .route("/v2/stats/self", any(stats::self_stats))
        .route("/v2/stats/leader", any(stats::leader))
        .route("/v2/stats/store", any(stats::store))
        .route("/version", any(version::version))
        .route("/health", any(health::health))
        .route("/metrics", any(metrics::metrics))
        .route("/debug/vars", any(debug::vars))
        .route("/berth/backup", any(backup::backup))
        .route("/berth/members", any(members::member_roles))
        .route("/berth/hosts", any(hosts::hosts))
        .route("/berth/hosts/{*path}", any(hosts::page))
        .route("/config/local/log", any(log_level::log_level))
        .route("/ui", any(ui::page))
        .route("/ui/", any(ui::redirect_trailing_slash))
        .route("/ui/{name}", any(ui::file))
        .route("/mod/v2/lock/{*name}", any(lock::lock))
        .route("/mod/v2/leader/{*name}", any(leader::leader))
        .fallback(error::page_not_found)
        .with_state(app)
}

/// Connection limit for the metrics listeners, separate from the client limit and taken from the member's
/// reserved file descriptors. Monitoring needs only a few; further connections wait.
const MAX_METRICS_CONNECTIONS: usize = 64;

/// Routes for the metrics listeners.
fn metrics_routes(app: Arc<App>) -> Router {
    Router::new()
        .route("/health", any(health::health))
        .route("/metrics", any(metrics::metrics))
        .fallback(error::page_not_found)
        .with_state(app)
}

/// Serves `/metrics` and `/health` until shutdown.
pub(crate) fn serve_metrics(listeners: Vec<BoundListener>, tls: Option<&Arc<Tls>>, app: &Arc<App>) -> ServerHandle {
    let shared = Arc::clone(&app.handle.shared);
    let port_service = PortService::metrics(metrics_routes(Arc::clone(app)));
    listener::serve(
        listeners,
        tls,
        port_service,
        shared,
        app.handle.clock,
        MAX_METRICS_CONNECTIONS,
    )
}

/// Serves clients until shutdown.
pub(crate) fn serve_clients(listeners: Vec<BoundListener>, tls: Option<&Arc<Tls>>, app: Arc<App>) -> ServerHandle {
    let shared = Arc::clone(&app.handle.shared);
    let clock = app.handle.clock;
    let routes = routes(Arc::clone(&app));
    let max_connections = shared.limits.connections;
    listener::serve(
        listeners,
        tls,
        PortService::clients(app, routes),
        shared,
        clock,
        max_connections,
    )
}
