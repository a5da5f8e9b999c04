//! Authenticates requests by password, client certificate or the cluster hosts' shared key. Users are looked
//! up in the latest applied state.

pub(crate) mod basic;
mod passwords;
#[cfg(test)]
mod tests;

use crate::api::AppState;
use crate::api::error::{KeysError, request_error};
use crate::budget::{ConnectionClass, ConnectionMemory};
use crate::requests::{PublishedState, SharedNodeState};
use basic::BasicAuth;
use berth_store::{Access, Auth, User, code};
use http::{Extensions, HeaderMap};
use std::collections::BTreeSet;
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
    account: Option<&'a Arc<ConnectionMemory>>,
}

impl<'a> RequestCredentials<'a> {
    pub(crate) fn new(headers: &'a HeaderMap, extensions: &'a Extensions) -> RequestCredentials<'a> {
        RequestCredentials {
            headers,
            cert_name: extensions.get::<CertificateName>().map(|name| &*name.0),
            account: extensions.get(),
        }
    }

    fn raise_connection_class(&self, class: ConnectionClass) {
        self.account.inspect(|account| account.raise_connection_class(class));
    }
}

/// The authenticated identity of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Principal {
    /// A client without credentials.
    Guest,
    /// An authenticated user.
    User(Arc<User>),
}

impl Principal {
    pub(crate) fn is_allowed(&self, auth: &Auth, path: &[u8], access: Access, recursive: bool) -> bool {
        match self {
            Principal::Guest => auth.permits_guest(path, access),
            Principal::User(user) => auth.permits(user, path, access, recursive),
        }
    }
}

/// Rejects giving a user more roles than a permission check can scan quickly. Checked before the proposal, so
/// that older log entries still apply.
pub(crate) fn check_role_count(
    app: &AppState,
    user: &str,
    grant: &[String],
    revoke: &[String],
) -> Result<(), &'static str> {
    const MAX_ROLES_PER_USER: usize = 1_000;
    let published = app.handle.latest_state();
    let roles = published.view.auth().user(user).and_then(|user| user.roles.as_ref());
    let mut held: BTreeSet<&String> = roles.into_iter().flatten().collect();
    let added = grant.iter().filter(|role| !held.contains(role)).count();
    let removed = revoke.iter().filter(|role| held.remove(role)).count();
    if added > removed && roles.map_or(0, Vec::len) + added - removed > MAX_ROLES_PER_USER {
        return Err("auth: a user can have at most 1000 roles");
    }
    Ok(())
}

/// What is needed to recheck an open watch's read permission, so that it can be closed if its client loses access.
#[derive(Debug)]
pub(crate) struct WatchPermissionCheck {
    /// The user's name and password hash; `None` for a guest.
    login: Option<Box<(String, String)>>,
    path: Box<[u8]>,
    recursive: bool,
    /// The version of the users and roles when the watcher's permissions were last checked.
    auth_version: u64,
}

impl WatchPermissionCheck {
    pub(crate) fn new(auth: &Auth, principal: Principal, path: &[u8], recursive: bool) -> WatchPermissionCheck {
        WatchPermissionCheck {
            login: match principal {
                Principal::Guest => None,
                Principal::User(user) => Some(Box::new((user.name.clone(), user.hash.clone()))),
            },
            path: path.into(),
            recursive,
            auth_version: auth.fingerprint(),
        }
    }

    /// Whether the client may still receive events: its roles allow it, and its password has not changed.
    pub(crate) fn is_still_allowed(&mut self, shared: &SharedNodeState) -> bool {
        let published = shared.published.load();
        let auth = published.view.auth();
        if auth.fingerprint() == self.auth_version {
            return true;
        }
        let principal = match self.login.as_deref() {
            None => Some(Principal::Guest),
            Some((name, hash)) => auth
                .user(name)
                .filter(|now| now.hash == *hash)
                .map(|now| Principal::User(Arc::clone(now))),
        };
        let is_allowed = |principal: &Principal| principal.is_allowed(auth, &self.path, Access::Read, self.recursive);
        let permitted = !auth.is_enabled() || principal.as_ref().is_some_and(is_allowed);
        self.auth_version = auth.fingerprint();
        permitted
    }
}

/// Whether the request comes from a container host, i.e. carries the hosts' shared secret key.
pub(crate) fn authenticate_by_host_key(app: &AppState, credentials: RequestCredentials<'_>) -> bool {
    let key = app.hosts_key.as_ref();
    let is_host = key.is_some_and(|key| key.authenticates(credentials.headers));
    if is_host {
        credentials.raise_connection_class(ConnectionClass::Host);
    }
    is_host
}

/// Authenticates a user by Basic auth; `None` without credentials or if auth is disabled.
pub(crate) async fn authenticate_by_password(
    app: &AppState,
    headers: &HeaderMap,
) -> Result<Option<Arc<User>>, KeysError> {
    let credentials = RequestCredentials {
        headers,
        cert_name: None,
        account: None,
    };
    Ok(match authenticate_request(app, credentials).await?.1 {
        Principal::Guest => None,
        Principal::User(user) => Some(user),
    })
}

/// Authenticates a request and returns the state to authorize against, reloaded after the slow password
/// check. If auth is disabled, every client is a guest.
pub(crate) async fn authenticate_request(
    app: &AppState,
    credentials: RequestCredentials<'_>,
) -> Result<(Arc<PublishedState>, Principal), KeysError> {
    let published = app.handle.latest_state();
    let auth = published.view.auth();
    if !auth.is_enabled() {
        return Ok((published, Principal::Guest));
    }
    match basic::parse_basic_auth(credentials.headers) {
        BasicAuth::Absent => {
            let principal = authenticate_by_certificate(auth, credentials.cert_name);
            Ok((published, principal))
        }
        BasicAuth::Malformed => Err(unauthorized()),
        BasicAuth::Pair { name, password } => {
            let hash = find_user(auth, &name).map(|user| user.hash.clone());
            drop(published);
            let verified = app.passwords.check(&name, &password, hash.as_deref()).await?;
            let published = app.handle.latest_state();
            let user = find_user(published.view.auth(), &name).filter(|user| hash.as_ref() == Some(&user.hash));
            match user.map(Arc::clone) {
                Some(user) if verified => {
                    credentials.raise_connection_class(ConnectionClass::User);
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
pub(crate) fn authenticate_by_certificate(auth: &Auth, cert_name: Option<&str>) -> Principal {
    let user = cert_name.and_then(|name| auth.user(name));
    user.map_or(Principal::Guest, |user| Principal::User(Arc::clone(user)))
}

pub(crate) fn unauthorized() -> KeysError {
    request_error(code::UNAUTHORIZED, "Insufficient credentials").into()
}
