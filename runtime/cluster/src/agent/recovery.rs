//! Handles cluster containers whose record on disk is missing or outdated, as after an old copy of the `cluster`
//! directory was put back.

use berth_scheduler::{LocalState, ReconcileStep, State, recorded_generation};

use super::AgentState;
use super::observer::EngineObserver;

/// Rewrites missing and outdated records of containers that both the engine and the store list on this host.
/// Returns their IDs, which must be inspected again before any step.
pub(super) async fn recover_records(agent: &AgentState, state: &State, local: &LocalState) -> Vec<String> {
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
                Err(error) => tracing::warn!(container = id, reason = %error, "cannot recover the container record"),
            }
            recovered.push(id.clone());
        }
    }
    recovered
}

/// Returns the step that removes an evicted container whose record was lost. A container from before this host
/// joined is kept, because it belongs to the host and only shares the ID.
pub(super) fn removal_without_record(
    agent: &AgentState,
    state: &State,
    observer: &EngineObserver,
    id: &str,
) -> Option<ReconcileStep> {
    let eviction = state.eviction(&agent.identity.id, id)?;
    let is_cluster_container = observer.local_creation_time(id)? >= agent.identity.local_config().since;
    (is_cluster_container && !eviction.is_unmade && recorded_generation(state, &agent.identity.id, id).is_none())
        .then_some(ReconcileStep::Remove)
}
