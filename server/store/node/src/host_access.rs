//! Revokes access for removed hosts and for revoked host keys.

use crate::config::AcceptedHostKeys;
use crate::requests::SharedNodeState;
use berth_store::{Key, View};
use berth_wire::cluster::{DIRECTORY, HostDocument};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How often an open peer connection checks whether its host was removed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The v2 directory that holds the container cluster's shared state.
pub(crate) fn cluster_directory() -> Key {
    Key::parse(DIRECTORY).expect("the constant is a valid key")
}

#[derive(Clone, Debug)]
pub(crate) struct HostAccess {
    pub(crate) shared: Arc<SharedNodeState>,
    pub(crate) keys: watch::Receiver<AcceptedHostKeys>,
}

impl HostAccess {
    /// Whether the store has a removal record (tombstone) for the host. A missing host record does not prove
    /// removal: a lagging member may not yet know the hosts that it must catch up from.
    pub(crate) fn is_removed(&self, host: &str) -> bool {
        Key::parse(format!("{DIRECTORY}/removed/{host}"))
            .is_ok_and(|key| self.shared.published.load().view.contains(&key))
    }

    pub(crate) async fn wait_until_removed(&self, host: &str) {
        while !self.is_removed(host) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Resolves when credentials are revoked after this call.
    pub(crate) fn wait_for_revocation(&self) -> impl Future<Output = ()> + use<> {
        let mut keys = self.keys.clone();
        let before = keys.borrow().revocations;
        async move {
            if keys.wait_for(|keys| keys.revocations != before).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Closes the container hosts' client connections whenever their credentials are revoked, ending watches
    /// opened with a revoked key.
    pub(crate) async fn close_revoked_clients(self) {
        loop {
            self.wait_for_revocation().await;
            self.shared.budget.close_host_connections();
        }
    }
}

pub(crate) fn list_hosts(view: &View) -> Vec<HostDocument> {
    let key = Key::parse(format!("{DIRECTORY}/hosts")).ok();
    let directory = key.and_then(|key| view.get(&key, false).ok());
    let nodes = directory.into_iter().flat_map(|directory| directory.nodes);
    nodes
        .filter_map(|node| serde_json::from_slice(&node.value?).ok())
        .collect()
}
