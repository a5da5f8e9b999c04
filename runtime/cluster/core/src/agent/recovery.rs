//! Handles cluster containers whose record on disk is missing or outdated, as after an old copy of the `cluster`
//! directory was put back.

use berth_cluster_model::{LocalState, State, recorded_generation};
use berth_wire::ids::ContainerId;

use super::AgentState;

/// Rewrites missing and outdated records of containers that both the engine and the store list on this host.
/// Returns their IDs, which must be inspected again before any step.
pub(super) async fn recover_records(agent: &AgentState, state: &State, local: &LocalState) -> Vec<ContainerId> {
    if !agent.identity.as_agent().sees_own_lease(state) {
        return Vec::new();
    }
    let (unrecorded, mut recovered) = (agent.strays.borrow().clone(), Vec::new());
    for id in unrecorded.iter().chain(local.instances.keys()) {
        if let Some(generation) = recorded_generation(state, &agent.identity.id, id)
            && local
                .instances
                .get(id)
                .is_none_or(|old| old.observed.is_some() && old.generation < generation)
            && let Some(container) = state.containers.get(id)
        {
            match agent.records.recover(id, container, generation).await {
                Ok(()) => agent.events.mark_container_changed(id),
                Err(error) => {
                    tracing::warn!(container = id.as_str(), reason = %error, "cannot recover the container record")
                }
            }
            recovered.push(id.clone());
        }
    }
    recovered
}
