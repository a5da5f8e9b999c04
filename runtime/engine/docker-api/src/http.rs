//! The routing table of the Docker Engine API. Submodules parse requests, call the engine and render responses.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use self::metrics::write_build_info;
pub use self::system::host_constraint_attributes;
use axum::body::Body;
use berth_buildkit::BuildKit;
use berth_engine::{EngineHandle, TransferSlots};
use berth_tls::CertificateExpiry;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use serde::Serialize;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::config::{AccessPortWatch, ApiConfig, ClusterBackend};
use crate::error::Failure;
use crate::http::params::Params;
use crate::version::{API_MINOR, API_VERSION, MIN_API_MINOR};

pub(crate) use build::{REGISTRY_CONFIG_HEADER, SECRETS_HEADER};
pub(crate) use buildkit::SESSION_ID_HEADER;
pub(crate) use client_socket::ClientSocket;
pub(crate) use cluster_port::ForCluster;
pub(crate) use drain::DrainOnDrop;
pub(crate) use people::FromPerson;
pub(crate) use registry::REGISTRY_AUTH_HEADER;
pub(crate) use session::LINGER_TIMEOUT;
pub(crate) use transfer::HangupHandle;
pub(crate) use upgrade::{Duplex, UpgradedStream};

const JSON_TYPE: &str = "application/json";

mod archive;
mod attach;
mod binds;
mod body;
mod build;
mod buildkit;
mod client_socket;
mod cluster_port;
mod commit;
mod containers;
mod create;
mod disk;
mod distribution;
mod drain;
mod error;
mod events;
mod exec;
mod hosts;
mod image_routes;
mod images;
mod lifecycle;
mod logs;
mod metrics;
mod networks;
mod own_client;
mod params;
mod paths;
mod people;
mod progress;
mod prune;
mod quirks;
mod registry;
mod resize;
mod save_load;
mod search;
mod session;
mod stats;
mod system;
mod top;
mod transfer;
mod tunnel;
mod update;
mod upgrade;
mod volumes;
mod wait;
pub(crate) mod websocket;

/// State shared by all handlers.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) engine: EngineHandle,
    buildkit: BuildKit,
    identity: DaemonInfo,
    /// Limits the number of attached clients. Needed because upgraded connections no longer count towards the
    /// listener's connection limit.
    attach_permits: Arc<Semaphore>,
    /// Limits concurrent archive uploads and downloads.
    transfers: TransferSlots,
    /// Expiry of the TCP listeners' TLS certificate.
    certificate: Option<CertificateExpiry>,
    hosts: Option<Arc<dyn ClusterBackend>>,
    own_problems: Option<fn(EngineHandle, PathBuf) -> crate::config::ProblemsFuture>,
    socket: PathBuf,
    cluster_socket: PathBuf,
    /// Set at shutdown, to disconnect attached clients.
    stop: watch::Sender<bool>,
}

impl Api {
    pub(crate) fn new(engine: EngineHandle, config: &ApiConfig) -> Self {
        let identity = DaemonInfo {
            version: config.version.clone(),
            git_commit: config.git_commit.clone(),
            data_dir: engine.data_dir().to_string_lossy().into_owned(),
            cgroup_version: if engine.host_info().cgroup.is_v2() { "2" } else { "1" },
        };
        Self {
            buildkit: BuildKit::new(engine.clone(), identity.version.clone()),
            engine,
            identity,
            attach_permits: Arc::new(Semaphore::new(MAX_ATTACHED_CLIENTS as usize)),
            transfers: TransferSlots::new(transfer::MAX_TRANSFERS),
            certificate: config
                .tcp
                .as_ref()
                .map(|tcp| CertificateExpiry::watch("engine", &tcp.tls.cert)),
            hosts: config.hosts.clone(),
            own_problems: config.own_problems,
            socket: config.socket.clone(),
            cluster_socket: config.socket.with_file_name(berth_wire::cluster::SOCKET),
            stop: watch::Sender::new(false),
        }
    }

    pub(crate) fn docker_access_port(&self) -> AccessPortWatch {
        let never_open = || watch::channel(None).1;
        self.hosts
            .as_ref()
            .map_or_else(never_open, |hosts| hosts.docker_access_port())
    }

    /// Closes upgraded connections at shutdown. Clients of exited processes get all remaining output; the
    /// others are notified that the output is incomplete.
    pub(crate) async fn close_attached_clients(&self, drain_timeout: Duration) {
        self.stop.send_replace(true);
        let all_permits = self.attach_permits.acquire_many(MAX_ATTACHED_CLIENTS);
        if timeout(drain_timeout, all_permits).await.is_err() {
            tracing::debug!("clients were still attached when the engine stopped");
        }
    }
}

/// Maximum concurrently attached clients. Further ones are rejected.
const MAX_ATTACHED_CLIENTS: u32 = 1024;

/// Daemon details reported by `/version` and `/info`.
#[derive(Debug, Clone)]
struct DaemonInfo {
    version: String,
    git_commit: String,
    data_dir: String,
    cgroup_version: &'static str,
}

type ApiResult = Result<Response<Body>, Failure>;

/// Handles one request and adds the standard response headers.
pub(crate) async fn serve(api: Arc<Api>, request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let version = api.identity.version.clone();
    let is_head = request.method() == Method::HEAD;

    let person = request.extensions().get::<FromPerson>().cloned();
    let result = match (
        own_client::release_error(&api, &request),
        person,
        request.extensions().get(),
    ) {
        (Some(error), ..) => Err(error),
        (None, Some(caller), _) => people::serve(&api, &caller, request).await,
        (None, None, Some(ForCluster)) => cluster_port::proxy(&api, request).await,
        (None, None, None) => route(api, request).await,
    };
    let mut response = result.unwrap_or_else(|failure| error::error_response(&failure));
    if is_head {
        *response.body_mut() = Body::empty();
    }

    let headers = response.headers_mut();
    headers.insert("Api-Version", HeaderValue::from_static(API_VERSION));
    headers.insert("Docker-Experimental", HeaderValue::from_static("false"));
    headers.insert("Ostype", HeaderValue::from_static("linux"));
    if let Ok(server) = HeaderValue::from_str(&format!("Berth/{version} (linux)")) {
        headers.insert(header::SERVER, server);
    }
    Ok(response)
}

/// Dispatches a request to its handler by method and path, without the path's API version prefix.
async fn route(api: Arc<Api>, request: Request<Body>) -> ApiResult {
    let uri = request.uri().clone();
    let path = percent_encoding::percent_decode_str(uri.path()).decode_utf8_lossy();
    let (minor, path) = split_version(&path)?;
    let (method, params) = (request.method().clone(), Params::parse(uri.query().unwrap_or("")));
    let segments: Vec<&str> = path.strip_prefix('/').unwrap_or(path).split('/').collect();

    match (method.as_str(), segments.as_slice()) {
        ("GET" | "HEAD", ["_ping"]) => Ok(system::ping(&api)),
        ("GET", ["version"]) => system::version(&api),
        ("GET", ["metrics"]) => metrics::metrics(&api).await,
        ("GET", ["berth", "crashed"]) => metrics::crashed_containers(&api).await,
        ("GET", ["berth", "client"]) => own_client::download().await,
        ("POST", ["berth", "paths"]) => paths::probe(&api, request).await,
        ("GET" | "POST", ["berth", "binds", name, "local"]) => binds::handle(&api, name, request).await,
        ("GET", ["system", "df"]) => disk::usage(&api).await,
        ("POST", ["build"]) => build::build(&api, &params, request).await,
        ("POST", ["build", "prune"]) => prune::prune_build_cache(&api, &params).await,
        ("GET", ["info"]) => system::info(&api, request.headers()).await,
        ("POST", ["grpc"]) => buildkit::grpc(&api, &params, request),
        ("POST", ["session"]) => buildkit::session(&api, request),
        ("POST", ["auth"]) => registry::login(&api, &params, request).await,
        ("GET", ["distribution", name @ .., "json"]) => distribution::inspect(&api, name, request.headers()).await,
        ("GET", ["events"]) => events::events(&api, &params),

        ("GET", ["containers", "json"]) => containers::list(&api, &params).await,
        ("POST", ["containers", "create"]) => create::create(&api, &params, request).await,
        ("POST", ["containers", "prune"]) => prune::prune_containers(&api, &params).await,
        ("GET", ["containers", id, "json"]) => containers::inspect(&api, id, &params).await,
        ("GET", ["containers", id, "logs"]) => logs::logs(&api, id, &params, request.headers()).await,
        ("GET", ["containers", id, "stats"]) => stats::stats(&api, id, &params).await,
        ("GET", ["containers", id, "top"]) => top::top(&api, id, &params).await,
        ("POST", ["containers", id, "update"]) => update::update(&api, id, request).await,
        ("POST", ["containers", id, "start"]) => lifecycle::start(&api, id, minor, &params, request).await,
        ("POST", ["containers", id, "stop"]) => lifecycle::stop(&api, id, &params).await,
        ("POST", ["containers", id, "restart"]) => lifecycle::restart(&api, id, &params).await,
        ("POST", ["containers", id, "kill"]) => lifecycle::kill(&api, id, &params).await,
        ("POST", ["containers", id, "pause"]) => lifecycle::pause(&api, id).await,
        ("POST", ["containers", id, "unpause"]) => lifecycle::unpause(&api, id).await,
        ("POST", ["containers", id, "rename"]) => lifecycle::rename(&api, id, &params).await,
        ("POST", ["containers", id, "maintenance"]) => lifecycle::maintain(&api, id, &params).await,
        ("POST", ["containers", id, "wait"]) => wait::wait(&api, id, &params).await,
        ("POST", ["containers", id, "attach"]) => attach::attach(&api, id, &params, request).await,
        ("GET", ["containers", id, "attach", "ws"]) => websocket::attach(&api, id, &params, request).await,
        ("POST", ["containers", id, "tunnel", port]) => tunnel::open(&api, id, port, request).await,
        ("POST", ["containers", id, "resize"]) => resize::resize(&api, id, &params).await,
        ("DELETE", ["containers", id]) => lifecycle::remove(&api, id, &params).await,

        ("HEAD", ["containers", id, "archive"]) => archive::stat(&api, id, &params).await,
        ("GET", ["containers", id, "archive"]) => archive::get(&api, id, &params, hangup_handle(&request)).await,
        ("PUT", ["containers", id, "archive"]) => archive::put(&api, id, &params, request).await,
        ("GET", ["containers", id, "export"]) => archive::export(&api, id, hangup_handle(&request)).await,
        ("GET", ["containers", id, "changes"]) => archive::changes(&api, id).await,
        ("POST", ["commit"]) => commit::commit(&api, &params, request).await,

        ("POST", ["containers", id, "exec"]) => exec::create(&api, id, request).await,
        ("POST", ["exec", id, "start"]) => exec::start(&api, id, request).await,
        ("POST", ["exec", id, "resize"]) => exec::resize(&api, id, &params).await,
        ("GET", ["exec", id, "json"]) => exec::inspect(&api, id).await,

        (method, ["images", rest @ ..]) => image_routes::route(&api, method, rest, &params, request).await,

        ("DELETE", ["containers", parent, alias]) => networks::unlink(&api, parent, alias, &params).await,

        (method, ["networks", rest @ ..]) => networks::route(&api, method, rest, &params, request).await,
        // Plugins are unsupported, but clients list them.
        ("GET", ["plugins"]) => json(StatusCode::OK, &[(); 0]),
        ("GET", ["volumes"]) => volumes::list(&api, &params).await,
        ("POST", ["volumes", "create"]) => volumes::create(&api, request).await,
        ("POST", ["volumes", "prune"]) => volumes::prune(&api, &params, minor).await,
        ("GET", ["volumes", name]) => volumes::inspect(&api, name, &params).await,
        ("DELETE", ["volumes", name]) => volumes::remove(&api, name, &params).await,
        (_, [first, ..]) if hosts::CLUSTER_ROUTE_PREFIXES.contains(first) => {
            hosts::handle(&api, &segments, request).await
        }
        (method, segments) => Err(unhandled_route_error(method, segments)),
    }
}

/// The handle for closing a request's connection.
fn hangup_handle(request: &Request<Body>) -> HangupHandle {
    request.extensions().get().cloned().unwrap_or_default()
}

/// dockerd's exact error for a node outside a swarm. Clients match on it.
const NOT_SWARM_MANAGER_MESSAGE: &str = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this \
                          node to swarm and try again.";

/// The error for an unrouted request: unsupported for known Docker routes, otherwise 404.
fn unhandled_route_error(method: &str, segments: &[&str]) -> Failure {
    Failure::Unsupported(match (method, segments) {
        ("POST", ["swarm", "init" | "join"]) => "a Swarm",
        ("POST", ["swarm", "leave"]) => return Failure::NotInSwarm("This node is not part of a swarm"),
        (_, ["swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", ..]) => {
            return Failure::NotInSwarm(NOT_SWARM_MANAGER_MESSAGE);
        }
        ("GET", ["images", "search"]) => "searching for images",
        (_, ["plugins", ..]) => "managing plugins",
        _ => return Failure::NoSuchPage,
    })
}

/// Strips the `/v1.NN` prefix from a path. Without one, the newest API version applies.
fn split_version(path: &str) -> Result<(u32, &str), Failure> {
    let Some((minor, rest)) = path.strip_prefix("/v1.").and_then(|rest| rest.split_once('/')) else {
        return Ok((API_MINOR, path));
    };
    let Ok(number) = minor.parse::<u32>() else {
        return Err(Failure::NoSuchPage);
    };
    let rest = &path[path.len() - rest.len() - 1..];
    match number {
        MIN_API_MINOR..=API_MINOR => Ok((number, rest)),
        ..MIN_API_MINOR => Err(Failure::TooOld(format!("1.{number}"))),
        _ => Err(Failure::TooNew(format!("1.{number}"))),
    }
}

/// Builds a JSON response.
fn json(status: StatusCode, document: &impl Serialize) -> ApiResult {
    Ok(typed_response(status, JSON_TYPE, serde_json::to_vec(document)?))
}

/// Builds a response without a body.
fn empty_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

fn typed_response(status: StatusCode, content_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let kind = HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_api_version_prefix() {
        let check = |path: &str| match split_version(path) {
            Ok((minor, rest)) => format!("{minor} {rest}"),
            Err(failure) => failure.to_string(),
        };
        assert_eq!(check("/info"), "44 /info");
        assert_eq!(check("/v1.41/containers/json"), "41 /containers/json");
        assert_eq!(check("/v1.12/_ping"), "12 /_ping");
        assert_eq!(
            check("/v1.99/info"),
            "client version 1.99 is too new. Maximum supported API version is 1.44"
        );
        assert_eq!(
            check("/v1.11/info"),
            "client version 1.11 is too old. Minimum supported API version is 1.12, please upgrade your client to a newer version"
        );
        assert_eq!(check("/v1.x/info"), "page not found");
    }

    #[test]
    fn unsupported_routes_get_specific_errors() {
        let check =
            |method: &str, path: &str| unhandled_route_error(method, &path.split('/').collect::<Vec<_>>()).to_string();
        assert_eq!(check("POST", "plugins/pull"), "managing plugins is not supported yet");
        assert_eq!(check("GET", "nothing"), "page not found");
        assert_eq!(check("POST", "swarm/leave"), "This node is not part of a swarm");
        for path in ["swarm", "nodes", "services/a", "tasks", "secrets", "configs"] {
            assert!(
                check("GET", path).starts_with("This node is not a swarm manager."),
                "{path}"
            );
        }
    }
}
