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
    INSUFFICIENT_CREDENTIALS, Principal, RequestCredentials, WatchPermissionCheck, authenticate_request, denied,
    unauthorized,
};
use crate::api::error::KeysError;
use crate::api::{AppState, hosts_key};
use crate::client::{Client, Restricted};
use crate::http::timeouts::ConnectionState;
use crate::private_keys;
use crate::v2::keys_parse::KeysRequest;
use berth_store::{Access, Key, Kind, ROOT, View};
use berth_wire::access::is_within;
use berth_wire::message::Message;
use http::{HeaderMap, Method};

/// The key prefix of all locks.
pub(crate) const LOCKS_PREFIX: &[u8] = b"/_etcd/mod/lock/";

/// A keys request that has passed authorization.
#[derive(Debug)]
pub(crate) struct AuthorizedRequest {
    pub(crate) request: KeysRequest,
    /// Set for a watch or quorum read, to recheck the client's read permission against later states.
    pub(crate) guard: Option<Box<WatchPermissionCheck>>,
    /// Set for an ordinary user's listing or watch of a directory with private keys.
    pub(crate) omits_private_keys: bool,
}

/// One key that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyAccess<'a> {
    pub(crate) path: &'a [u8],
    pub(crate) access: Access,
    pub(crate) recursive: bool,
    /// Whether the request treats the key as a directory. etcd's roles ignore this.
    pub(crate) is_directory: bool,
}

impl<'a> KeyAccess<'a> {
    pub(crate) fn read(path: &'a [u8], recursive: bool) -> Self {
        KeyAccess {
            path,
            access: Access::Read,
            recursive,
            is_directory: false,
        }
    }

    pub(crate) fn write(path: &'a [u8], kind: &Kind) -> Self {
        KeyAccess {
            path,
            access: Access::Write,
            recursive: matches!(kind, Kind::Delete { recursive: true, .. }),
            is_directory: matches!(kind, Kind::CreateInOrder(_)) || kind.single_put().is_some_and(|put| put.dir),
        }
    }
}

/// Authorizes a keys request for `path` as requested. May wait for password verification.
pub(crate) async fn authorize(
    app: &AppState,
    credentials: RequestCredentials<'_>,
    path: &[u8],
    request: KeysRequest,
) -> Result<AuthorizedRequest, KeysError> {
    let principal = authenticate_request(app, credentials).await?;
    let view = &app.handle.shared.published.load().view;
    Authorizer {
        app,
        view,
        client: credentials.client,
        principal,
    }
    .check_request(path, request)
}

/// Synchronously authorizes a request that has no credentials in its headers.
pub(crate) fn authorize_without_password(
    app: &AppState,
    state: &ConnectionState,
    path: &[u8],
    request: KeysRequest,
) -> Result<AuthorizedRequest, KeysError> {
    let view = &app.handle.shared.published.load().view;
    let headers = HeaderMap::new();
    let principal = RequestCredentials::on(state, &headers)
        .select(app, false)
        .into_principal(view.auth())?;
    Authorizer {
        app,
        view,
        client: &state.client,
        principal,
    }
    .check_request(path, request)
}

/// Authenticates before a large body is read, so that the upload counts against the user's memory quota
/// rather than the one shared by unauthenticated clients.
pub(crate) async fn authenticate_before_upload(app: &AppState, credentials: RequestCredentials<'_>) {
    // Ignore the result: invalid credentials are rejected later, after the body is read.
    drop(authenticate_request(app, credentials).await);
}

/// Authorizes access to several keys. `action` is for the audit log.
pub(crate) async fn authorize_all(
    app: &AppState,
    credentials: RequestCredentials<'_>,
    action: &str,
    keys: &[KeyAccess<'_>],
) -> Result<(), KeysError> {
    let principal = authenticate_request(app, credentials).await?;
    let view = &app.handle.shared.published.load().view;
    let authorizer = Authorizer {
        app,
        view,
        client: credentials.client,
        principal,
    };
    keys.iter().try_for_each(|key| authorizer.check(action, *key))
}

/// Requires the root role if auth is enabled, and otherwise anybody but a host's ordinary user.
pub(crate) async fn require_root(
    app: &AppState,
    credentials: RequestCredentials<'_>,
    path: &[u8],
) -> Result<(), KeysError> {
    let (principal, client) = (authenticate_request(app, credentials).await?, credentials.client);
    let is_root = match &principal {
        Principal::Host => true,
        Principal::Connection => client.restricted().is_none(),
        Principal::User(user) => user.has_role(ROOT),
        Principal::Guest if has_authentication(app) => false,
        Principal::Guest if client.ordinary_user().is_none() => true,
        Principal::Guest => {
            let cause = client.explain_denied(&format!("use {}", String::from_utf8_lossy(path)));
            client.audit_denial(None, "v2.admin", path, cause.text());
            return Err(denied(cause));
        }
    };
    if !is_root {
        client.audit_denial(principal.user_name(), "v2.admin", path, "it needs the role root");
        return Err(unauthorized());
    }
    Ok(())
}

fn has_authentication(app: &AppState) -> bool {
    app.handle.latest_state().view.auth().is_enabled()
}

/// Authorizes a request that is not for keys or v3.
pub(crate) async fn authorize_route(
    app: &AppState,
    credentials: RequestCredentials<'_>,
    method: &Method,
    path: &[u8],
) -> Result<(), KeysError> {
    let client = credentials.client;
    match client.restricted() {
        Some(restricted) if !is_open_to(restricted, method, path) => {
            let cause = client.explain_denied(&format!("{method} {}", String::from_utf8_lossy(path)));
            client.audit_denial(None, &format!("http.{method}"), path, cause.text());
            Err(denied(cause))
        }
        None if is_status(path) && !has_authentication(app) => Ok(()),
        None if is_root_only(method, path) => require_root(app, credentials, path).await,
        // As in etcd, the log level needs no login. But a host's log is not for its ordinary users to fill.
        None if is_within(path, b"/config") && client.ordinary_user().is_some() => {
            require_root(app, credentials, path).await
        }
        Some(_) | None => Ok(()),
    }
}

/// The allowlist of routes. Locks and elections then check their keys.
fn is_open_to(restricted: Restricted, method: &Method, path: &[u8]) -> bool {
    const FOR_ALL: [&str; 7] = [
        "/version",
        "/health",
        "/livez",
        "/readyz",
        "/v2/members",
        "/v2/machines",
        "/v2/stats/self",
    ];
    // The cluster leaves other projects out of these.
    const FOR_PEOPLE: [&str; 5] = [
        "/ui",
        "/v2/auth/enable",
        "/berth/hosts",
        "/berth/problems",
        "/berth/history",
    ];
    const FOR_READ_ONLY: [&str; 3] = ["/metrics", "/v2/stats", "/berth/members"];
    let is_in = |routes: &[&str]| routes.iter().any(|route| is_within(path, route.as_bytes()));
    let is_listed = is_in(&FOR_ALL)
        || match restricted {
            Restricted::Container => false,
            Restricted::Projects { .. } => is_in(&FOR_PEOPLE),
            Restricted::ReadOnly => is_in(&FOR_PEOPLE) || is_in(&FOR_READ_ONLY),
        };
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    (is_listed && is_read) || is_in(&["/mod/v2/lock", "/mod/v2/leader"])
}

/// Whether a route under `/berth/` only says how the members and the cluster are, as `/metrics` does.
fn is_status(path: &[u8]) -> bool {
    let segments: Vec<&[u8]> = path.split(|byte| *byte == b'/').skip(1).collect();
    matches!(
        segments[..],
        [b"berth", b"members" | b"problems"] | [b"berth", b"hosts", b"problems"] | [b"berth", b"hosts", _, b"health"]
    )
}

/// Whether the path requires root: membership changes and `/berth/` endpoints such as backups. The user and
/// role endpoints check for themselves.
fn is_root_only(method: &Method, path: &[u8]) -> bool {
    let changes = matches!(*method, Method::POST | Method::PUT | Method::DELETE);
    let changes_members = is_within(path, b"/v2/members") && changes;
    changes_members || path.starts_with(b"/berth/")
}

/// A write's name in the audit log.
pub(crate) fn write_action(kind: &Kind) -> &'static str {
    if matches!(kind, Kind::Delete { .. } | Kind::CompareAndDelete { .. }) {
        "v2.delete"
    } else {
        "v2.set"
    }
}

/// Checks the keys of an authenticated request against one state.
struct Authorizer<'a> {
    app: &'a AppState,
    view: &'a View,
    client: &'a Client,
    principal: Principal,
}

impl Authorizer<'_> {
    fn check_request(&self, path: &[u8], request: KeysRequest) -> Result<AuthorizedRequest, KeysError> {
        let mut guard = None;
        match &request {
            KeysRequest::Get { recursive, quorum, .. } => {
                self.check("v2.get", KeyAccess::read(path, *recursive))?;
                if *quorum {
                    guard = WatchPermissionCheck::new(self.view.auth(), &self.principal, path, *recursive);
                }
            }
            KeysRequest::Write { kind, .. } => self.check(write_action(kind), KeyAccess::write(path, kind))?,
            KeysRequest::Watch { recursive, .. } => {
                self.check("v2.watch", KeyAccess::read(path, *recursive))?;
                guard = WatchPermissionCheck::new(self.view.auth(), &self.principal, path, *recursive);
            }
        }

        let lists_private_keys = match &request {
            KeysRequest::Get { key, .. } => private_keys::lie_below(key),
            KeysRequest::Watch { key, recursive, .. } => *recursive && private_keys::lie_below(key),
            KeysRequest::Write { .. } => false,
        };
        Ok(AuthorizedRequest {
            request,
            guard,
            omits_private_keys: lists_private_keys && self.is_ordinary_user(),
        })
    }

    /// Whether the request has the rights of a host's ordinary user. One who logs in has those of the store's user.
    fn is_ordinary_user(&self) -> bool {
        self.principal == Principal::Guest && self.client.ordinary_user().is_some()
    }

    /// Keeps a host's ordinary users from the private keys, whatever the role `guest` allows.
    fn protect_private_keys(&self, wanted: KeyAccess<'_>) -> Result<(), Message> {
        if !self.client.may_be_ordinary_user() {
            return Ok(());
        }
        let key = Key::parse(wanted.path).map_err(|error| error.to_string())?;
        if private_keys::are_reached(self.view, &key, wanted.access) && self.is_ordinary_user() {
            return Err(self.client.explain_denied_key(key.as_bytes(), wanted.access, b""));
        }
        Ok(())
    }

    fn check(&self, action: &str, key: KeyAccess<'_>) -> Result<(), KeysError> {
        self.decide(key).map_err(|cause| {
            self.client
                .audit_denial(self.principal.user_name(), action, key.path, cause.text());
            denied(cause)
        })
    }

    fn decide(&self, key: KeyAccess<'_>) -> Result<(), Message> {
        let KeyAccess {
            path,
            access,
            recursive,
            ..
        } = key;
        if self.principal != Principal::Host {
            hosts_key::deny_access_settings_change(self.view, path, access)?;
            if self.app.hosts_key.is_some() {
                hosts_key::deny_cluster_dir_access(path, access, recursive)?;
            }
        }
        if self.principal == Principal::Connection {
            self.decide_by_connection(key)
        } else if self.principal.is_allowed(self.view.auth(), path, access, recursive) {
            self.protect_private_keys(key)
        } else {
            Err(INSUFFICIENT_CREDENTIALS.into())
        }
    }

    /// Decides for a client whose connection carries its permissions. The error is the cause of the denial.
    fn decide_by_connection(&self, wanted: KeyAccess<'_>) -> Result<(), Message> {
        let key = Key::parse(wanted.path).map_err(|error| error.to_string())?;
        // A container's locks and elections are named like its keys.
        let name = if key.as_bytes().starts_with(LOCKS_PREFIX) {
            // Keep the last slash of the prefix.
            &key.as_bytes()[LOCKS_PREFIX.len() - 1..]
        } else {
            key.as_bytes()
        };

        let may_access = |is_tree| self.client.may_access(name, wanted.access, is_tree);
        let may_access_tree = || may_access(true);
        let may_access_single_key = || may_access(false);
        if may_access_tree() {
            return Ok(());
        }

        // Reading a directory shows its children, so the permission for one key covers only a file. Without that
        // permission the error must not reveal what the key is.
        let is_directory = || {
            self.view
                .get_limited(&key, false, 1)
                .is_ok_and(|node| node.is_none_or(|node| node.dir))
        };
        let is_tree = wanted.recursive || wanted.is_directory || (may_access_single_key() && is_directory());
        if may_access(is_tree) {
            return Ok(());
        }

        let slash: &[u8] = if is_tree || wanted.path.ends_with(b"/") {
            b"/"
        } else {
            b""
        };
        Err(self
            .client
            .explain_denied_key(name, wanted.access, &[name, slash].concat()))
    }
}
