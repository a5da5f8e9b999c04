//! Who may do what: the check of a request against users and roles, as they were last published.
//!
//! As in etcd, keys, users, roles and the change of members are guarded; machines, statistics, version, health and metrics
//! are open. The lock and leader modules go by the rights on the keys in which they keep their queues.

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

/// The common name of the certificate that a client proved to own; an extension of its requests. It is the name of a user
/// if there are no other credentials.
#[derive(Clone, Debug)]
pub(crate) struct CertificateName(pub(crate) Arc<str>);

/// What a request shows of who sends it.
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

/// Who sends a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Principal {
    /// Somebody without credentials.
    Guest,
    /// Someone who has proved it.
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

/// What a request asks for, and may.
#[derive(Debug)]
pub(crate) struct AuthorizedRequest {
    pub(crate) request: KeysRequest,
    /// Looks after a watch for as long as it is open.
    pub(crate) guard: Option<Box<WatchGuard>>,
}

/// Ends a watch when its client may not see its events any more.
#[derive(Debug)]
pub(crate) struct WatchGuard {
    principal: Principal,
    path: Box<[u8]>,
    recursive: bool,
    /// The state of users and roles that permitted it last.
    auth_version: u64,
}

impl WatchGuard {
    /// Whether the client may still see events: its roles suffice, and its password is the one that it showed.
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

/// Lets a request to a key pass, whose path is as it was asked for. Who shows a password may have to wait for it to be checked.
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

/// Whether a host of the cluster asks.
fn is_host(app: &App, credentials: RequestCredentials<'_>) -> bool {
    let key = app.hosts_key.as_ref();
    let is_host = key.is_some_and(|key| key.authenticates(credentials.headers));
    if is_host {
        credentials.promote(ConnectionClass::Host);
    }
    is_host
}

/// Checks the credentials before a long body is read, so that it gets its sender's share of the memory.
pub(crate) async fn classify(app: &App, credentials: RequestCredentials<'_>) {
    if !is_host(app, credentials) {
        // Wrong ones are refused after the body.
        drop(principal(app, credentials).await);
    }
}

fn check_reserved_keys(app: &App, path: &[u8], request: &KeysRequest) -> Result<(), KeysError> {
    let (access, recursive) = required_access(request);
    app.hosts_key
        .as_ref()
        .map_or(Ok(()), |_| hosts_key::check(path, access, recursive))
}

/// The same for a request without a password, at once.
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

/// Lets a request to several keys pass: the path of each, how it is used, and whether all below it is too.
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

/// Lets a request to a lock pass, which means the key of its queue.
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

/// Lets only those pass who have the role of root, while credentials count.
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

/// The user whose name and password the headers show; none while credentials do not count.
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

/// Whether only root may send a request to this path, beside those to users and roles: what changes the members, and what
/// is Berth's own, such as a backup of everything.
pub(crate) fn is_root_only(method: &Method, path: &[u8]) -> bool {
    let members = path
        .strip_prefix(b"/v2/members")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"));
    let changes = matches!(*method, Method::POST | Method::PUT | Method::DELETE);
    members && changes || path.starts_with(b"/berth/")
}

/// How a request uses its path, and whether all below it, too.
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

/// Finds out who sends a request, and the state by which that is judged. While credentials do not count, everybody is a
/// guest. The check of a password may have to wait: what counts is the state behind it.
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

/// As in etcd 3.4, a certificate whose name is no user's is as good as none.
fn by_certificate(auth: &Auth, cert_name: Option<&str>) -> Principal {
    let user = cert_name.and_then(|name| auth.user(name));
    user.map_or(Principal::Guest, |user| Principal::User(Arc::clone(user)))
}

fn unauthorized() -> KeysError {
    request_error(code::UNAUTHORIZED, "Insufficient credentials").into()
}
