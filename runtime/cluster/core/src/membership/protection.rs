//! What protects the keys at a host. A join or leave replaces the store behind the host's ports, and with it the users
//! and settings. A join that would lower the protection is rejected; other changes become warnings.

use berth_cluster_model::State;
use berth_sdk::{EtcdClient, GetOptions, MembersError};
use berth_services::error_codes::KEY_NOT_FOUND;
use berth_wire::access::CONTAINER_ACCESS_KEY;
use berth_wire::cluster::{HostDocument, host_prefix};
use berth_wire::etcd::KeyPermissions;
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use serde::{Deserialize, Serialize};

use super::store_flags::ClientPorts;
use crate::error::ClusterError;
use crate::state::Consistency;

/// The directories in which containers get keys without a label.
pub(crate) const DEFAULT_DIRECTORIES: [&str; 2] = ["/projects", "/containers"];
/// The v2 error for a key below a file.
const NOT_A_DIRECTORY: u16 = 104;

/// The settings of a store that decide who may use its keys.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Protection {
    /// What anonymous clients may do with v2 keys; `None` while authentication is disabled.
    guest: Option<KeyPermissions>,
    has_container_access: bool,
}

/// The store that a joining host gives up.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct JoiningStore {
    pub(crate) protection: Protection,
    /// The number of keys that it copies to the cluster.
    pub(crate) keys: usize,
    /// How many of them are where containers read by default.
    pub(crate) container_keys: usize,
}

/// The first of `patterns` that matches a key which none of `allowed` does.
fn find_wider<'a>(patterns: Option<&'a [String]>, allowed: Option<&[String]>) -> Option<&'a String> {
    patterns?.iter().find(|pattern| {
        !allowed
            .into_iter()
            .flatten()
            .any(|known| match known.strip_suffix('*') {
                Some(prefix) => prefix == "/" || pattern.strip_suffix('*').unwrap_or(pattern).starts_with(prefix),
                None => known == *pattern,
            })
    })
}

/// Describes something that the role `after` allows and `before` does not.
fn added_permission(before: &KeyPermissions, after: &KeyPermissions) -> Option<String> {
    let write = find_wider(after.write.as_deref(), before.write.as_deref()).map(|keys| format!("write {keys}"));
    write.or_else(|| find_wider(after.read.as_deref(), before.read.as_deref()).map(|keys| format!("read {keys}")))
}

impl Protection {
    /// Reads the settings as a host.
    pub(crate) async fn read(store: &EtcdClient, consistency: Consistency) -> Result<Self, ClusterError> {
        const ACTION: &str = "reading the store's authentication settings";
        let options = GetOptions {
            quorum: consistency == Consistency::Quorum,
            ..GetOptions::default()
        };
        // This comes first: the other reads have no quorum option, and find the member up to date after it.
        let has_container_access = match store.get(CONTAINER_ACCESS_KEY, options).await {
            Ok(response) => response.event.node.value.as_deref() == Some("on"),
            Err(error) if matches!(error.store_code(), Some(KEY_NOT_FOUND | NOT_A_DIRECTORY)) => false,
            Err(error) => return Err(ClusterError::internal(ACTION, &error)),
        };
        let failed = |error: MembersError| ClusterError::internal(ACTION, &error);
        let mut guest = None;
        if store.auth_enabled().await.map_err(failed)? {
            guest = Some(match store.role("guest").await {
                Err(MembersError::Refused { status: 404, .. }) => KeyPermissions::default(),
                role => role.map_err(failed)?.permissions.kv,
            });
        }
        Ok(Self {
            guest,
            has_container_access,
        })
    }

    /// Whether a client without credentials may read or write any v2 key.
    pub(crate) fn admits_anonymous(&self) -> bool {
        let guest = self.guest.as_ref();
        guest.is_none_or(|guest| added_permission(&KeyPermissions::default(), guest).is_some())
    }

    /// The warning for a host that has left its cluster for this store, if anonymous clients may do more now.
    /// `cluster` is `None` if its store did not respond.
    pub(crate) fn lowered_by_leave(&self, cluster: Option<&Self>) -> Option<Message> {
        // Assume that a silent cluster allowed nothing. Nothing can be lower than a cluster without authentication.
        let closed = KeyPermissions::default();
        let before = match cluster {
            Some(cluster) => cluster.guest.as_ref()?,
            None => &closed,
        };

        Some(match &self.guest {
            None => message!(
                "authentication is disabled in this host's own store, so anonymous clients can read and write all \
                 keys. Enable it: {} {}",
                Remedy::new("berth user add root"),
                Remedy::new("berth auth enable")
            ),
            Some(after) => message!(
                "the role guest of this host's own store lets anonymous clients {} without authentication. Remove \
                 it: {}",
                added_permission(before, after)?,
                Remedy::new("berth role remove guest")
            ),
        })
    }

    /// The warning for a host whose store had the settings `before`, if its containers gain or lose the keys API.
    pub(crate) fn container_access_change(&self, before: &Self) -> Option<Message> {
        let (now, other) = match (before.has_container_access, self.has_container_access) {
            (false, true) => ("on", "off"),
            (true, false) => ("off", "on"),
            _ => return None,
        };
        Some(message!(
            "container access to the keys API is {now} for this host now. To change that: {}",
            Remedy::new("berth access containers").arg(other)
        ))
    }
}

impl JoiningStore {
    /// Checks that the joining `host` can exchange its standalone store, which `self` describes, for the cluster's,
    /// without exposing keys or registering containers in another directory. Returns the warnings about smaller
    /// differences.
    ///
    /// `state` is the cluster's state, and `cluster` says who may use the cluster's keys.
    pub(crate) fn check(
        &self,
        host: &HostDocument,
        state: &State,
        cluster: &Protection,
    ) -> Result<Vec<Message>, ClusterError> {
        let others = state.hosts.values().filter(|other| other.id != host.id);
        let others: Vec<&HostDocument> = others.map(AsRef::as_ref).collect();
        self.check_authentication(cluster)?;

        // `--prefix` is the directory in which a host registers its containers.
        let prefixes: Vec<&str> = others.iter().filter_map(|other| host_prefix(other)).collect();
        if let Some((own, other)) = host_prefix(host).zip(prefixes.first())
            && !prefixes.contains(&own)
        {
            return Err(ClusterError::bad_request(format!(
                "this host has --prefix {own} and the cluster {other}: restart it with --prefix {other}"
            )));
        }

        let exposes_to_containers = cluster.has_container_access && !self.protection.has_container_access;
        if exposes_to_containers && self.container_keys > 0 {
            return Err(ClusterError::bad_request(message!(
                "the cluster's containers could read {} existing keys under /projects/ or /containers/. Move them, \
                 or allow that first: {}",
                self.container_keys.to_string(),
                Remedy::new("berth access containers on --force")
            )));
        }

        let ports_warning = self.check_ports(host, &others, cluster.admits_anonymous())?;
        let mut warnings = Vec::from_iter(ports_warning.map(Message::from));
        warnings.extend(cluster.container_access_change(&self.protection));
        Ok(warnings)
    }

    fn check_authentication(&self, cluster: &Protection) -> Result<(), ClusterError> {
        match (&self.protection.guest, &cluster.guest) {
            (None, _) => Ok(()),
            (Some(_), None) => Err(ClusterError::bad_request(
                "this host requires authentication and the cluster does not: enable it there first",
            )),
            (Some(own), Some(other)) => added_permission(own, other).map_or(Ok(()), |permission| {
                Err(ClusterError::bad_request(format!(
                    "this host requires authentication to {permission} and the cluster does not: revoke that from its \
                     role guest first"
                )))
            }),
        }
    }

    /// Keys that only client certificates protect must not reach the network through another host, in either direction.
    /// Fails if the join of `host` would cause that, and returns a warning if it only differs from the `others`.
    ///
    /// `admits_anonymous` says that the cluster's authentication does not protect all keys by itself.
    fn check_ports(
        &self,
        host: &HostDocument,
        others: &[&HostDocument],
        admits_anonymous: bool,
    ) -> Result<Option<String>, ClusterError> {
        // The name of a host that requires certificates, and of one that serves the network without them.
        let strict = ClientPorts::Certified.find(others);
        let open = ClientPorts::Network.find(others);

        Ok(match (ClientPorts::of(host), strict, open) {
            // If another host is open already, the join exposes nothing new.
            (Some(ClientPorts::Network), Some(strict), None) if admits_anonymous => {
                return Err(ClusterError::bad_request(format!(
                    "host {strict:?} requires client certificates, and this host would serve the same keys to the network \
                     without them: restart it with https and --client-cert-auth, or with --listen-client on loopback"
                )));
            }
            (Some(ClientPorts::Certified), _, Some(open)) if admits_anonymous && self.keys > 0 => {
                return Err(ClusterError::bad_request(format!(
                    "this host requires client certificates, and {open:?} would serve its keys to the network without \
                     them: restart that host with https and --client-cert-auth, or join with --drop-keys"
                )));
            }
            (Some(ClientPorts::Certified), ..) => {
                let lax = others
                    .iter()
                    .find(|other| ClientPorts::of(other) != Some(ClientPorts::Certified));
                open.or(lax.map(|lax| lax.name.as_str())).map(|name| {
                    format!("this host requires client certificates, but {name:?} may serve the same keys without them")
                })
            }
            (Some(ClientPorts::Loopback), _, Some(open)) if admits_anonymous => Some(format!(
                "this host serves keys only on loopback, but {open:?} serves the same keys to anonymous clients on the \
                 network: restrict its --listen-client, or enable authentication"
            )),
            (_, Some(strict), _) => Some(format!(
                "host {strict:?} requires client certificates, but this host's --listen-client serves the same keys \
                 without them"
            )),
            (Some(ClientPorts::Network), None, None) if admits_anonymous => Some(
                "this host's --listen-client serves the cluster's keys to anonymous clients on the network".to_owned(),
            ),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests;
