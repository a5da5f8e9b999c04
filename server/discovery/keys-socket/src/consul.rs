//! Discovery and keys in Consul's HTTP API, below `/v1/`. Each container is a node, and its own agent.
//!
//! ```text
//!   route ─┬► lists ► answers ► catalog                what the caller sees, with blocking queries
//!          ├► agent ► registry ► engine ► announcer    what it registers, with checks
//!          └► kv ► store                               its own keys
//! ```

mod agent;
mod answers;
mod checks;
mod definition;
mod documents;
mod host_port;
mod kv;
mod lists;
mod query;
mod registry;
mod unserved;

use berth_access::{LocalUser, audit};
use berth_services::registrations::Services;
use berth_wire::access::{KEYS_HOST, KEYS_PORT};
use berth_wire::registration::details::CheckStatus;
use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use percent_encoding::percent_decode_str;
use serde::Serialize;

use crate::caller::{Caller, Host};
use crate::register::read_body;
use crate::response::{KeysError, Response, full};
pub(crate) use answers::Answers;
pub(crate) use checks::run_checks;
pub use host_port::ConsulPort;
pub(crate) use host_port::serve_host;
pub(crate) use kv::KeyValues;
use lists::{List, StateFilter};
use query::Query;
pub(crate) use registry::Registry;

/// Begins the path of every route.
pub(crate) const PREFIX: &str = "/v1/";
const DATACENTER: &str = "dc1";
/// A larger request gets 413.
const MAX_BODY_BYTES: usize = 16 << 10;

/// What a request asks for, unless that is keys. IDs and names are decoded.
#[derive(Debug, PartialEq, Eq)]
enum Route<'a> {
    List(List),
    Datacenters,
    Leader,
    Agent,
    OwnServices,
    OwnChecks,
    Write(Write<'a>),
}

#[derive(Debug, PartialEq, Eq)]
enum Write<'a> {
    Register,
    Deregister(&'a str),
    ServiceMaintenance(&'a str),
    NodeMaintenance,
    RegisterCheck,
    DeregisterCheck(&'a str),
    /// Without a status, the body has it.
    Check(&'a str, Option<CheckStatus>),
}

impl<'a> Route<'a> {
    /// Parses what follows [`PREFIX`]. An ID may have slashes.
    fn parse(path: &'a str) -> Option<Self> {
        let after = |prefix: &str| path.strip_prefix(prefix);
        let list = |prefix, list: fn(String) -> List| after(prefix).map(|name| Self::List(list(name.to_owned())));
        let check = |prefix, status| after(prefix).map(|id| Self::Write(Write::Check(id, status)));
        Some(match path {
            "catalog/services" => Self::List(List::Services),
            "catalog/nodes" => Self::List(List::Nodes),
            "catalog/datacenters" => Self::Datacenters,
            "status/leader" => Self::Leader,
            "agent/self" => Self::Agent,
            "agent/services" => Self::OwnServices,
            "agent/checks" => Self::OwnChecks,
            "agent/service/register" => Self::Write(Write::Register),
            "agent/check/register" => Self::Write(Write::RegisterCheck),
            "agent/maintenance" => Self::Write(Write::NodeMaintenance),
            _ => list("health/service/", List::Health)
                .or_else(|| list("catalog/service/", List::Catalog))
                .or_else(|| list("health/checks/", List::Checks))
                .or_else(|| after("health/state/").map(|state| Self::List(List::State(StateFilter::parse(state)))))
                .or_else(|| after("agent/check/deregister/").map(|id| Self::Write(Write::DeregisterCheck(id))))
                .or_else(|| after("agent/service/deregister/").map(|id| Self::Write(Write::Deregister(id))))
                .or_else(|| after("agent/service/maintenance/").map(|id| Self::Write(Write::ServiceMaintenance(id))))
                .or_else(|| check("agent/check/pass/", Some(CheckStatus::Passing)))
                .or_else(|| check("agent/check/warn/", Some(CheckStatus::Warning)))
                .or_else(|| check("agent/check/fail/", Some(CheckStatus::Critical)))
                .or_else(|| check("agent/check/update/", None))?,
        })
    }

    fn method(&self) -> &'static str {
        if matches!(self, Self::Write(_)) { "PUT" } else { "GET" }
    }
}

/// Why a request failed. As with Consul, the body is plain text. npm's client shows it only below 80 bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refusal(StatusCode, String);

impl Refusal {
    fn invalid(text: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, text.into())
    }

    fn denied(text: impl Into<String>) -> Self {
        Self(StatusCode::FORBIDDEN, text.into())
    }

    fn failed(text: impl Into<String>) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, text.into())
    }

    fn wrong_method(method: &Method, allowed: &str) -> Self {
        let text = format!("method {method} not allowed: use {allowed}");
        Self(StatusCode::METHOD_NOT_ALLOWED, text)
    }

    pub(crate) fn into_response(self) -> Response {
        let mut response = Response::new(full(self.1.into()));
        *response.status_mut() = self.0;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }
}

impl From<&KeysError> for Refusal {
    fn from(error: &KeysError) -> Self {
        let status = match error.status {
            StatusCode::UNAUTHORIZED => StatusCode::FORBIDDEN,
            StatusCode::SERVICE_UNAVAILABLE => StatusCode::INTERNAL_SERVER_ERROR,
            other => other,
        };
        Self(status, error.body.cause.clone())
    }
}

impl From<KeysError> for Refusal {
    fn from(error: KeysError) -> Self {
        Self::from(&error)
    }
}

/// A container, or else a program on the host.
#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub(crate) host: &'a Host,
    pub(crate) answers: &'a Answers,
    pub(crate) container: Option<&'a Caller>,
}

fn to_json(document: &impl Serialize, is_pretty: bool) -> Bytes {
    let json = if is_pretty {
        serde_json::to_vec_pretty(document)
    } else {
        serde_json::to_vec(document)
    };
    // Serializing strings and numbers cannot fail.
    json.unwrap_or_default().into()
}

fn json_response(body: Bytes) -> Response {
    let mut response = Response::new(full(body));
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

pub(crate) async fn respond(client: Client<'_>, request: Request<Incoming>) -> Response {
    let (head, body) = request.into_parts();
    let path = percent_decode_str(head.uri.path()).decode_utf8_lossy();
    let path = path.strip_prefix(PREFIX).unwrap_or_default();
    let (allowed, result) = if kv::is_route(path) {
        (kv::METHODS, Box::pin(kv::respond(client.container, &head, body)).await)
    } else if let Some(route) = Route::parse(path) {
        (route.method(), serve(client, route, &head, body).await)
    } else {
        let body = Box::pin(read_limited(body, MAX_BODY_BYTES)).await;
        return unserved::route(&head, &body.unwrap_or_default()).into_response();
    };

    let refusal = match result {
        Ok(response) => return response,
        Err(refusal) => refusal,
    };
    if let Some(caller) = client.container
        && matches!(refusal.0, StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS)
    {
        audit::Request::new(&caller.client_info(), "http", head.uri.path()).log_denial(&refusal.1);
    }
    let mut response = refusal.into_response();
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    }
    response
}

async fn serve(client: Client<'_>, route: Route<'_>, head: &Parts, body: Incoming) -> Result<Response, Refusal> {
    // Closing a connection with unread data resets it, and the client might not see an error.
    let body = if head.method == Method::GET {
        Bytes::new()
    } else {
        Box::pin(read_limited(body, MAX_BODY_BYTES)).await?
    };
    if head.method != route.method() {
        return Err(Refusal::wrong_method(&head.method, route.method()));
    }

    let mut query = Query::parse(head.uri.query())?;
    query.selection.is_local_user = head.extensions.get::<LocalUser>().is_some();
    let is_pretty = query.selection.is_pretty;
    Ok(json_response(match route {
        Route::List(list) => return answers::respond(client, list, query).await,
        Route::Write(write) => {
            let text = "this port only reads: a container registers at keys.berth.internal:2379";
            let caller = client.container.ok_or_else(|| Refusal::denied(text))?;
            Box::pin(agent::write(caller, write, &query, &body)).await?;
            return Ok(Response::new(full(Bytes::new())));
        }
        Route::Datacenters => to_json(&[DATACENTER], is_pretty),
        Route::Leader => {
            let cache = &client.host.services;
            let is_current = |services: &Services| services.stale_since().is_none();
            let has_leader = cache.with_cached_services(|services| services.is_some_and(is_current));
            let leader = if has_leader {
                format!("{KEYS_HOST}:{KEYS_PORT}")
            } else {
                String::new()
            };
            to_json(&leader, is_pretty)
        }
        Route::Agent => agent::describe(client.container, is_pretty),
        Route::OwnServices => agent::services(client.container, is_pretty),
        Route::OwnChecks => agent::checks(client.container, is_pretty),
    }))
}

async fn read_limited(body: Incoming, max_bytes: usize) -> Result<Bytes, Refusal> {
    read_body(body, max_bytes).await.map_err(|error| match error.status {
        StatusCode::PAYLOAD_TOO_LARGE => Refusal(error.status, format!("a request has at most {max_bytes} bytes")),
        _ => error.into(),
    })
}

#[cfg(test)]
mod tests;
