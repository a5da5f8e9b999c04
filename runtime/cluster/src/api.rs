//! Cluster routes on the host's local socket: Docker's Swarm API, and Berth's own under `/berth`.

mod access_change;
mod container_access;
mod grants;
mod hosts;
mod machines;
mod metrics;
mod network;
mod node_filters;
mod nodes;
mod overview;
mod placement;
mod secrets;
mod service_logs;
mod services;
mod stacks;
mod swarm;
mod volumes;
mod web_ui;

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::FromRequestParts;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use berth_scheduler::report::docker::Filters;
use berth_wire::reasons::ApiError;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode, header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use tower_service::Service as _;

use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::router::filters;
use crate::transport::http::url_encode;

pub use placement::check_label;

/// HTTP router for the cluster API.
#[derive(Debug, Clone)]
pub struct Api(Router);

impl Api {
    /// Creates the HTTP router for the cluster API.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let router = Router::new()
            .route("/swarm", get(swarm::inspect))
            .route("/swarm/init", post(swarm::init))
            .route("/swarm/join", post(swarm::join))
            .route("/swarm/leave", post(swarm::leave))
            .route("/swarm/update", post(swarm::update))
            .route("/nodes", get(nodes::list))
            .route("/nodes/{host}", get(nodes::inspect).delete(nodes::remove))
            .route("/nodes/{host}/update", post(nodes::update))
            .route("/berth/hosts", get(nodes::list_hosts))
            .route("/berth/hosts/{host}", post(nodes::change_host))
            .route("/berth/placements", get(placement::get_placements))
            .route("/berth/placements/{name}", get(placement::get_placements))
            .route("/berth/moves", get(placement::plan_moves).post(placement::request_move))
            .route(
                "/berth/authority",
                get(swarm::get_ca_mismatch_advice).post(swarm::rotate_ca),
            )
            .route("/berth/network", get(network::report).post(network::change_setting))
            .route("/berth/network/local", get(network::local_report))
            .route("/berth/network/path", get(network::path))
            .route("/berth/strategy", post(placement::set_strategy))
            .route("/berth/machines", get(machines::list).post(machines::add))
            .route("/berth/machines/{name}", delete(machines::remove))
            .merge(grants::routes())
            .merge(container_access::routes())
            .merge(services::routes())
            .merge(service_logs::routes())
            .merge(secrets::routes())
            .merge(stacks::routes())
            .merge(volumes::routes());
        Self(router.with_state(cluster))
    }

    /// Handles a request. `path` is already decoded and has no API version prefix. Returns `None` for an unknown route.
    pub async fn handle(mut self, path: &[String], mut request: Request<Bytes>) -> Option<Response> {
        let path: Vec<String> = path.iter().map(|segment| url_encode(segment)).collect();
        let target = format!("/{}?{}", path.join("/"), request.uri().query().unwrap_or_default());
        *request.uri_mut() = target.parse().ok()?;
        let Ok(mut response) = self.0.call(request.map(Body::from)).await;
        if !response.status().is_success() {
            response = to_json_error(response).await?;
        }
        let headers = response.headers_mut();
        // The server that sends the response derives the length from its body.
        headers.remove(header::CONTENT_LENGTH);
        // Handlers return JSON as a `String`, which Axum labels as text.
        if let Some(kind) = headers.get_mut(header::CONTENT_TYPE)
            && kind.as_bytes().starts_with(b"text/plain")
        {
            *kind = HeaderValue::from_static("application/json");
        }
        Some(response)
    }
}

/// Converts Axum's own errors: an unknown route or method becomes `None`, and plain text is wrapped in JSON.
async fn to_json_error(response: Response) -> Option<Response> {
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await.ok()?;
    if body.is_empty() && matches!(status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
        return None;
    }
    let text = || json!({ "message": String::from_utf8_lossy(&body) });
    let document: Value = serde_json::from_slice(&body).unwrap_or_else(|_| text());
    Some((status, document.to_string()).into_response())
}

impl IntoResponse for ClusterError {
    fn into_response(self) -> Response {
        (self.status(), json!({ "message": self.to_string() }).to_string()).into_response()
    }
}

/// The result of an API handler: the JSON response body, or an error.
type ApiResult = Result<String, ClusterError>;

fn json_response(document: &impl Serialize) -> ApiResult {
    serde_json::to_string(document).map_err(|error| ClusterError::internal("writing a response", &error))
}

/// Parses a JSON request body. Axum's `Json` extractor is not used because it requires a content type, which
/// Docker clients do not always send.
fn parse<T: DeserializeOwned>(body: &Bytes) -> Result<T, ClusterError> {
    serde_json::from_slice(body).map_err(|error| ClusterError::bad_request(format!("invalid request body: {error}")))
}

/// Parses the `filters` parameter of a list, which may be empty.
fn parse_filters(text: &str) -> Result<Filters, ClusterError> {
    if text.is_empty() {
        return Ok(Filters::new());
    }
    filters::parse(text).ok_or_else(|| ClusterError::bad_request("invalid filter"))
}

/// A boolean query parameter, by the rules of Docker's API.
#[derive(Debug, Default)]
struct BoolQueryParam(bool);

impl<'de> Deserialize<'de> for BoolQueryParam {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?.trim().to_ascii_lowercase();
        Ok(Self(!matches!(text.as_str(), "" | "0" | "no" | "false" | "none")))
    }
}

#[derive(Debug, Deserialize)]
struct ForceQuery {
    #[serde(default)]
    force: BoolQueryParam,
}

/// Axum extractor for routes that require cluster membership. A host running from a cloned disk is read-only.
#[derive(Debug)]
struct InCluster(Arc<JoinedHost>);

impl FromRequestParts<Arc<Cluster>> for InCluster {
    type Rejection = ClusterError;

    async fn from_request_parts(parts: &mut Parts, cluster: &Arc<Cluster>) -> Result<Self, ClusterError> {
        let message = if parts.uri.path().starts_with("/berth") {
            &ApiError::NoCluster("berth up creates one, berth join joins one").to_string()
        } else {
            // Use Docker's exact wording, because its clients match on this error message.
            "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm \
             and try again."
        };
        let joined = cluster.joined().ok_or_else(|| ClusterError::unavailable(message))?;
        if parts.method != Method::GET {
            joined.identity.require_not_cloned()?;
        }
        Ok(Self(joined))
    }
}
