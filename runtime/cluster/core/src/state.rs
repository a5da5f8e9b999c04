//! Access to the cluster state in the store: clients for writing, and a local cache (the view) kept current by a watch.

pub(crate) mod commit;
mod follow;
mod lag;
pub(crate) mod recovery;
mod services;
pub(crate) mod view;
mod view_pace;
mod write_errors;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use berth_cluster_model::keys;
use berth_futures::pace::Backoff;
use berth_sdk::{EtcdClient, KeysCall};
use berth_services::follow::index_from_not_found_error;
use berth_wire::cluster::DIRECTORY;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message;
use tokio::sync::watch;

use crate::error::ClusterError;
use crate::remedies;
use follow::{Follower, Progress};
use view::View;

/// With more hosts, the rules against overload apply (`docs/adr/0059-an-overload-ends-with-its-cause.md`).
pub(crate) const MAX_HOSTS_OF_SMALL_CLUSTER: u32 = 20;
/// Timeout for lease renewals and container writes, which are retried.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for the initial state sync. Long enough for a leader election.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a quorum read. Long enough for a leader election.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// A quorum read slower than this suggests that the host is partitioned.
const QUORUM_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Between attempts of a quorum read that must succeed in the end.
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// The error for a write whose conditions have failed.
pub(crate) fn change_rejected_error() -> ClusterError {
    ClusterError::unavailable("the cluster's store has rejected the change: repeat the command")
}

/// How current the result of a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// It has every acknowledged write, which takes a majority.
    Quorum,
    /// Whatever the asked member has is enough.
    Stale,
}

/// A read of one key, or of a directory's direct children.
pub(crate) fn get_key(key: &str, consistency: Consistency) -> KeysCall {
    let recursive = false;
    let sorted = false;
    KeysCall::get(key, recursive, sorted, consistency == Consistency::Quorum)
}

/// A read of all the cluster's keys.
pub(crate) fn get_cluster_keys(consistency: Consistency) -> KeysCall {
    let recursive = true;
    let sorted = false;
    KeysCall::get(DIRECTORY, recursive, sorted, consistency == Consistency::Quorum)
}

#[derive(Debug)]
pub(crate) struct ClusterStore {
    /// A client authenticated with the hosts' shared secret.
    pub(crate) client: EtcdClient,
    /// A keep-alive client with a short timeout, for frequent small writes.
    pub(crate) writer: EtcdClient,
    pub(crate) view: watch::Receiver<Arc<View>>,
    progress: Progress,
    pub(crate) lag: lag::Lag,
    /// Whether the store could not take the last transaction.
    refuses_writes: AtomicBool,
    pub(crate) write_errors: write_errors::WriteErrors,
}

impl ClusterStore {
    /// Creates the store handle and the watch task that keeps the cached cluster state current.
    pub(crate) fn new(client: EtcdClient) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (views, view) = watch::channel(Arc::default());
        let follower = Follower::new(client.clone().keeping_connections(), views);
        let writer = client.clone().keeping_connections().with_limit(WRITE_TIMEOUT);
        let store = Self {
            client,
            writer,
            view,
            progress: follower.progress(),
            lag: lag::Lag::default(),
            refuses_writes: AtomicBool::default(),
            write_errors: write_errors::WriteErrors::default(),
        };
        (store, follower.run())
    }

    /// The current view of the cluster state.
    pub(crate) fn snapshot(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    /// Describes why changes may not take effect: refused writes, and hosts that are behind. `own` is this host's ID.
    pub(crate) fn warnings(&self, view: &View, own: &HostId) -> Vec<String> {
        let mut lines = self.write_errors.describe(view, own);
        for (id, host) in view.hosts.iter().filter(|(id, _)| view.is_host_ready(id)) {
            let has_reported = view.faults.get(id).is_some_and(|faults| faults.is_behind);
            if has_reported || (id == own && self.lag.is_behind()) {
                lines.push(format!(
                    "host {:?} receives changes late, so its tasks and ports are outdated: check its link",
                    host.name
                ));
            }
        }
        lines
    }

    /// Waits briefly for the initial state sync after startup.
    pub(crate) async fn wait_for_initial_sync(&self) {
        self.wait_for_cached_state(SYNC_TIMEOUT, |view| view.is_synced.then_some(()))
            .await;
    }

    /// Fails until the cluster state has been loaded by a quorum read, so that an empty cache is not mistaken
    /// for an empty cluster.
    pub(crate) fn require_synced(&self) -> Result<(), ClusterError> {
        if self.view.borrow().is_synced {
            return Ok(());
        }
        Err(ClusterError::unavailable(message!(
            "this host has not reached a majority of the cluster's store since it started. The host's own socket \
             works without it. See which hosts are silent: {}",
            remedies::list_hosts()
        )))
    }

    /// Whether a quorum read succeeds promptly.
    pub(crate) async fn has_majority_now(&self) -> bool {
        let call = get_key(&keys::membership(), Consistency::Quorum);
        match tokio::time::timeout(QUORUM_PROBE_TIMEOUT, self.writer.send(&call)).await {
            Ok(Ok(_)) => true,
            Ok(Err(failures)) => index_from_not_found_error(&failures).is_some(),
            Err(_) => false,
        }
    }

    /// Waits until the view is current, which cluster-wide name lookups need. Fails without a quorum.
    pub(crate) async fn require_majority(&self, kind: &str, name: &str) -> Result<(), ClusterError> {
        self.wait_for_initial_sync().await;
        self.require_synced()?;
        self.confirm_view().await.ok_or_else(|| {
            ClusterError::unavailable(format!(
                "this host does not reach a majority of the cluster's store, so another host may have the {kind} {name}. The \
                 host's own socket works without the store"
            ))
        })
    }

    /// Whether a host belongs to the cluster. If it is not in the cached cluster state, checks with a quorum
    /// read, since it may have just joined.
    pub(crate) async fn has_host(&self, id: &HostId) -> Result<bool, ClusterError> {
        if self.snapshot().hosts.contains_key(id) {
            return Ok(true);
        }
        let key = keys::document_key("hosts", id);
        match self.writer.send(&get_key(&key, Consistency::Quorum)).await {
            Ok(_) => Ok(true),
            Err(failures) if index_from_not_found_error(&failures).is_some() => Ok(false),
            Err(failures) => Err(ClusterError::unavailable(format!(
                "the hosts of the cluster cannot be read: {}",
                failures.into_error().chain()
            ))),
        }
    }

    /// Whether a host belongs to the cluster according to a possibly stale local read.
    pub(crate) async fn has_host_stale(&self, id: &HostId) -> bool {
        let key = keys::document_key("hosts", id);
        self.writer.send(&get_key(&key, Consistency::Stale)).await.is_ok()
    }

    /// Waits until a host has been removed from the cluster.
    pub(crate) async fn wait_for_removal(&self, id: &HostId) {
        // Every relayed connection waits here, so other changes of the view must not wake it.
        let mut hosts = self.progress.hosts.clone();
        let is_missing = |(): &()| {
            let view = self.snapshot();
            view.is_synced && !view.hosts.contains_key(id)
        };
        let mut backoff = READ_BACKOFF;
        while hosts.wait_for(is_missing).await.is_ok() && self.has_host(id).await.unwrap_or(false) {
            // Keep waiting: the host was not removed, but joined so recently that the cached cluster state lacks it.
            backoff.wait().await;
        }
    }

    /// Reads a container's record with a quorum read, then waits until the cached cluster state is at least
    /// that recent. Keeps retrying during a network partition.
    pub(crate) async fn sync_cached_container(&self, id: &ContainerId) {
        let call = get_key(&keys::document_key("containers", id), Consistency::Quorum);
        let mut backoff = READ_BACKOFF;
        loop {
            let latest = match self.writer.send(&call).await {
                Ok(response) => response.event.node.nodes.iter().map(|node| node.modified_index).max(),
                Err(failures) if index_from_not_found_error(&failures).is_some() => None,
                Err(_) => {
                    backoff.wait().await;
                    continue;
                }
            };

            // Without a record in the store, the view is current once it has none either.
            let is_current = |view: &View| match latest {
                Some(index) => view.index >= index,
                None => !view.containers.contains_key(id),
            };
            let reached = self.wait_for_cached_state(WRITE_TIMEOUT, |view| is_current(view).then_some(()));
            if reached.await.is_some() {
                return;
            }
        }
    }

    /// Waits until the cached cluster state includes every record that a quorum read finds now.
    pub(crate) async fn sync_entire_cache(&self) {
        let mut backoff = READ_BACKOFF;
        while self.catch_up().await.is_none() {
            backoff.wait().await;
        }
    }

    /// Waits until `find` returns a value for the cached cluster state. Returns `None` after `limit` or if
    /// this host leaves the cluster.
    pub(crate) async fn wait_for_cached_state<T>(
        &self,
        limit: Duration,
        mut find: impl FnMut(&View) -> Option<T>,
    ) -> Option<T> {
        let mut views = self.view.clone();
        let mut found = None;
        let waiting = views.wait_for(|view| {
            found = find(view);
            found.is_some()
        });
        drop(tokio::time::timeout(limit, waiting).await);
        found
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Runs `has_host` with an empty cache against a fake store that sends the given response.
    async fn has_host_with_fake_store(status: u16, body: &'static str) -> Option<bool> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (mut stream, mut head) = (BufReader::new(stream), String::new());
                while stream.read_line(&mut head).await.expect("a request") > 2 {}
                assert!(head.contains("/hosts/new?") && head.contains("quorum=true"), "{head}");
                let response = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).await.expect("a response");
            }
        });
        let endpoints = berth_sdk::parse_endpoints(&url, None).expect("an endpoint");
        let (store, _following) = ClusterStore::new(EtcdClient::new(endpoints).expect("a client"));
        store.has_host(&HostId::new("new")).await.ok()
    }

    #[tokio::test]
    async fn unknown_host_is_rejected_only_after_a_quorum_read() {
        let found = r#"{"action":"get","node":{"key":"/new","value":"{}","modifiedIndex":2,"createdIndex":2}}"#;
        assert_eq!(has_host_with_fake_store(200, found).await, Some(true));
        let missing = r#"{"errorCode":100,"message":"Key not found","cause":"/new","index":2}"#;
        assert_eq!(has_host_with_fake_store(404, missing).await, Some(false));
        let no_leader = r#"{"errorCode":300,"message":"Raft Internal Error","cause":"","index":0}"#;
        assert_eq!(has_host_with_fake_store(500, no_leader).await, None);
    }
}
