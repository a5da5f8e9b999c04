//! Decides who handles an HTTP/1.1 request: this server or the store.

use std::sync::Arc;

use berth_wire::access::{KEYS_HOST, KEYS_URL, is_within};
use berth_wire::etcd::{Member, MembersBody};
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;

use crate::caller::Caller;
use crate::forward::Upstream;
use crate::lookup;
use crate::rate::REQUEST_COST;
use crate::register::{self, ServicePort};
use crate::request::{Parameters, key_of};
use crate::response::{KeysError, Response, full, json_line, keys_response};

pub(crate) async fn respond(caller: &Arc<Caller>, upstream: &Upstream, request: Request<Incoming>) -> Response {
    if request.headers().contains_key(AUTHORIZATION) {
        let error = caller.deny("this socket identifies the container: send no password or token");
        return Box::pin(reject(caller, request, &error)).await;
    }
    let (head, body) = request.into_parts();
    let result = route(caller, upstream, &head, body).await;
    result.unwrap_or_else(|error| report(caller, &head, &error))
}

pub(crate) async fn reject(caller: &Caller, request: Request<Incoming>, error: &KeysError) -> Response {
    let (head, body) = request.into_parts();
    // Closing a connection with unread data resets it, and the client might not see the error.
    drop(register::read_form(body).await);
    report(caller, &head, error)
}

fn report(caller: &Caller, head: &Parts, error: &KeysError) -> Response {
    let action = match head.method {
        Method::PUT => "v2.set",
        Method::POST => "v2.create",
        Method::DELETE => "v2.delete",
        _ => "v2.get",
    };
    match key_of(head.uri.path()) {
        Some(key) => caller.audit(action, &key, error),
        None => caller.audit("http", head.uri.path(), error),
    }
    error.to_response(caller.host.setting.store_headers())
}

/// Everything but lookups is boxed, so that their future stays small.
async fn route(caller: &Arc<Caller>, upstream: &Upstream, head: &Parts, body: Incoming) -> Result<Response, KeysError> {
    let directory = caller.host.services.directory();
    let container = caller.container();
    let scope = caller.host.connector.as_ref().map(|_| &container.scope);
    let key = key_of(head.uri.path()).filter(|key| is_within(key.as_bytes(), directory.as_bytes()));
    match (&head.method, key) {
        // For hidden keys, the store names the label that is missing.
        (&Method::GET | &Method::HEAD, Some(key)) if !key[directory.len()..].starts_with("/_") => {
            let parameters = Parameters::new(&[], head.uri.query());
            let recursive = parameters.flag("recursive")?;
            if !scope.is_some_and(|scope| scope.may_read(key.as_bytes(), recursive)) {
                return lookup::respond(caller, key, recursive, &parameters).await;
            }
        }
        (&Method::PUT | &Method::DELETE, Some(key)) => {
            if !scope.is_some_and(|scope| scope.may_write(key.as_bytes(), false))
                && let Some(port) = ServicePort::parse(&key[directory.len()..])
            {
                return Box::pin(register::respond(caller, port, head, body)).await;
            }
        }
        (&Method::GET, None) if scope.is_none() => {
            if let Some(response) = Box::pin(describe_external_store(caller, head.uri.path())).await? {
                return Ok(response);
            }
        }
        _ => {}
    }
    Box::pin(upstream.forward(caller, head.clone(), body)).await
}

/// Serves what clients request before their first lookup.
async fn describe_external_store(caller: &Caller, path: &str) -> Result<Option<Response>, KeysError> {
    let body = match path {
        "/version" => {
            caller.admit(REQUEST_COST).await?;
            json_line(&caller.host.store.version().await?)
        }
        "/v2/machines" => return Ok(Some(Response::new(full(KEYS_URL.into())))),
        "/v2/members" => json_line(&MembersBody {
            members: vec![Member {
                id: "1".to_owned(),
                name: KEYS_HOST.to_owned(),
                peer_urls: Vec::new(),
                client_urls: vec![KEYS_URL.to_owned()],
            }],
        }),
        _ => return Ok(None),
    };
    Ok(Some(keys_response(
        StatusCode::OK,
        caller.host.setting.store_headers(),
        0,
        full(body),
    )))
}
