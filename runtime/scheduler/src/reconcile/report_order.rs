//! Each container has its own report. Their order ensures that the scheduler never sees a stopped container beside a running one
//! that needs it and seems free to move: that one would start on no host.

use super::Local;
use crate::documents::{ContainerStatus, RunState, Tie};
use crate::state::{Container, State};

/// Whether the report of another container on the same host has to be written before `observed`.
pub(super) fn must_wait(
    state: &State,
    local: &Local,
    (id, container): (&str, &Container),
    observed: &ContainerStatus,
) -> bool {
    let Some(reported) = container.observed().filter(|_| container.is_settled()) else {
        return false;
    };
    let mut others = local.instances.iter().filter_map(|(other, instance)| {
        let stored = state.containers.get(other)?;
        (other != id && stored.is_settled() && stored.host() == container.host()).then_some(())?;
        Some((other.as_str(), stored.observed()?, instance.observed.as_ref()?))
    });
    let is_freed = is_bound(reported) && !is_bound(observed);
    let has_ended = runs(reported) && !runs(observed);
    (is_freed || has_ended)
        && others.any(|(other, before, now)| {
            is_freed && names(observed, other) && !runs(before) && runs(now)
                || has_ended && names(now, id) && !is_bound(before) && is_bound(now) && runs(now)
        })
}

fn runs(status: &ContainerStatus) -> bool {
    status.run_state == RunState::Running
}

fn is_bound(status: &ContainerStatus) -> bool {
    status.requirements.bound.is_some()
}

fn names(status: &ContainerStatus, id: &str) -> bool {
    let mut named = status.requirements.ties.iter().filter_map(Tie::container);
    named.any(|named| named == id)
}
