//! Authorizes and audits the requests of an access port, and proxies them to the cluster socket.
//!
//! Each request is parsed here and gets a connection of its own, so that none can hide behind another.

mod subjects;

use std::sync::Arc;

use axum::body::Body;
use berth_access::audit;
use berth_access_port::routes;
use berth_wire::access::{ClientInfo, Identity, Role};
use berth_wire::message;
use berth_wire::message::Message;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body::Body as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use self::subjects::Subject;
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
    let mut audited = audit::Request::new(&caller.client, &action, &object);

    let mut request = match authorize(api, caller, request.method().as_str(), path) {
        Ok(Role::Admin) => request,
        Ok(role @ (Role::Deployer | Role::ReadOnly)) => rebuild(request, role, minor, path)?,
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
    // A copy out of a container is a read, but shows as much as a console.
    let is_change = is_change || (request.method() == Method::GET && path.ends_with("/archive"));
    let subject = if is_change {
        subjects::find(api, path).await
    } else {
        Subject::default()
    };
    (audited.project, audited.service) = (&subject.project, &subject.service);
    let mut change = is_change.then(|| AuditedChange {
        request: audited,
        result: "unknown".to_owned(),
    });
    let mut response = cluster_port::proxy(api, request).await?;
    let is_limited = caller.client.identity.projects().is_some();
    if is_limited && change.is_none() && response.status() == StatusCode::FORBIDDEN {
        audited.log_denial("it is outside the grant's projects");
    }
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
    if status == StatusCode::FORBIDDEN {
        "denied".to_owned()
    } else if status >= StatusCode::BAD_REQUEST {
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

    let segments: Vec<&str> = path.split('/').skip(1).collect();
    match (person.role, method, path) {
        _ if caller.is_cross_site => Err(message!("requests from other sites are rejected")),
        (Role::Deployer, "POST", "/grpc" | "/session") => Err(message!(
            "the role deployer cannot use BuildKit. Set DOCKER_BUILDKIT=0, or build with berth"
        )),
        (role @ (Role::Deployer | Role::ReadOnly), ..) if routes::permit(person, method, &segments).is_none() => {
            let limit = person.projects().map(|projects| format!(" for {projects}"));
            let limit = limit.unwrap_or_default();
            Err(message!(
                "the role {role}{limit} cannot {method} {path}. That needs another grant: {}",
                berth_access::grant_remedy("admin")
            ))
        }
        (_, "POST", "/swarm/leave" | "/berth/authority") => Err(message!(
            "this would close the port before the result is known: run it on the host itself"
        )),
        (role, ..) => Ok(role),
    }
}

/// Rebuilds a request from what was authorized, so that no later parser reads it otherwise. That of `read-only` has no
/// body or upgrade.
fn rebuild(request: Request<Body>, role: Role, minor: u32, path: &str) -> Result<Request<Body>, Failure> {
    // A config is a file, and `read-only` reads no files.
    let omits_data = role == Role::ReadOnly && path.starts_with("/configs");
    let restriction = if omits_data { "berth-omit-data=1&" } else { "" };
    let path = utf8_percent_encode(path, PATH_ESCAPES);
    let query = request.uri().query().unwrap_or_default();
    let uri = format!("/v1.{minor}{path}?{restriction}{query}");

    let mut rebuilt = request;
    if role == Role::ReadOnly {
        let mut plain = Request::new(Body::empty());
        plain.method_mut().clone_from(rebuilt.method());
        for name in [header::HOST, header::ACCEPT, header::USER_AGENT] {
            let value = rebuilt.headers_mut().remove(&name);
            plain.headers_mut().extend(value.map(|value| (name, value)));
        }
        rebuilt = plain;
    }
    *rebuilt.uri_mut() = uri.parse().map_err(|_| Failure::NoSuchPage)?;
    Ok(rebuilt)
}
