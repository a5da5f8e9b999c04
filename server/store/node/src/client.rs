//! The client of a connection. Containers and people get their permissions from it, not from the store's users, so
//! those hold with authentication disabled too.

use crate::budget::ConnectionClass;
use berth_access::{Arrival, LocalUser, PortCaller, audit, grant_remedy};
use berth_etcd3::auth::{Permission, PermissionType};
use berth_etcd3::kv::prefix_end;
use berth_mvcc::Span;
use berth_store::{Access, CallerPermissions};
use berth_wire::access::{ClientInfo, Identity, Person, RESERVED_DIRECTORY, Role, is_within};
use berth_wire::keys_labels::{KEYS_LABEL, KeysLabels};
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::reasons::Reason;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, TryAcquireError};

/// Open v3 calls and watches of one container. Further ones fail with "too many requests".
const MAX_CONTAINER_CALLS: usize = 1_024;

/// v3 writes of one container in the queue that all clients share. Further ones wait outside it.
const MAX_CONTAINER_WRITES: usize = 16;

/// The pace of a container's renewals and watch creations, and how far it may be ahead. Its socket cannot count the
/// messages in a stream.
const STREAMED_REQUEST_INTERVAL: Duration = Duration::from_millis(1);
const MAX_BURST: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) info: ClientInfo,
    /// The v3 keys of a container, or of a person who is no admin.
    ranges: Vec<Permission>,
    limits: Option<Arc<ContainerLimits>>,
    pub(crate) arrival: Arrival,
    /// Set at a host's own client port, unless the client has shown a certificate.
    caller: Option<PortCaller>,
}

/// A client that may use only some routes and methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restricted {
    Container,
    ReadOnly,
    /// A person with a grant for some projects.
    Projects {
        may_write: bool,
    },
}

/// What all connections of a container share.
#[derive(Debug)]
struct ContainerLimits {
    calls: Arc<Semaphore>,
    writes: Semaphore,
    /// When the streamed requests so far are paid for.
    paid_at: Mutex<Instant>,
}

/// A container's name, and the address of its host if that is a gateway.
type ContainerKey = (String, Option<IpAddr>);

/// The containers that have connections.
#[derive(Debug, Default)]
pub(crate) struct ConnectedContainers(Mutex<BTreeMap<ContainerKey, Weak<ContainerLimits>>>);

impl ConnectedContainers {
    fn limits_of(&self, key: ContainerKey) -> Arc<ContainerLimits> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let limits = Arc::new(ContainerLimits {
                calls: Arc::new(Semaphore::new(MAX_CONTAINER_CALLS)),
                writes: Semaphore::new(MAX_CONTAINER_WRITES),
                paid_at: Mutex::new(Instant::now()),
            });
            known.retain(|_, limits| limits.strong_count() > 0);
            known.insert(key, Arc::downgrade(&limits));
            limits
        })
    }
}

impl Client {
    /// The client of a connection that a host has accepted and identified.
    pub(crate) fn new(info: ClientInfo, containers: &ConnectedContainers) -> Client {
        let (ranges, limits) = match &info.identity {
            Identity::Container(scope) => {
                let read = scope.read.iter().map(|entry| entry_range(entry, PermissionType::Read));
                let write = scope
                    .write
                    .iter()
                    .map(|entry| entry_range(entry, PermissionType::ReadWrite));
                (
                    read.chain(write).collect(),
                    Some(containers.limits_of((scope.name.clone(), info.address))),
                )
            }
            Identity::Person(person) if person.projects().is_some() => (project_ranges(person), None),
            Identity::Person(_) => {
                let all = Permission {
                    range_end: "\0".into(),
                    ..entry_range("", PermissionType::Read)
                };
                (vec![all], None)
            }
            Identity::Anonymous | Identity::Host | Identity::Certified(_) => (Vec::new(), None),
        };

        // A gateway has checked the names that its own loopback may use, which differ from this machine's.
        let has_tls = info.url.starts_with("https:");
        let arrival = if has_tls { Arrival::Tls } else { Arrival::Network };
        Client {
            info,
            ranges,
            limits,
            arrival,
            caller: None,
        }
    }

    /// The client of a socket that this process has accepted, before any TLS handshake.
    pub(crate) fn accepted(info: ClientInfo, arrival: Arrival, caller: Option<PortCaller>) -> Client {
        Client {
            info,
            arrival,
            caller,
            ..Client::default()
        }
    }

    /// The client after its handshake. A certificate means what it means in etcd, whichever user presents it.
    pub(crate) fn after_handshake(mut self, identity: Identity, has_certificate: bool) -> Client {
        self.info.identity = identity;
        self.caller.take_if(|_| has_certificate);
        self
    }

    /// All that a gateway knows about its client, for the member that serves it.
    pub(crate) fn into_forwarded(self) -> ClientInfo {
        ClientInfo {
            local_user: self.ordinary_user(),
            ..self.info
        }
    }

    /// Whether [`Client::ordinary_user`] can return one. This costs nothing.
    pub(crate) fn may_be_ordinary_user(&self) -> bool {
        self.info.local_user.is_some() || self.caller.is_some()
    }

    /// The ordinary user of a host who has opened the connection. The first call asks the kernel, so call it only for
    /// a request that such a user may not make.
    pub(crate) fn ordinary_user(&self) -> Option<LocalUser> {
        self.info.local_user.or_else(|| self.caller.as_ref()?.ordinary_user())
    }

    pub(crate) fn restricted(&self) -> Option<Restricted> {
        match &self.info.identity {
            Identity::Container(_) => Some(Restricted::Container),
            Identity::Person(person) if person.projects().is_some() => Some(Restricted::Projects {
                may_write: person.role == Role::Deployer,
            }),
            Identity::Person(Person { role, .. }) => (*role != Role::Admin).then_some(Restricted::ReadOnly),
            Identity::Anonymous | Identity::Host | Identity::Certified(_) => None,
        }
    }

    pub(crate) fn is_person(&self) -> bool {
        matches!(self.info.identity, Identity::Person(_))
    }

    /// Whether the connection alone says who is calling, so that no web page can be behind it unnoticed.
    pub(crate) fn is_identified(&self) -> bool {
        self.info.identity != Identity::Anonymous
    }

    pub(crate) fn connection_class(&self) -> ConnectionClass {
        match self.info.identity {
            Identity::Anonymous => ConnectionClass::Unauthenticated,
            Identity::Host => ConnectionClass::Host,
            // So a project's deployer can fill no more of the store than its containers.
            Identity::Person(Person {
                role: Role::Deployer, ..
            }) => ConnectionClass::Container,
            Identity::Certified(_) | Identity::Person(_) => ConnectionClass::User,
            Identity::Container(_) => ConnectionClass::Container,
        }
    }

    /// The v3 permissions of a restricted client.
    pub(crate) fn v3_permissions(&self) -> Option<CallerPermissions<'_>> {
        self.restricted()
            .map(|_| CallerPermissions::limited_to(self.ranges.iter()))
    }

    /// Whether a container or person may access a clean v2 path. `is_tree` also asks for everything below it.
    pub(crate) fn may_access(&self, path: &[u8], access: Access, is_tree: bool) -> bool {
        match (&self.info.identity, access) {
            (Identity::Container(scope), Access::Read) => scope.may_read(path, is_tree),
            (Identity::Container(scope), Access::Write) => scope.may_write(path, is_tree),
            (Identity::Person(person), _) if person.projects().is_some() => {
                person.scope.projects.contain_key(path) && (access == Access::Read || person.role == Role::Deployer)
            }
            (Identity::Person(Person { role, .. }), _) => {
                *role == Role::Admin || access == Access::Read && !is_reserved(path)
            }
            (Identity::Anonymous | Identity::Host | Identity::Certified(_), _) => false,
        }
    }

    /// Says why a key was denied, and what would allow it: for a container, a label with `entry`.
    pub(crate) fn explain_denied_key(&self, key: &[u8], access: Access, entry: &[u8]) -> Message {
        let verb = if access == Access::Read { "read" } else { "write" };
        let text = String::from_utf8_lossy(key);
        let Identity::Container(scope) = &self.info.identity else {
            return self.explain_denied(&format!("{verb} {text}"));
        };
        let (label, entry) = (
            format!("{KEYS_LABEL}.{verb}"),
            String::from_utf8_lossy(lasting_entry(entry)),
        );
        let is_valid = !entry.is_empty() && !entry.contains(',') && KeysLabels::parse([(&label, &entry)], "").is_ok();
        let advice = match scope.write.first() {
            _ if is_reserved(key) => format!("{RESERVED_DIRECTORY} is reserved"),
            None => "it was created without keys of its own: recreate it".to_owned(),
            Some(own) if is_valid => format!("add the label {label}={entry} (its own keys are in {own})"),
            Some(own) => format!("add the label {label}=/DIRECTORY/ (its own keys are in {own})"),
        };
        format!("container {:?}: cannot {verb} {text}: {advice}", scope.name).into()
    }

    /// Says why anything else was denied, and what would allow it.
    pub(crate) fn explain_denied(&self, what: &str) -> Message {
        match &self.info.identity {
            Identity::Container(scope) => {
                let name = &scope.name;
                message!(
                    "container {name:?}: cannot {what}: no label allows that. Use the certificate of a grant: {}",
                    grant_remedy("ROLE")
                )
            }
            Identity::Person(Person { name, role, scope }) if !scope.projects.is_empty() => message!(
                "person {name:?}: the role {role} cannot {what}, and has only the keys in {}. More needs another \
                 grant: {}",
                Vec::from_iter(scope.projects.0.iter().map(|project| format!("/projects/{project}/"))).join(", "),
                grant_remedy("admin")
            )
            .with_reason(Reason::RoleTooLow),
            Identity::Person(Person { name, role, .. }) => message!(
                "person {name:?}: the role {role} cannot {what}. That needs another grant: {}",
                grant_remedy("admin")
            ).with_reason(Reason::RoleTooLow),
            Identity::Anonymous | Identity::Host | Identity::Certified(_) => match self.ordinary_user() {
                Some(LocalUser { uid: Some(uid) }) => message!(
                    "local user {uid}: cannot {what}: only root and the users in the group of the engine's socket may, so \
                     use sudo"
                ).with_reason(Reason::OrdinaryUser),
                Some(LocalUser { uid: None }) => message!(
                    "local user of an unknown ID: cannot {what}: its socket is closed, is bound to an interface or went \
                     through a NAT, or the kernel lacks the module tcp_diag. Connect directly, or load that module"
                ).with_reason(Reason::OrdinaryUser),
                None => message!("no role may {what}"),
            },
        }
    }

    /// Counts a v3 call or watch of a container.
    pub(crate) fn try_open_call(&self) -> Result<Option<OwnedSemaphorePermit>, TryAcquireError> {
        let limits = self.limits.as_ref();
        limits
            .map(|limits| Arc::clone(&limits.calls).try_acquire_owned())
            .transpose()
    }

    /// Waits until a container may queue another write.
    pub(crate) async fn wait_to_write(&self) -> Option<SemaphorePermit<'_>> {
        Box::pin(self.limits.as_ref()?.writes.acquire()).await.ok()
    }

    /// Waits until a container may make another request within a stream.
    pub(crate) async fn pace_streamed_request(&self) {
        let Some(limits) = &self.limits else { return };
        let delay = {
            let (mut paid_at, now) = (
                limits.paid_at.lock().unwrap_or_else(PoisonError::into_inner),
                Instant::now(),
            );
            *paid_at = now.max(*paid_at) + STREAMED_REQUEST_INTERVAL;
            (*paid_at - now).checked_sub(MAX_BURST)
        };
        if let Some(delay) = delay {
            Box::pin(tokio::time::sleep(delay)).await;
        }
    }

    /// Narrows a container's read of the prefix `/a` to `/a/` if it may read only that. Clients such as Traefik drop
    /// the final slash.
    pub(crate) fn narrow_prefix(&self, key: &mut Bytes, end: &mut Bytes) {
        let Some(permissions) = self.v3_permissions().filter(|_| *end == prefix_end(key)) else {
            return;
        };
        let may_read = |key: &[u8]| {
            permissions
                .check(Span::new(key, &prefix_end(key)), Access::Read)
                .is_ok()
        };
        let directory = [&key[..], b"/"].concat();
        if !may_read(key) && may_read(&directory) {
            (*end, *key) = (prefix_end(&directory), directory.into());
        }
    }

    /// Logs a denial. `user` is the one that the request named, if any.
    pub(crate) fn audit_denial(&self, user: Option<&str>, action: &str, object: &[u8], cause: &str) {
        let object = String::from_utf8_lossy(object);
        let mut request = audit::Request::new(&self.info, action, &object);
        let uid = self.ordinary_user().and_then(|user| Some(user.uid?.to_string()));
        if let Some(who) = user
            .map(|user| ("user", user))
            .or(uid.as_deref().map(|uid| ("uid", uid)))
        {
            request.who = who;
        }
        request.log_denial(cause);
    }

    /// Begins a change. If the client is a person, `describe` gives its action and objects for the audit log.
    pub(crate) fn audit_change(&self, describe: impl FnOnce() -> (String, Vec<String>)) -> AuditedChange<'_> {
        AuditedChange(self.is_person().then(|| Box::new((&self.info, describe()))))
    }
}

type DescribedChange<'a> = (&'a ClientInfo, (String, Vec<String>));

/// A change in progress. It is logged even if the client disconnects before its result.
#[must_use]
pub(crate) struct AuditedChange<'a>(Option<Box<DescribedChange<'a>>>);

impl AuditedChange<'_> {
    pub(crate) fn finish(mut self, is_ok: bool, index: Option<u64>) {
        self.log(if is_ok { "ok" } else { "failed" }, index);
    }

    fn log(&mut self, result: &str, index: Option<u64>) {
        if let Some((info, (action, objects))) = self.0.take().as_deref() {
            for object in objects {
                audit::Request::new(info, action, object).log_change(result, index);
            }
        }
    }
}

impl Drop for AuditedChange<'_> {
    fn drop(&mut self) {
        self.log("unknown", None);
    }
}

fn is_reserved(path: &[u8]) -> bool {
    is_within(path, RESERVED_DIRECTORY.as_bytes())
}

/// The v3 ranges of a grant for some projects.
fn project_ranges(person: &Person) -> Vec<Permission> {
    let kind = match person.role {
        Role::Deployer => PermissionType::ReadWrite,
        Role::Admin | Role::ReadOnly => PermissionType::Read,
    };
    let ranges = person.scope.projects.key_prefixes().map(|prefix| Permission {
        range_end: prefix_end(prefix.as_bytes()),
        ..entry_range(&prefix, kind)
    });
    ranges.collect()
}

/// The v3 range of a scope's entry.
fn entry_range(entry: &str, kind: PermissionType) -> Permission {
    let end = entry.ends_with('/').then(|| prefix_end(entry.as_bytes()));
    Permission {
        perm_type: kind as i32,
        key: entry.to_owned().into(),
        range_end: end.unwrap_or_default(),
    }
}

/// What a label should name instead of one key: its directory, since locks, elections and registrations end their keys
/// with a new ID on each run. The root, and the directories that all containers share, would allow far too much.
fn lasting_entry(entry: &[u8]) -> &[u8] {
    let end = entry
        .iter()
        .rposition(|byte| *byte == b'/')
        .map_or(0, |slash| slash + 1);
    match &entry[..end] {
        b"" | b"/" | b"/projects/" | b"/containers/" | b"/services/" => entry,
        directory => directory,
    }
}
