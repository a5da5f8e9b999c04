//! Keeps the [`OwnEndpoints`] of this host current and on disk.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use berth_cluster_model::State;
use berth_cluster_model::services::agent::LocalTasks;
use berth_cluster_model::services::own_endpoints::{EXPIRY_INTERVAL, OwnEndpoints};
use berth_wire::ids::TaskId;
use berth_wire::network::SharedMap;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::records::write_document;
use crate::agent::AgentState;
use crate::identity::local_host::ClusterDir;
use crate::state::view::View;

const DOCUMENT: &str = "held-addresses";

#[derive(Debug)]
pub(crate) struct EndpointRecords {
    dir: ClusterDir,
    /// Notifies only when an endpoint is withdrawn or restored.
    current: watch::Sender<OwnEndpoints>,
    saved: Mutex<SharedMap<Ipv4Addr, TaskId>>,
}

impl EndpointRecords {
    /// Without a readable file, the addresses of the running tasks are held again once they are observed.
    pub(super) fn open(dir: &ClusterDir) -> Self {
        let text = dir.read(&format!("{DOCUMENT}.json")).unwrap_or_default();
        let saved: SharedMap<Ipv4Addr, TaskId> = berth_wire::json::from_str(&text).unwrap_or_default();
        Self {
            dir: dir.clone(),
            current: watch::Sender::new(OwnEndpoints::new(saved.clone())),
            saved: Mutex::new(saved),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<OwnEndpoints> {
        self.current.subscribe()
    }

    pub(crate) fn holders(&self) -> SharedMap<Ipv4Addr, TaskId> {
        self.current.borrow().holders.clone()
    }

    pub(crate) fn withdrawn(&self) -> Option<BTreeSet<Ipv4Addr>> {
        self.current.borrow().withdrawn.clone()
    }

    /// Call this before the tasks are reported. A failed write is repeated by the next call.
    pub(super) async fn observe(&self, state: &State, local: &LocalTasks) {
        self.current.send_if_modified(|own| own.observe(state, local));
        let mut saved = self.saved.lock().await;
        let holders = self.holders();
        if *saved != holders {
            match write_document(&self.dir, DOCUMENT, Some(holders.clone())).await {
                Ok(()) => *saved = holders,
                // A full disk is reported elsewhere, and this repeats with every pass.
                Err(error) => tracing::debug!(reason = %error, "cannot save the addresses of tasks"),
            }
        }
    }
}

impl AgentState {
    /// The view, unless it may be outdated because this host is behind or does not renew its lease.
    pub(crate) fn current_view(&self) -> Option<Arc<View>> {
        let view = self.store.snapshot();
        (view.is_synced && !self.store.lag.is_behind() && self.fencing.rules_out_failover(&view)).then_some(view)
    }
}

/// Releases held addresses until the host leaves or the daemon exits.
pub(crate) async fn expire_held_addresses(agent: Arc<AgentState>) {
    loop {
        sleep(EXPIRY_INTERVAL).await;
        let view = agent.current_view();
        let state = view.as_ref().map(|view| &view.state);
        let local = agent.tasks.records.lock();
        agent.tasks.endpoints.current.send_if_modified(|own| {
            own.expire(state, &local);
            false
        });
    }
}
