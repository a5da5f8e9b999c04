//! A local view of host and container records, kept current by a feed. [`berth_cluster_model::keys`] lists the keys.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::{Scope, State, keys};
use berth_sdk::{EtcdClient, Failures, SdkError};
use berth_services::follow::{Batch, index_from_not_found_error};
use berth_wire::cluster::{DIRECTORY, HostDocument, HostRow};
use berth_wire::etcd::Node;
use berth_wire::ids::HostId;
use berth_wire::transaction::{Condition, Transaction, TransactionAnswer, Write};
use tokio::time::Instant;

use super::recovery::{Epoch, Recovery};
use super::{Consistency, get_cluster_keys};

/// This host's cached cluster state.
#[derive(Debug, Clone, Default)]
pub(crate) struct View {
    pub(crate) state: State,
    /// When each lost or stopped host was first observed as down.
    down_since: BTreeMap<HostId, Instant>,
    /// Whether this state was loaded by a quorum read. Only then does a host's absence mean that it is not in
    /// the cluster.
    pub(crate) is_synced: bool,
    /// How often the whole state was loaded, or confirmed by a quorum read after an interruption.
    pub(crate) reloads: u64,
    /// When the state was first loaded.
    pub(crate) loaded_at: Option<Instant>,
    /// The store index of the [`keys::membership`] key, if it exists. It changes when a host joins.
    membership: Option<u64>,
    /// Whether a CA rotation is in progress, that is, the [`keys::ca_rotation`] key exists.
    pub(crate) is_rotating_ca: bool,
    /// The store's latest recovery from a lost quorum.
    pub(crate) epoch: Epoch,
    /// Whether the last host has deleted the whole directory, which the state does not show.
    pub(super) was_deleted: bool,
}

impl Deref for View {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl View {
    /// Builds the cached cluster state from a listing of all its keys at store index `index`.
    pub(super) fn from_listing(listing: Node, index: u64, before: &View) -> View {
        let mut view = View {
            down_since: before.down_since.clone(),
            is_synced: true,
            reloads: before.reloads + 1,
            loaded_at: before.loaded_at.or_else(|| Some(Instant::now())),
            ..View::default()
        };
        view.state.index = index;
        view.state.version = before.version + 1;

        let mut nodes = vec![listing];
        while let Some(node) = nodes.pop() {
            if let Some(value) = node.value.filter(|_| !node.dir) {
                view.apply(&node.key, Some(&value), node.modified_index);
            }
            nodes.extend(node.nodes);
        }
        view.track_down_hosts();
        view
    }

    /// Reads the cluster state from one Raft member without a quorum. It may be stale, so use it only for display.
    pub(crate) async fn read_stale(store: &EtcdClient) -> Option<View> {
        let listing = store.send(&get_cluster_keys(Consistency::Stale)).await.ok()?;
        Some(View {
            is_synced: false,
            ..View::from_listing(listing.event.node, listing.index, &View::default())
        })
    }

    /// Applies a store watch event to the cached cluster state. A `value` of `None` means that the key was deleted.
    fn apply(&mut self, key: &str, value: Option<&str>, index: u64) {
        self.state.apply(key, value, index);
        if key == keys::membership() {
            self.membership = value.map(|_| index);
        } else if key == keys::ca_rotation() {
            self.is_rotating_ca = value.is_some();
        } else if key == keys::quorum_recovery() {
            self.epoch = Recovery::parse(value).epoch;
        } else if key == DIRECTORY {
            self.was_deleted = true;
        }
    }

    /// The view after a batch's events.
    pub(super) fn with_events(&self, batch: &Batch) -> View {
        let mut view = self.clone();
        for response in &batch.events {
            // The node of a deletion has no value.
            let node = &response.event.node;
            view.apply(&node.key, node.value.as_deref(), node.modified_index);
        }
        if !view.hosts.ptr_eq(&self.hosts) || !view.leases.ptr_eq(&self.leases) {
            view.track_down_hosts();
        }
        view
    }

    /// The view with a committed transaction, but without the other changes before that. Its events may lack values.
    pub(crate) fn with_commit(&self, transaction: &Transaction, response: &TransactionAnswer) -> View {
        let mut view = self.clone();
        for (write, event) in transaction.writes.iter().zip(&response.events) {
            match write {
                Write::Set(write) => view.apply(&write.key, Some(&write.value), event.node.modified_index),
                Write::Delete(write) => view.apply(&write.key, None, event.node.modified_index),
            }
        }
        view
    }

    fn track_down_hosts(&mut self) {
        let state = &self.state;
        self.down_since
            .retain(|id, _| state.hosts.contains_key(id) && !state.is_host_ready(id));
        for id in state.hosts.keys().filter(|id| !state.is_host_ready(id)) {
            self.down_since.entry(id.clone()).or_insert_with(Instant::now);
        }
    }

    /// Whether the view is loaded, and no unreadable document may own a volume, image, network, route or log.
    pub(crate) fn knows_owners(&self) -> bool {
        self.is_synced && !self.is_held(Scope::Owners)
    }

    /// A host's startup labels, overridden by those set by operators.
    pub(crate) fn labels(&self, host: &HostDocument) -> BTreeMap<String, String> {
        let mut labels = host.labels.clone();
        labels.extend(
            self.settings
                .get(host.id.as_str())
                .into_iter()
                .flat_map(|settings| settings.host.labels.clone()),
        );
        labels
    }

    /// For how long a host has been lost or stopped; `None` if it is ready.
    pub(crate) fn down_for(&self, id: &HostId) -> Option<Duration> {
        self.down_since.get(id).map(Instant::elapsed)
    }

    /// Host table rows, sorted by name.
    pub(crate) fn host_table_rows(&self, own: &HostId) -> Vec<HostRow> {
        let rows = self.hosts.iter().map(|(id, host)| self.host_table_row(id, host, own));
        let mut rows: Vec<HostRow> = rows.collect();
        rows.sort_by(|one, other| one.host.name.cmp(&other.host.name));
        rows
    }

    fn host_table_row(&self, id: &HostId, host: &HostDocument, own: &HostId) -> HostRow {
        let status = self.status.get(id);
        let count = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
        let running = self
            .containers_remaining_on(id)
            .filter(|container| container.state == "running");
        HostRow {
            host: host.clone(),
            is_own: id == own,
            // Show the local host as down only if its lease has expired. Just after a restart, its cached
            // lease may still say that the daemon is stopped.
            silent: self
                .down_for(id)
                .filter(|_| id != own || self.is_host_lost(own))
                .map(|silent| silent.as_secs()),
            running: count(running.count()),
            containers: count(self.containers_remaining_on(id).count()),
            load: status.map_or(0.0, |status| status.load),
            memory_free: status.map_or(0, |status| status.memory_free),
            has_vote: None,
            settings: self
                .settings
                .get(id)
                .map(|settings| settings.host.clone())
                .unwrap_or_default(),
        }
    }

    /// `HOST:PORT` of the store members other than `except`, live ones first.
    pub(crate) fn members(&self, except: &HostId) -> Vec<String> {
        self.member_addresses(Some(except))
    }

    /// `HOST:PORT` of all store members, live ones first.
    pub(crate) fn all_members(&self) -> Vec<String> {
        self.member_addresses(None)
    }

    fn member_addresses(&self, except: Option<&HostId>) -> Vec<String> {
        let members = self
            .hosts
            .iter()
            .filter(|(id, host)| host.is_member && Some(*id) != except);
        let mut members: Vec<(&HostId, &Arc<HostDocument>)> = members.collect();
        members.sort_by_key(|(id, host)| (self.down_since.contains_key(*id), host.since));
        members
            .into_iter()
            .map(|(_, host)| host_port(&host.address, host.port))
            .collect()
    }
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Reads all cluster state keys. Uses a quorum read, because a lagging Raft member could return older data
/// than is already cached.
async fn list_cluster_keys(store: &EtcdClient) -> Result<(Node, u64), Failures> {
    match store.send(&get_cluster_keys(Consistency::Quorum)).await {
        Ok(response) => Ok((response.event.node, response.index)),
        Err(failures) => index_from_not_found_error(&failures)
            .map(|index| (Node::default(), index))
            .ok_or(failures),
    }
}

/// Cluster state with every write that was acknowledged before a fresh quorum read. Destructive operations use this
/// rather than the cached state, which may be stale or not yet loaded.
#[derive(Debug)]
pub(crate) struct QuorumView {
    pub(super) view: Arc<View>,
}

impl Deref for QuorumView {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl QuorumView {
    /// Downloads the whole state. A host of the cluster uses `ClusterStore::quorum_view` instead.
    pub(crate) async fn read(store: &EtcdClient) -> Result<Self, SdkError> {
        let (listing, index) = list_cluster_keys(store).await.map_err(Failures::into_error)?;
        let view = Arc::new(View::from_listing(listing, index, &View::default()));
        Ok(Self { view })
    }

    /// A transaction condition that fails if a host has joined the cluster since this state was read.
    pub(crate) fn no_host_joined(&self) -> Condition {
        Condition {
            key: keys::membership(),
            prev_exist: self.membership.is_none().then_some(false),
            prev_index: self.membership,
            prev_value: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_cluster_model::keys::document_key as key;

    use super::*;

    fn test_host_json(id: &str, is_member: bool) -> String {
        let host = HostDocument {
            id: id.to_owned(),
            name: format!("name-{id}"),
            address: format!("192.0.2.{}", id.len()),
            port: 2377,
            is_member,
            ..HostDocument::default()
        };
        serde_json::to_string(&host).expect("a document")
    }

    #[test]
    fn status_follows_a_commit_that_the_feed_has_not_delivered() {
        let host = HostId::new("a");
        let (view, mut status) = (View::default(), berth_cluster_model::StoredStatus::default());
        let first = view.status_update(&host, status.clone()).unwrap();
        let response =
            r#"{"index":7,"events":[{"action":"set","node":{"key":"/a","modifiedIndex":7,"createdIndex":7}}]}"#;
        let ahead = view.with_commit(&first, &serde_json::from_str(response).unwrap());
        assert_eq!(ahead.status_update(&host, status.clone()), None);
        status.host.memory_free = 1;
        let second = ahead.status_update(&host, status).unwrap();
        assert!(
            second
                .conditions
                .iter()
                .any(|condition| condition.prev_index == Some(7))
        );
    }

    #[test]
    fn host_without_a_lease_is_down() {
        let a = HostId::new("a");
        let bb = HostId::new("bb");
        let files = [
            (key("hosts", "a"), test_host_json("a", true)),
            (key("hosts", "bb"), test_host_json("bb", true)),
            (key("leases", "a"), "x".to_owned()),
        ];
        let mut view = View::from_listing(Node::default(), 1, &View::default());
        for (key, value) in files {
            view.apply(&key, Some(&value), 2);
        }
        view.track_down_hosts();
        assert_eq!((view.down_for(&a), view.down_for(&bb).is_some()), (None, true));
        assert_eq!(view.all_members(), ["192.0.2.1:2377", "192.0.2.2:2377"]);
        view.apply(&key("leases", "bb"), Some("y"), 3);
        view.apply(&key("leases", "a"), None, 3);
        view.track_down_hosts();
        assert_eq!(view.all_members(), ["192.0.2.2:2377", "192.0.2.1:2377"]);
        assert_eq!(view.members(&a), ["192.0.2.2:2377"]);
        view.apply(&key("hosts", "a"), None, 3);
        assert_eq!(view.host_table_rows(&bb).len(), 1);
        assert!(view.host_table_rows(&bb)[0].is_own && view.host_table_rows(&bb)[0].silent.is_none());
        view.apply("/other", Some("x"), 3);
        assert_eq!((view.hosts.len(), view.was_deleted), (1, false));
        view.apply(DIRECTORY, None, 4);
        assert!(view.was_deleted);
    }
}
