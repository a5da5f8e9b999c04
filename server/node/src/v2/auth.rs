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

use crate::budget::{Account, Class};
use crate::requests::{Published, Shared};
use crate::v2::error::Failure;
use crate::v2::keys_parse::{KeysRequest, bad};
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
    certified: Option<&'a str>,
    account: Option<&'a Arc<Account>>,
}

impl<'a> RequestCredentials<'a> {
    pub(crate) fn new(headers: &'a HeaderMap, extensions: &'a Extensions) -> RequestCredentials<'a> {
        RequestCredentials {
            headers,
            certified: extensions.get::<CertificateName>().map(|name| &*name.0),
            account: extensions.get(),
        }
    }

    fn promote(&self, class: Class) {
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
    fn may(&self, auth: &Auth, path: &[u8], access: Access, recursive: bool) -> bool {
        match self {
            Principal::Guest => auth.permits_guest(path, access),
            Principal::User(user) => auth.permits(user, path, access, recursive),
        }
    }
}

/// What a request asks for, and may.
#[derive(Debug)]
pub(crate) struct AuthorizedRequest {
    pub(crate) wanted: KeysRequest,
    /// Looks after a watch for as long as it is open.
    pub(crate) guard: Option<Box<WatchGuard>>,
}

/// Ends a watch when its client may not see its events any more.
#[derive(Debug)]
pub(crate) struct WatchGuard {
    who: Principal,
    path: Box<[u8]>,
    recursive: bool,
    /// The state of users and roles that permitted it last.
    seen: u64,
}

impl WatchGuard {
    /// Whether the client may still see events: its roles suffice, and its password is the one that it showed.
    pub(crate) fn permits(&mut self, shared: &Shared) -> bool {
        let published = shared.published.load();
        let auth = published.view.auth();
        if auth.mark() == self.seen {
            return true;
        }
        let who = match &self.who {
            Principal::Guest => Some(Principal::Guest),
            Principal::User(before) => auth
                .user(&before.name)
                .filter(|now| now.hash == before.hash)
                .map(|now| Principal::User(Arc::clone(now))),
        };
        let may = |who: &Principal| who.may(auth, &self.path, Access::Read, self.recursive);
        let permitted = !auth.is_enabled() || who.as_ref().is_some_and(may);
        self.seen = auth.mark();
        permitted
    }
}

/// Lets a request to a key pass, whose path is as it was asked for. Who shows a password may have to wait for it to be checked.
pub(crate) async fn permit(
    app: &App,
    credentials: RequestCredentials<'_>,
    path: &[u8],
    wanted: KeysRequest,
) -> Result<AuthorizedRequest, Failure> {
    if is_host(app, credentials) {
        return Ok(AuthorizedRequest { wanted, guard: None });
    }
    check_cluster(app, path, &wanted)?;
    let (published, who) = who(app, credentials).await?;
    decide(published.view.auth(), who, path, wanted)
}

/// Whether a host of the cluster asks.
fn is_host(app: &App, credentials: RequestCredentials<'_>) -> bool {
    let key = app.hosts_key.as_ref();
    let is_host = key.is_some_and(|key| key.is_shown(credentials.headers));
    if is_host {
        credentials.promote(Class::Host);
    }
    is_host
}

/// Checks the credentials before a long body is read, so that it gets its sender's share of the memory.
pub(crate) async fn classify(app: &App, credentials: RequestCredentials<'_>) {
    if !is_host(app, credentials) {
        // Wrong ones are refused after the body.
        drop(who(app, credentials).await);
    }
}

fn check_cluster(app: &App, path: &[u8], wanted: &KeysRequest) -> Result<(), Failure> {
    let (access, recursive) = uses(wanted);
    app.hosts_key
        .as_ref()
        .map_or(Ok(()), |_| hosts_key::check(path, access, recursive))
}

/// The same for a request without a password, at once.
pub(crate) fn permit_bare(
    app: &App,
    certified: Option<&str>,
    path: &[u8],
    wanted: KeysRequest,
) -> Result<AuthorizedRequest, Failure> {
    check_cluster(app, path, &wanted)?;
    let published = app.handle.shared.published.load();
    let auth = published.view.auth();
    let who = if auth.is_enabled() {
        by_certificate(auth, certified)
    } else {
        Principal::Guest
    };
    decide(auth, who, path, wanted)
}

/// Lets a request to several keys pass: the path of each, how it is used, and whether all below it is too.
pub(crate) async fn permit_all(
    app: &App,
    credentials: RequestCredentials<'_>,
    wanted: &[(&[u8], Access, bool)],
) -> Result<(), Failure> {
    if is_host(app, credentials) {
        return Ok(());
    }
    if app.hosts_key.is_some() {
        for (path, access, recursive) in wanted {
            hosts_key::check(path, *access, *recursive)?;
        }
    }
    let (published, who) = who(app, credentials).await?;
    let auth = published.view.auth();
    let may = |(path, access, recursive): &(&[u8], Access, bool)| who.may(auth, path, *access, *recursive);
    if auth.is_enabled() && !wanted.iter().all(may) {
        return Err(insufficient());
    }
    Ok(())
}

/// Lets a request to a lock pass, which means the key of its queue.
pub(crate) async fn permit_lock(
    app: &App,
    credentials: RequestCredentials<'_>,
    queue: &[u8],
    method: &Method,
) -> Result<(), Failure> {
    let access = if *method == Method::GET {
        Access::Read
    } else {
        Access::Write
    };
    permit_all(app, credentials, &[(queue, access, false)]).await
}

/// Lets only those pass who have the role of root, while credentials count.
pub(crate) async fn require_root(app: &App, credentials: RequestCredentials<'_>) -> Result<(), Failure> {
    if is_host(app, credentials) {
        return Ok(());
    }
    let (published, who) = who(app, credentials).await?;
    match who {
        _ if !published.view.auth().is_enabled() => Ok(()),
        Principal::User(user) if user.has(ROOT) => Ok(()),
        Principal::User(_) | Principal::Guest => Err(insufficient()),
    }
}

/// The user whose name and password the headers show; none while credentials do not count.
pub(crate) async fn by_password(app: &App, headers: &HeaderMap) -> Result<Option<Arc<User>>, Failure> {
    let credentials = RequestCredentials {
        headers,
        certified: None,
        account: None,
    };
    Ok(match who(app, credentials).await?.1 {
        Principal::Guest => None,
        Principal::User(user) => Some(user),
    })
}

/// Whether only root may send a request to this path, beside those to users and roles: what changes the members, and what
/// is Berth's own, such as a backup of everything.
pub(crate) fn is_for_root(method: &Method, path: &[u8]) -> bool {
    let members = path
        .strip_prefix(b"/v2/members")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"));
    let changes = matches!(*method, Method::POST | Method::PUT | Method::DELETE);
    members && changes || path.starts_with(b"/berth/")
}

/// How a request uses its path, and whether all below it, too.
fn uses(wanted: &KeysRequest) -> (Access, bool) {
    match wanted {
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

fn decide(
    auth: &Auth,
    who: Principal,
    path: &[u8],
    wanted: KeysRequest,
) -> Result<AuthorizedRequest, Failure> {
    let (access, recursive) = uses(&wanted);
    if auth.is_enabled() && !who.may(auth, path, access, recursive) {
        return Err(insufficient());
    }
    let guard = matches!(wanted, KeysRequest::Watch { .. }).then(|| {
        Box::new(WatchGuard {
            who,
            path: path.into(),
            recursive,
            seen: auth.mark(),
        })
    });
    Ok(AuthorizedRequest { wanted, guard })
}

/// Finds out who sends a request, and the state by which that is judged. While credentials do not count, everybody is a
/// guest. The check of a password may have to wait: what counts is the state behind it.
async fn who(app: &App, credentials: RequestCredentials<'_>) -> Result<(Arc<Published>, Principal), Failure> {
    let published = app.handle.published();
    let auth = published.view.auth();
    if !auth.is_enabled() {
        return Ok((published, Principal::Guest));
    }
    match basic::read(credentials.headers) {
        BasicAuth::Nothing => {
            let who = by_certificate(auth, credentials.certified);
            Ok((published, who))
        }
        BasicAuth::Malformed => Err(insufficient()),
        BasicAuth::Pair { name, password } => {
            let hash = named(auth, &name).map(|user| user.hash.clone());
            drop(published);
            let proved = app.passwords.check(&name, &password, hash.as_deref()).await?;
            let published = app.handle.published();
            let user = named(published.view.auth(), &name).filter(|user| hash.as_ref() == Some(&user.hash));
            match user.map(Arc::clone) {
                Some(user) if proved => {
                    credentials.promote(Class::User);
                    Ok((published, Principal::User(user)))
                }
                Some(_) | None => {
                    tracing::debug!(user = ?String::from_utf8_lossy(&name), "wrong user or password");
                    Err(insufficient())
                }
            }
        }
    }
}

fn named<'a>(auth: &'a Auth, name: &[u8]) -> Option<&'a Arc<User>> {
    auth.user(str::from_utf8(name).ok()?)
}

/// As in etcd 3.4, a certificate whose name is no user's is as good as none.
fn by_certificate(auth: &Auth, certified: Option<&str>) -> Principal {
    let user = certified.and_then(|name| auth.user(name));
    user.map_or(Principal::Guest, |user| Principal::User(Arc::clone(user)))
}

fn insufficient() -> Failure {
    bad(code::UNAUTHORIZED, "Insufficient credentials").into()
}
