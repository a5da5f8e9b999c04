//! The client of a connection. Containers and people get their permissions from it, not from the store's users, so
//! those hold with authentication disabled too.

use crate::budget::ConnectionClass;
use berth_access::audit;
use berth_etcd3::auth::{Permission, PermissionType};
use berth_store::{Access, CallerPermissions};
use berth_wire::access::{ClientInfo, Identity, Person, RESERVED_DIRECTORY, Role, is_within};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, TryAcquireError};

/// Open v3 calls and watches of one container. Further ones fail with "too many requests".
const MAX_CONTAINER_CALLS: usize = 1_024;

/// v3 writes of one container in the queue that all clients share. Further ones wait outside it.
const MAX_CONTAINER_WRITES: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) info: ClientInfo,
    /// The v3 keys of a container or a read-only person.
    ranges: Vec<Permission>,
    limits: Option<Arc<ContainerLimits>>,
}

/// A client that may use only some routes and methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restricted {
    Container,
    ReadOnly,
}

/// What all connections of a container share.
#[derive(Debug)]
struct ContainerLimits {
    calls: Arc<Semaphore>,
    writes: Semaphore,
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
            });
            known.retain(|_, limits| limits.strong_count() > 0);
            known.insert(key, Arc::downgrade(&limits));
            limits
        })
    }
}

impl Client {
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
            Identity::Person(_) => {
                let all = Permission {
                    range_end: "\0".into(),
                    ..entry_range("", PermissionType::Read)
                };
                (vec![all], None)
            }
            Identity::Anonymous | Identity::Host | Identity::Certified(_) => (Vec::new(), None),
        };
        Client { info, ranges, limits }
    }

    pub(crate) fn restricted(&self) -> Option<Restricted> {
        match &self.info.identity {
            Identity::Container(_) => Some(Restricted::Container),
            Identity::Person(Person { role, .. }) => (*role != Role::Admin).then_some(Restricted::ReadOnly),
            Identity::Anonymous | Identity::Host | Identity::Certified(_) => None,
        }
    }

    pub(crate) fn is_person(&self) -> bool {
        matches!(self.info.identity, Identity::Person(_))
    }

    /// Whether a web page could have opened the connection by DNS rebinding.
    pub(crate) fn needs_host_check(&self) -> bool {
        self.info.identity == Identity::Anonymous && !self.info.url.starts_with("https:")
    }

    pub(crate) fn connection_class(&self) -> ConnectionClass {
        match self.info.identity {
            Identity::Anonymous => ConnectionClass::Unauthenticated,
            Identity::Host => ConnectionClass::Host,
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
            (Identity::Person(Person { role, .. }), _) => {
                *role == Role::Admin || access == Access::Read && !is_reserved(path)
            }
            (Identity::Anonymous | Identity::Host | Identity::Certified(_), _) => false,
        }
    }

    /// Says why a key was denied, and what would allow it.
    pub(crate) fn explain_denied_key(&self, key: &[u8], access: Access, is_tree: bool) -> String {
        let verb = if access == Access::Read { "read" } else { "write" };
        let text = String::from_utf8_lossy(key);
        let Identity::Container(scope) = &self.info.identity else {
            return self.explain_denied(&format!("{verb} {text}"));
        };
        let advice = if is_reserved(key) {
            format!("{RESERVED_DIRECTORY} is reserved")
        } else if key.len() <= 1 && !key.first().is_some_and(u8::is_ascii_alphanumeric) {
            format!("name a directory, in the request and in the label berth.keys.{verb}")
        } else if is_tree && !text.ends_with('/') && self.may_access(key, access, true) {
            format!("end the prefix with a slash: {text}/")
        } else {
            let slash = if is_tree && !text.ends_with('/') { "/" } else { "" };
            format!("add the label berth.keys.{verb}={text}{slash}")
        };
        format!("container {:?}: cannot {verb} {text}: {advice}", scope.name)
    }

    /// Says why anything else was denied, and what would allow it.
    pub(crate) fn explain_denied(&self, what: &str) -> String {
        match &self.info.identity {
            Identity::Container(scope) => format!(
                "container {:?}: cannot {what}: no label allows that; use a certificate from berth access grant",
                scope.name
            ),
            Identity::Person(Person { name, role }) => {
                format!("person {name:?}: the role {role} cannot {what}: run berth access grant {name} --role admin")
            }
            Identity::Anonymous | Identity::Host | Identity::Certified(_) => format!("no role may {what}"),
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

    /// Logs a denial. `user` is the one that the request named, if any.
    pub(crate) fn audit_denial(&self, user: Option<&str>, action: &str, object: &[u8], cause: &str) {
        let object = String::from_utf8_lossy(object);
        let mut request = audit::Request::new(&self.info, action, &object);
        if let Some(user) = user {
            request.who = ("user", user);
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

/// The v3 range of a scope's entry. `0` is the byte after `/`.
fn entry_range(entry: &str, kind: PermissionType) -> Permission {
    let end = entry.strip_suffix('/').map(|directory| format!("{directory}0"));
    Permission {
        perm_type: kind as i32,
        key: entry.to_owned().into(),
        range_end: end.unwrap_or_default().into(),
    }
}
