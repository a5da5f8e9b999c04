//! Cluster routes on the host's local socket: Docker's Swarm API, and Berth's own under `/berth`.

mod access_change;
mod alerts;
mod backups;
mod binds;
mod channel_body;
mod concealment;
mod container_access;
mod deploys;
mod forecast;
mod grants;
mod history;
mod hosts;
mod https;
mod https_reasons;
mod images;
mod inspections;
mod jobs;
mod listeners;
mod log_options;
mod log_search;
mod lost_volumes;
mod machines;
mod metrics;
mod network;
mod node_filters;
mod nodes;
mod old_copies;
mod order;
mod overview;
mod ownership;
mod placement;
mod problems;
mod projects;
mod protection;
mod quorum;
mod registrations;
mod releases;
mod secrets;
mod service_logs;
mod services;
mod specs;
mod stacks;
mod swarm;
mod swarm_options;
mod unreadable;
mod usage;
mod volumes;
mod web_ui;

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::FromRequestParts;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use berth_cluster_model::report::docker::Filters;
use berth_wire::message::{Fragment, Message};
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode, header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use tower_service::Service as _;

use crate::caller::{Limit, client_of};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::router::filters;
use crate::transport::http::url_encode;

pub use placement::check_label;

/// HTTP router for the cluster API.
#[derive(Debug, Clone)]
pub struct Api {
    router: Router,
    cluster: Arc<Cluster>,
}

impl Api {
    /// Creates the HTTP router for the cluster API.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let dockers_routes = Router::new()
            .route("/swarm", get(swarm::inspect))
            .route("/swarm/init", post(swarm::init))
            .route("/swarm/join", post(swarm::join))
            .route("/swarm/leave", post(swarm::leave))
            .route("/swarm/update", post(swarm::update))
            .route("/swarm/unlock", post(swarm::unlock))
            .route("/swarm/unlockkey", get(swarm::unlock_key))
            .route("/nodes", get(nodes::list))
            .route("/nodes/{host}", get(nodes::inspect).delete(nodes::remove))
            .route("/nodes/{host}/update", post(nodes::update));

        let berths_routes = Router::new()
            .route("/berth/hosts", get(nodes::list_hosts))
            .route("/berth/hosts/{host}", post(nodes::change_host))
            .route("/berth/placements", get(placement::get_placements))
            .route("/berth/placements/{name}", get(placement::get_placements))
            .route("/berth/moves", get(placement::plan_moves).post(placement::request_move))
            .route(
                "/berth/authority",
                get(swarm::get_silence_advice).post(swarm::rotate_ca),
            )
            .route("/berth/network", get(network::report).post(network::change_setting))
            .route("/berth/network/local", get(network::local_report))
            .route("/berth/network/path", get(network::path))
            .route("/berth/owned/{host}", get(ownership::inspect))
            .route("/berth/quorum", get(quorum::plan).post(quorum::restore))
            .route("/berth/takeover", post(swarm::keep_copy))
            .route("/berth/strategy", post(placement::set_strategy))
            .route("/berth/https", get(https::report).post(https::change_setting))
            .route("/berth/https/local", get(https_reasons::own_reasons))
            .route("/berth/logging", post(log_options::set))
            .route("/berth/machines", get(machines::list).post(machines::add))
            .route("/berth/machines/{name}", delete(machines::remove));

        // These modules list their routes themselves.
        let router = dockers_routes
            .merge(berths_routes)
            .merge(lost_volumes::routes())
            .merge(problems::routes())
            .merge(alerts::routes())
            .merge(history::routes())
            .merge(usage::routes())
            .merge(log_search::routes())
            .merge(backups::routes())
            .merge(binds::routes())
            .merge(grants::routes())
            .merge(container_access::routes())
            .merge(old_copies::routes())
            .merge(images::routes())
            .merge(inspections::routes())
            .merge(order::routes())
            .merge(deploys::routes())
            .merge(forecast::routes())
            .merge(registrations::routes())
            .merge(releases::routes())
            .merge(services::routes())
            .merge(jobs::routes())
            .merge(listeners::routes())
            .merge(service_logs::routes())
            .merge(secrets::routes())
            .merge(stacks::routes())
            .merge(projects::routes())
            .merge(protection::routes())
            .merge(unreadable::routes())
            .merge(web_ui::routes())
            .merge(volumes::routes());
        Self {
            router: router.with_state(Arc::clone(&cluster)),
            cluster,
        }
    }

    /// Handles a request. `path` is already decoded and has no API version prefix. Returns `None` for an unknown route.
    pub async fn handle(mut self, path: &[String], mut request: Request<Bytes>) -> Option<Response> {
        let path: Vec<String> = path.iter().map(|segment| url_encode(segment)).collect();
        let target = format!("/{}?{}", path.join("/"), request.uri().query().unwrap_or_default());
        *request.uri_mut() = target.parse().ok()?;

        let limit = Limit::of(client_of(request.headers()));
        let Ok(mut response) = self.router.call(request.map(Body::from)).await;
        if !response.status().is_success() {
            response = to_json_error(response, target.starts_with("/berth/")).await?;
        }

        if let Some((projects, joined)) = limit.projects().zip(self.cluster.joined()) {
            response = concealment::conceal_response(&joined.store.snapshot(), projects, &target, response).await?;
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

fn is_docker_cli(headers: &http::HeaderMap) -> bool {
    let client = headers.get(header::USER_AGENT);
    client.is_some_and(|client| client.as_bytes().starts_with(b"Docker-Client/"))
}

/// Turns an error response into one with a JSON body, since Axum's own are plain text. Returns `None` for an unknown
/// route or method. With `has_code`, the body gets a `code` for programs, which Docker's format lacks.
async fn to_json_error(response: Response, has_code: bool) -> Option<Response> {
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await.ok()?;
    // A handler's own 404 has a body.
    if body.is_empty() && matches!(status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
        return None;
    }

    let wrap_text = |_| json!({ "message": String::from_utf8_lossy(&body) });
    let mut document: Value = serde_json::from_slice(&body).unwrap_or_else(wrap_text);
    if has_code && let Some(fields) = document.as_object_mut() {
        let code = match status {
            StatusCode::SERVICE_UNAVAILABLE => "unavailable",
            StatusCode::NOT_FOUND => "not_found",
            StatusCode::CONFLICT => "conflict",
            _ if status.is_client_error() => "rejected",
            _ => "failed",
        };
        fields.entry("code").or_insert(code.into());
    }
    Some((status, document.to_string()).into_response())
}

/// An error response, as in Docker's API.
#[derive(Serialize)]
struct ErrorResponse {
    #[serde(flatten)]
    message: Message,
    /// Only for an error whose code does not follow from its status.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<&'static str>,
}

impl IntoResponse for ClusterError {
    fn into_response(self) -> Response {
        let document = json!(ErrorResponse {
            message: self.to_message(),
            code: (self == Self::NoCluster).then_some("no_cluster"),
        });
        (self.status(), document.to_string()).into_response()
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

/// Axum extractor for routes that require cluster membership. A host running from a cloned disk is read-only.
#[derive(Debug)]
struct InCluster(Arc<JoinedHost>);

impl FromRequestParts<Arc<Cluster>> for InCluster {
    type Rejection = ClusterError;

    async fn from_request_parts(parts: &mut Parts, cluster: &Arc<Cluster>) -> Result<Self, ClusterError> {
        // Use Docker's exact wording, because its clients match on this error message.
        let message = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect \
                       this node to swarm and try again.";
        let joined = match cluster.joined() {
            Some(joined) => joined,
            None if parts.uri.path().starts_with("/berth") => return Err(ClusterError::NoCluster),
            None => return Err(ClusterError::unavailable(message)),
        };
        if parts.method != Method::GET {
            joined.identity.require_not_cloned()?;
        }
        Ok(Self(joined))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn body_of(error: impl IntoResponse, has_code: bool) -> Value {
        let response = to_json_error(error.into_response(), has_code).await.unwrap();
        serde_json::from_slice(&to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap()
    }

    #[tokio::test]
    async fn only_errors_of_own_routes_have_a_code() {
        assert_eq!(body_of(ClusterError::NoCluster, true).await["code"], "no_cluster");
        for (error, code) in [
            (ClusterError::unavailable("no majority"), "unavailable"),
            (ClusterError::not_found("no such host"), "not_found"),
            (ClusterError::conflict("in use"), "conflict"),
            (ClusterError::Internal("broken".into()), "failed"),
        ] {
            let message = error.to_string();
            assert_eq!(body_of(error.clone(), false).await, json!({ "message": message }));
            assert_eq!(body_of(error, true).await, json!({ "message": message, "code": code }));
        }
        assert_eq!(
            body_of((StatusCode::BAD_REQUEST, "invalid query"), true).await["code"],
            "rejected"
        );
    }
}
