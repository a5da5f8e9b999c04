//! Finds out what services own on this host.

use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::Scope;
use berth_cluster_model::services::keys;
use berth_cluster_model::services::ownership::{Owned, is_log_owned};
use berth_futures::boxed;
use berth_sdk::KeysCall;
use berth_services::follow::index_from_not_found_error;
use berth_wire::ids::{ContainerId, HostId, TaskId};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::last_known::LastKnown;
use super::{AgentState, RETRY_INTERVAL};
use crate::state::view::View;
use crate::state::{ClusterStore, QUORUM_TIMEOUT};

/// How long a host waits for its own view, before it also asks the members.
const OWN_VIEW_TIMEOUT: Duration = Duration::from_millis(500);

/// A view that has `host` and every acknowledged change of a service; `None` after [`QUORUM_TIMEOUT`], or while
/// an unreadable document may own something.
pub(crate) async fn complete_view(store: &ClusterStore, host: &HostId) -> Option<Arc<View>> {
    let call = KeysCall::get(&keys::guard(), false, false, true);
    let read = async {
        let index = loop {
            match store.writer.send(&call).await {
                Ok(response) => break response.event.node.modified_index,
                Err(failures) if index_from_not_found_error(&failures).is_some() => break 0,
                Err(_) => {}
            }
            sleep(RETRY_INTERVAL).await;
        };
        let is_complete = |view: &View| {
            // A restored store lacks services until their hosts have written them back.
            let is_restoring = view.restored.keys().any(|id| id == host || view.is_host_ready(id));
            (view.index >= index && view.hosts.contains_key(host) && !is_restoring).then_some(())
        };
        store.wait_for_cached_state(QUORUM_TIMEOUT, is_complete).await
    };
    timeout(QUORUM_TIMEOUT, read).await.ok()??;
    Some(store.snapshot()).filter(|view| !view.is_held(Scope::Owners))
}

impl AgentState {
    /// False only if the cluster had never had a service when this host last loaded its state.
    pub(crate) fn may_have_services(&self) -> bool {
        let view = self.store.snapshot();
        if view.is_synced {
            return view.services.lock.is_some();
        }
        LastKnown::read(&self.identity.dir).is_none_or(|known| known.has_services)
    }

    /// What services own here, as a majority confirms. A member with a full disk cannot follow the store, and needs its
    /// prune most, so the other members are asked too.
    pub(crate) async fn confirm_owned(self: &Arc<Self>) -> Option<Owned> {
        if self.store.snapshot().is_held(Scope::Owners) {
            return None;
        }

        let (agent, mut lookups) = (Arc::clone(self), JoinSet::new());
        lookups.spawn(boxed(async move {
            let view = complete_view(&agent.store, &agent.identity.id).await?;
            Some(Owned::on_host(&view, &agent.identity.id))
        }));
        for (id, host) in &self.store.snapshot().hosts {
            if host.is_member && *id != self.identity.id {
                lookups.spawn(boxed(Arc::clone(self).ask_for_owned(id.clone())));
            }
        }
        let first = async {
            loop {
                if let Ok(Some(owned)) = lookups.join_next().await? {
                    return Some(owned);
                }
            }
        };
        let limit = if self.may_have_services() {
            QUORUM_TIMEOUT
        } else {
            OWN_VIEW_TIMEOUT
        };
        timeout(limit, first).await.ok()?
    }

    async fn ask_for_owned(self: Arc<Self>, member: HostId) -> Option<Owned> {
        sleep(OWN_VIEW_TIMEOUT).await;
        let target = format!("/berth/owned/{}", self.identity.id);
        let response = self.engines.get(&member, &target, QUORUM_TIMEOUT).await.ok()?;
        response.error_for_status().ok()?.json().ok()
    }

    /// Whether the container is a task of a stopped service, or may be one while the state is not known.
    pub(crate) fn has_owned_log(&self, id: &ContainerId) -> bool {
        let view = self.store.snapshot();
        self.tasks.contains(id) && (!view.knows_owners() || is_log_owned(&view, &TaskId::of_container(id)))
    }

    /// Whether the container is a task whose end has been reported.
    pub(crate) fn is_kept_for_logs(&self, id: &ContainerId) -> bool {
        self.tasks.contains(id) && !self.tasks.is_unreleased(id)
    }
}
