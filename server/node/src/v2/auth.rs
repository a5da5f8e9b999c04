//! v2 authorization, against the users and roles in the latest applied state.
//!
//! As in etcd, keys, users, roles and membership changes are protected; machines, statistics, version, health
//! and metrics are public. The lock and leader modules use the permissions of the keys that hold their
//! queues.

pub(crate) mod api;
mod documents;
#[cfg(test)]
mod tests;

use crate::api::auth::{
    Principal, RequestCredentials, WatchPermissionCheck, authenticate_by_certificate, authenticate_by_host_key,
    authenticate_request, unauthorized,
};
use crate::api::error::KeysError;
use crate::api::{AppState, hosts_key};
use crate::v2::keys_parse::KeysRequest;
use berth_store::{Access, Auth, Kind, ROOT};
use http::Method;

/// A keys request that has passed authorization.
#[derive(Debug)]
pub(crate) struct AuthorizedRequest {
    pub(crate) request: KeysRequest,
    /// Set for a watch request, to recheck the client's read permission while the watch is open.
    pub(crate) guard: Option<Box<WatchPermissionCheck>>,
}

/// Authorizes a keys request for `path` as requested. May wait for password verification.
pub(crate) async fn authorize(
    app: &AppState,
    credentials: RequestCredentials<'_>,
    path: &[u8],
    request: KeysRequest,
) -> Result<AuthorizedRequest, KeysError> {
    if authenticate_by_host_key(app, credentials) {
        return Ok(AuthorizedRequest { request, guard: None });
    }
    check_reserved_keys(app, path, &request)?;
    let (published, principal) = authenticate_request(app, credentials).await?;
    check_permission(published.view.auth(), principal, path, request)
}

/// Authenticates before a large body is read, so that the upload counts against the user's memory quota
/// rather than the one shared by unauthenticated clients.
pub(crate) async fn authenticate_before_upload(app: &AppState, credentials: RequestCredentials<'_>) {
    if !authenticate_by_host_key(app, credentials) {
        // Ignore the result: invalid credentials are rejected later, after the body is read.
        drop(authenticate_request(app, credentials).await);
    }
}

fn check_reserved_keys(app: &AppState, path: &[u8], request: &KeysRequest) -> Result<(), KeysError> {
    let (access, recursive) = required_access(request);
    app.hosts_key
        .as_ref()
        .map_or(Ok(()), |_| hosts_key::deny_cluster_dir_access(path, access, recursive))
}

/// Synchronously authorizes a request that has no password.
pub(crate) fn authorize_without_password(
    app: &AppState,
    cert_name: Option<&str>,
    path: &[u8],
    request: KeysRequest,
) -> Result<AuthorizedRequest, KeysError> {
    check_reserved_keys(app, path, &request)?;
    let published = app.handle.shared.published.load();
    let auth = published.view.auth();
    let principal = if auth.is_enabled() {
        authenticate_by_certificate(auth, cert_name)
    } else {
        Principal::Guest
    };
    check_permission(auth, principal, path, request)
}

/// Authorizes access to several keys, each given as (path, access, recursive).
pub(crate) async fn authorize_all(
    app: &AppState,
    credentials: RequestCredentials<'_>,
    accesses: &[(&[u8], Access, bool)],
) -> Result<(), KeysError> {
    if authenticate_by_host_key(app, credentials) {
        return Ok(());
    }
    if app.hosts_key.is_some() {
        for (path, access, recursive) in accesses {
            hosts_key::deny_cluster_dir_access(path, *access, *recursive)?;
        }
    }
    let (published, principal) = authenticate_request(app, credentials).await?;
    let auth = published.view.auth();
    let is_allowed =
        |(path, access, recursive): &(&[u8], Access, bool)| principal.is_allowed(auth, path, *access, *recursive);
    if auth.is_enabled() && !accesses.iter().all(is_allowed) {
        return Err(unauthorized());
    }
    Ok(())
}

/// Authorizes a lock request against the key of its queue.
pub(crate) async fn authorize_lock(
    app: &AppState,
    credentials: RequestCredentials<'_>,
    queue: &[u8],
    method: &Method,
) -> Result<(), KeysError> {
    let access = if *method == Method::GET {
        Access::Read
    } else {
        Access::Write
    };
    authorize_all(app, credentials, &[(queue, access, false)]).await
}

/// Requires the root role if auth is enabled.
pub(crate) async fn require_root(app: &AppState, credentials: RequestCredentials<'_>) -> Result<(), KeysError> {
    if authenticate_by_host_key(app, credentials) {
        return Ok(());
    }
    let (published, principal) = authenticate_request(app, credentials).await?;
    match principal {
        _ if !published.view.auth().is_enabled() => Ok(()),
        Principal::User(user) if user.has_role(ROOT) => Ok(()),
        Principal::User(_) | Principal::Guest => Err(unauthorized()),
    }
}

/// Whether the path requires root: membership changes and `/berth/` endpoints such as backups. The user and
/// role endpoints check for themselves.
pub(crate) fn is_root_only(method: &Method, path: &[u8]) -> bool {
    let members = path
        .strip_prefix(b"/v2/members")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"));
    let changes = matches!(*method, Method::POST | Method::PUT | Method::DELETE);
    members && changes || path.starts_with(b"/berth/")
}

/// The access that a request needs, and whether it is recursive.
fn required_access(request: &KeysRequest) -> (Access, bool) {
    match request {
        KeysRequest::Get { recursive, .. } | KeysRequest::Watch { recursive, .. } => (Access::Read, *recursive),
        KeysRequest::Write {
            kind: Kind::Delete { recursive, .. },
            ..
        } => (Access::Write, *recursive),
        KeysRequest::Write { .. } => (Access::Write, false),
    }
}

fn check_permission(
    auth: &Auth,
    principal: Principal,
    path: &[u8],
    request: KeysRequest,
) -> Result<AuthorizedRequest, KeysError> {
    let (access, recursive) = required_access(&request);
    if auth.is_enabled() && !principal.is_allowed(auth, path, access, recursive) {
        return Err(unauthorized());
    }
    let guard = matches!(request, KeysRequest::Watch { .. })
        .then(|| Box::new(WatchPermissionCheck::new(auth, principal, path, recursive)));
    Ok(AuthorizedRequest { request, guard })
}
