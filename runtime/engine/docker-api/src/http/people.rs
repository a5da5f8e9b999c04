//! Authorizes and audits the requests of an access port, and proxies them to the cluster socket.
//!
//! Each request is parsed here and gets a connection of its own, so that none can hide behind another.

use std::sync::Arc;

use axum::body::Body;
use berth_access::audit;
use berth_wire::access::{ClientInfo, Identity, Role};
use berth_wire::message;
use berth_wire::message::Message;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::Body as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::websocket::is_same_origin;
use super::{Api, ApiResult, Params, cluster_port, split_version};
use crate::error::Failure;

const PATH_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');

/// A request extension that marks a request from an access port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FromPerson {
    client: ClientInfo,
    /// Another site made the person's browser send the request, with the person's certificate.
    is_cross_site: bool,
}

impl FromPerson {
    pub(crate) fn new(client: ClientInfo, headers: &HeaderMap) -> Self {
        let is_cross_site = !is_same_origin(headers);
        Self { client, is_cross_site }
    }
}

/// Logs a change when it is dropped, so also if the client leaves before the response.
struct AuditedChange<'a> {
    request: audit::Request<'a>,
    result: String,
}

impl Drop for AuditedChange<'_> {
    fn drop(&mut self) {
        self.request.log_change(&self.result, None);
    }
}

/// Proxies a request that the person's role allows. Denials, changes and upgrades go to the audit log; reads do not.
pub(super) async fn serve(api: &Arc<Api>, caller: &FromPerson, request: Request<Body>) -> ApiResult {
    let decoded = percent_decode_str(request.uri().path())
        .decode_utf8_lossy()
        .into_owned();
    let (minor, path) = split_version(&decoded)?;
    let action = format!("docker.{}", request.method().as_str().to_ascii_lowercase());
    // Other parameters can hold secrets, as build arguments do.
    let object = match Params::parse(request.uri().query().unwrap_or_default()).get("name") {
        Some(name) => format!("{path}?name={name}"),
        None => path.to_owned(),
    };
    let audited = audit::Request::new(&caller.client, &action, &object);

    let mut request = match authorize(api, caller, request.method().as_str(), path) {
        Ok(Role::Admin) => request,
        Ok(Role::ReadOnly) => plain_read(&request, minor, path)?,
        Err(cause) => {
            audited.log_denial(cause.text());
            let person = &audited.who.1;
            return Err(Failure::Denied(message!("person {person:?}: {}", cause)));
        }
    };

    let client = serde_json::to_vec(&caller.client).unwrap_or_default();
    let client = HeaderValue::from_bytes(&client).map_err(|error| Failure::Denied(error.to_string().into()))?;
    request.headers_mut().insert(berth_access_port::CLIENT_HEADER, client);

    let is_change = !request.method().is_safe() || request.headers().contains_key(header::UPGRADE);
    let mut change = is_change.then(|| AuditedChange {
        request: audited,
        result: "unknown".to_owned(),
    });
    let mut response = cluster_port::proxy(api, request).await?;
    if let Some(change) = &mut change {
        change.result = audit_result(&response);
    }

    // A container's output must never run as a page that has the person's certificate.
    let sandbox = HeaderValue::from_static("sandbox; default-src 'none'");
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, sandbox);
    Ok(response)
}

/// The result of a change for the audit log. A streamed or upgraded response shows only that the change has started.
fn audit_result(response: &Response<Body>) -> String {
    let status = response.status();
    let is_stream = response.body().size_hint().exact().is_none();
    if status >= StatusCode::BAD_REQUEST {
        status.as_str().to_owned()
    } else if is_stream || status.is_informational() {
        "started".to_owned()
    } else {
        "ok".to_owned()
    }
}

/// Returns the role that allows a request, or the cause of its denial. `path` is decoded and has no version.
fn authorize(api: &Api, caller: &FromPerson, method: &str, path: &str) -> Result<Role, Message> {
    let Identity::Person(person) = &caller.client.identity else {
        return Err(message!("this port needs a grant"));
    };
    // The front goes on admitting people while the engine stalls.
    let port = api.docker_access_port().borrow().clone();
    if !port.is_some_and(|port| port.admission.borrow().confirms(person)) {
        return Err(message!(
            "the grant is revoked or expired, or this host cannot confirm it"
        ));
    }
    match (person.role, method, path) {
        _ if caller.is_cross_site => Err(message!("requests from other sites are rejected")),
        (Role::ReadOnly, ..) if !is_read(method, path) => Err(message!(
            "the role read-only cannot {method} {path}. That needs another grant: {}",
            berth_access::grant_remedy("admin")
        )),
        (_, "POST", "/swarm/leave" | "/berth/authority") => Err(message!(
            "this would close the port before the result is known: run it on the host itself"
        )),
        (role, ..) => Ok(role),
    }
}

/// The allowlist of `read-only`. It lacks the GETs that return files or tokens, attach, or call a registry.
fn is_read(method: &str, path: &str) -> bool {
    if !matches!((method, path), ("GET", _) | ("HEAD", "/_ping")) {
        return false;
    }

    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let is_plain = |segment: &&str| !matches!(*segment, "" | "." | "..") && !segment.contains(['?', '#', '%']);
    if !segments.iter().all(is_plain) {
        return false;
    }

    // `docker inspect` tries a name, which may have slashes, as each kind of object, and gives up at a 403.
    matches!(
        segments[..],
        ["_ping" | "version" | "info" | "events" | "metrics" | "plugins"]
            | ["system", "df"]
            | ["containers" | "images", "json"]
            | ["containers", _, "logs" | "stats" | "top" | "changes"]
            | ["exec", _, "json"]
            | ["containers" | "images" | "plugins", _, .., "json"]
            | ["images", _, .., "history"]
            | ["networks" | "volumes" | "nodes" | "services" | "tasks" | "secrets" | "configs"]
            | [
                "networks" | "volumes" | "nodes" | "services" | "tasks" | "secrets" | "configs",
                _
            ]
            | ["services" | "tasks", _, "logs"]
            | ["berth", "logs", _]
            | [
                "berth",
                "hosts" | "crashed" | "placements" | "moves" | "authority" | "network" | "stacks" | "https"
            ]
            | ["berth", "problems" | "history" | "usage" | "logs" | "client"]
            | ["berth", "history" | "https" | "usage", "local"]
            | ["berth", "placements" | "stacks" | "releases" | "deploys" | "drains", _]
            | ["berth", "deploys", _, _]
            | ["berth", "backups", "policies", _]
            | ["berth", "access", "containers"]
            | ["berth", "backups", "restores"]
            | ["berth", "network", "local" | "path"]
            | ["berth", "backups", "status" | "snapshots"]
    )
}

/// Rebuilds a request from what was authorized, without body or upgrade, so that no later parser reads it otherwise.
fn plain_read(request: &Request<Body>, minor: u32, path: &str) -> Result<Request<Body>, Failure> {
    // A config is a file, and `read-only` reads no files.
    let restriction = if path.starts_with("/configs") {
        "berth-omit-data=1&"
    } else {
        ""
    };
    let path = utf8_percent_encode(path, PATH_ESCAPES);
    let query = request.uri().query().unwrap_or_default();

    let mut plain = Request::builder()
        .method(request.method())
        .uri(format!("/v1.{minor}{path}?{restriction}{query}"));
    for name in [header::HOST, header::ACCEPT, header::USER_AGENT] {
        if let Some(value) = request.headers().get(&name) {
            plain = plain.header(name, value);
        }
    }
    plain.body(Body::empty()).map_err(|_| Failure::NoSuchPage)
}
