//! v2 authentication and authorization, against the last published users and roles.
//!
//! As in etcd, keys, users, roles and membership changes are protected; machines, statistics, version, health
//! and metrics are public. The lock and leader modules use the permissions of the keys that hold their
//! queues.

pub(crate) mod api;
mod basic;
mod documents;
mod passwords;
#[cfg(test)]
mod tests;

use crate::budget::{Account, ConnectionClass};
use crate::requests::{Published, Shared};
use crate::v2::error::KeysError;
use crate::v2::keys_parse::{KeysRequest, request_error};
use crate::v2::{App, hosts_key};
use basic::BasicAuth;
use berth_store::{Access, Auth, Kind, ROOT, User, code};
use http::{Extensions, HeaderMap, Method};
use std::sync::Arc;

pub(crate) use passwords::{MAX_PASSWORD_BYTES, Passwords};

/// Request extension with the verified client certificate's common name, used as the user name if there are
/// no other credentials.
#[derive(Clone, Debug)]
pub(crate) struct CertificateName(pub(crate) Arc<str>);

/// The credentials presented by a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestCredentials<'a> {
    headers: &'a HeaderMap,
    cert_name: Option<&'a str>,
    account: Option<&'a Arc<Account>>,
}

impl<'a> RequestCredentials<'a> {
    pub(crate) fn new(headers: &'a HeaderMap, extensions: &'a Extensions) -> RequestCredentials<'a> {
        RequestCredentials {
            headers,
            cert_name: extensions.get::<CertificateName>().map(|name| &*name.0),
            account: extensions.get(),
        }
    }

    fn promote(&self, class: ConnectionClass) {
        self.account.inspect(|account| account.promote(class));
    }
}

/// The authenticated identity of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Principal {
    /// A client without credentials.
    Guest,
    /// An authenticated user.
    User(Arc<User>),
}

impl Principal {
    fn is_allowed(&self, auth: &Auth, path: &[u8], access: Access, recursive: bool) -> bool {
        match self {
            Principal::Guest => auth.permits_guest(path, access),
            Principal::User(user) => auth.permits(user, path, access, recursive),
        }
    }
}

/// A keys request that has passed authorization.
#[derive(Debug)]
pub(crate) struct AuthorizedRequest {
    pub(crate) request: KeysRequest,
    /// For a watch, rechecks permissions while it stays open.
    pub(crate) guard: Option<Box<WatchGuard>>,
}

/// Closes a watch when its client loses read permission.
#[derive(Debug)]
pub(crate) struct WatchGuard {
    principal: Principal,
    path: Box<[u8]>,
    recursive: bool,
    /// The auth state version at the last check.
    auth_version: u64,
}

impl WatchGuard {
    /// Whether the client may still receive events: its roles allow it, and its password has not changed.
    pub(crate) fn permits(&mut self, shared: &Shared) -> bool {
        let published = shared.published.load();
        let auth = published.view.auth();
        if auth.fingerprint() == self.auth_version {
            return true;
        }
        let principal = match &self.principal {
            Principal::Guest => Some(Principal::Guest),
            Principal::User(before) => auth
                .user(&before.name)
                .filter(|now| now.hash == before.hash)
                .map(|now| Principal::User(Arc::clone(now))),
        };
        let is_allowed =
            |principal: &Principal| principal.is_allowed(auth, &self.path, Access::Read, self.recursive);
        let permitted = !auth.is_enabled() || principal.as_ref().is_some_and(is_allowed);
        self.auth_version = auth.fingerprint();
        permitted
    }
}

/// Authorizes a keys request for `path` as requested. May wait for password verification.
pub(crate) async fn authorize(
    app: &App,
    credentials: RequestCredentials<'_>,
    path: &[u8],
    request: KeysRequest,
) -> Result<AuthorizedRequest, KeysError> {
    if is_host(app, credentials) {
        return Ok(AuthorizedRequest { request, guard: None });
    }
    check_reserved_keys(app, path, &request)?;
    let (published, principal) = principal(app, credentials).await?;
    check_permission(published.view.auth(), principal, path, request)
}

/// Whether the request carries a valid host key.
fn is_host(app: &App, credentials: RequestCredentials<'_>) -> bool {
    let key = app.hosts_key.as_ref();
    let is_host = key.is_some_and(|key| key.authenticates(credentials.headers));
    if is_host {
        credentials.promote(ConnectionClass::Host);
    }
    is_host
}

/// Authenticates before a large body is read, so that the upload gets the right memory allowance.
pub(crate) async fn classify(app: &App, credentials: RequestCredentials<'_>) {
    if !is_host(app, credentials) {
        // Invalid credentials are rejected after the body is read.
        drop(principal(app, credentials).await);
    }
}

fn check_reserved_keys(app: &App, path: &[u8], request: &KeysRequest) -> Result<(), KeysError> {
    let (access, recursive) = required_access(request);
    app.hosts_key
        .as_ref()
        .map_or(Ok(()), |_| hosts_key::check(path, access, recursive))
}

/// Synchronously authorizes a request that has no password.
pub(crate) fn authorize_without_password(
    app: &App,
    cert_name: Option<&str>,
    path: &[u8],
    request: KeysRequest,
) -> Result<AuthorizedRequest, KeysError> {
    check_reserved_keys(app, path, &request)?;
    let published = app.handle.shared.published.load();
    let auth = published.view.auth();
    let principal = if auth.is_enabled() {
        by_certificate(auth, cert_name)
    } else {
        Principal::Guest
    };
    check_permission(auth, principal, path, request)
}

/// Authorizes access to several keys, each given as (path, access, recursive).
pub(crate) async fn authorize_all(
    app: &App,
    credentials: RequestCredentials<'_>,
    accesses: &[(&[u8], Access, bool)],
) -> Result<(), KeysError> {
    if is_host(app, credentials) {
        return Ok(());
    }
    if app.hosts_key.is_some() {
        for (path, access, recursive) in accesses {
            hosts_key::check(path, *access, *recursive)?;
        }
    }
    let (published, principal) = principal(app, credentials).await?;
    let auth = published.view.auth();
    let is_allowed = |(path, access, recursive): &(&[u8], Access, bool)| {
        principal.is_allowed(auth, path, *access, *recursive)
    };
    if auth.is_enabled() && !accesses.iter().all(is_allowed) {
        return Err(unauthorized());
    }
    Ok(())
}

/// Authorizes a lock request against the key of its queue.
pub(crate) async fn authorize_lock(
    app: &App,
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
pub(crate) async fn require_root(app: &App, credentials: RequestCredentials<'_>) -> Result<(), KeysError> {
    if is_host(app, credentials) {
        return Ok(());
    }
    let (published, principal) = principal(app, credentials).await?;
    match principal {
        _ if !published.view.auth().is_enabled() => Ok(()),
        Principal::User(user) if user.has_role(ROOT) => Ok(()),
        Principal::User(_) | Principal::Guest => Err(unauthorized()),
    }
}

/// Authenticates a user by Basic auth; `None` without credentials or if auth is disabled.
pub(crate) async fn by_password(app: &App, headers: &HeaderMap) -> Result<Option<Arc<User>>, KeysError> {
    let credentials = RequestCredentials {
        headers,
        cert_name: None,
        account: None,
    };
    Ok(match principal(app, credentials).await?.1 {
        Principal::Guest => None,
        Principal::User(user) => Some(user),
    })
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
        KeysRequest::Get { recursive, .. } | KeysRequest::Watch { recursive, .. } => {
            (Access::Read, *recursive)
        }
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
    let guard = matches!(request, KeysRequest::Watch { .. }).then(|| {
        Box::new(WatchGuard {
            principal,
            path: path.into(),
            recursive,
            auth_version: auth.fingerprint(),
        })
    });
    Ok(AuthorizedRequest { request, guard })
}

/// Authenticates a request and returns the state to authorize against, reloaded after the slow password
/// check. If auth is disabled, every client is a guest.
async fn principal(
    app: &App,
    credentials: RequestCredentials<'_>,
) -> Result<(Arc<Published>, Principal), KeysError> {
    let published = app.handle.published();
    let auth = published.view.auth();
    if !auth.is_enabled() {
        return Ok((published, Principal::Guest));
    }
    match basic::read(credentials.headers) {
        BasicAuth::Absent => {
            let principal = by_certificate(auth, credentials.cert_name);
            Ok((published, principal))
        }
        BasicAuth::Malformed => Err(unauthorized()),
        BasicAuth::Pair { name, password } => {
            let hash = find_user(auth, &name).map(|user| user.hash.clone());
            drop(published);
            let verified = app.passwords.check(&name, &password, hash.as_deref()).await?;
            let published = app.handle.published();
            let user =
                find_user(published.view.auth(), &name).filter(|user| hash.as_ref() == Some(&user.hash));
            match user.map(Arc::clone) {
                Some(user) if verified => {
                    credentials.promote(ConnectionClass::User);
                    Ok((published, Principal::User(user)))
                }
                Some(_) | None => {
                    tracing::debug!(user = ?String::from_utf8_lossy(&name), "wrong user or password");
                    Err(unauthorized())
                }
            }
        }
    }
}

fn find_user<'a>(auth: &'a Auth, name: &[u8]) -> Option<&'a Arc<User>> {
    auth.user(str::from_utf8(name).ok()?)
}

/// As in etcd 3.4, a certificate that matches no user is treated as no credentials.
fn by_certificate(auth: &Auth, cert_name: Option<&str>) -> Principal {
    let user = cert_name.and_then(|name| auth.user(name));
    user.map_or(Principal::Guest, |user| Principal::User(Arc::clone(user)))
}

fn unauthorized() -> KeysError {
    request_error(code::UNAUTHORIZED, "Insufficient credentials").into()
}
