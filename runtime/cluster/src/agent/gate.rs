//! Holds back the containers that the engine wants to start after its own start: they may have moved meanwhile.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::{Reschedule, may_run};

use super::AgentState;
use crate::error::ClusterError;

/// The ids of the containers that ran when the host was last shut down, one on each line.
const STOPPED_BY_SHUTDOWN: &str = "stopped-by-shutdown";

impl AgentState {
    /// The engine is about to stop its containers.
    pub(crate) async fn record_shutdown(&self) {
        let containers = self.engines.local().containers().await.unwrap_or_default();
        let running = containers
            .iter()
            .filter(|one| matches!(one.state.as_str(), "running" | "restarting" | "paused"));
        let ids: String = running.map(|one| format!("{}\n", one.id)).collect();
        if let Err(error) = self.identity.folder.write(STOPPED_BY_SHUTDOWN, &ids) {
            tracing::warn!(reason = %error, "only the restart policy decides which containers start again");
        }
    }

    /// A container that would have failed over starts here again, if its host was back first.
    pub(crate) fn resumes(&self, id: &str, was_interrupted: bool, has_policy: bool) -> bool {
        let fails_over = self
            .records
            .get(id)
            .is_some_and(|record| has_policy || record.request.reschedule == Reschedule::Always);
        let was_stopped = || {
            self.identity
                .folder
                .read(STOPPED_BY_SHUTDOWN)
                .is_ok_and(|ids| ids.lines().any(|line| line == id))
        };
        fails_over && (was_interrupted || was_stopped())
    }

    /// The engine has made its decisions about the last shutdown.
    pub(super) fn forget_shutdown(&self) -> Result<(), ClusterError> {
        self.identity.folder.remove_file(STOPPED_BY_SHUTDOWN)
    }

    /// None lets the container start at once. Otherwise the result says whether it still belongs to this host.
    pub(crate) fn hold(self: &Arc<Self>, id: &str) -> Option<impl Future<Output = bool> + Send + use<>> {
        let agent = Arc::clone(self);
        let record = agent.records.get(id)?;
        agent.records.starting().insert(id.to_owned());
        let id = id.to_owned();
        (!record.is_bound || record.request.is_single()).then_some(async move {
            tracing::info!(
                container = id,
                "the container starts when the cluster has said that it has not moved"
            );
            let mut fences = agent.records.fences();
            let allowed = async {
                let placed = agent.store.until(Duration::MAX, |view| {
                    may_run(view, agent.identity.as_agent(), &id, record.generation).then_some(())
                });
                // A host that has left its cluster keeps its containers.
                if placed.await.is_some() {
                    agent.has_time(&id).await;
                }
            };
            tokio::select! {
                // The original runs it.
                () = allowed => !agent.identity.is_duplicate(),
                _ = fences.wait_for(|fences| !fences.contains_key(&id)) => false,
            }
        })
    }

    /// The engine has started that container, or will not.
    pub(crate) fn passed(&self, id: &str) {
        if self.records.starting().remove(id) {
            self.events.of_container(id);
        }
    }
}
