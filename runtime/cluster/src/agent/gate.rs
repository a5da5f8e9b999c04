//! Holds back the containers that the engine wants to start after its own start: they may have moved meanwhile.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::may_run;

use super::AgentState;

impl AgentState {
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
