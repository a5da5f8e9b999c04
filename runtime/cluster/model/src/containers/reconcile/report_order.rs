//! Decides the order in which a host writes container statuses to the store. A container must not appear
//! stopped while one that depends on it still appears running and movable: the scheduler could move the
//! dependent, which could not start on its new host.

use berth_wire::ids::ContainerId;

use super::LocalState;
use crate::schema::{Container, ContainerStatus, LocalResource, RunState, State};

/// Whether writing this container's new status (`observed`) must wait until the status of another container on the same
/// host is written.
///
/// Otherwise the store could show a container as running and movable while its dependency appears stopped. The
/// scheduler might then move it to a host where it cannot start.
pub(super) fn must_defer_report(
    state: &State,
    local: &LocalState,
    id: &ContainerId,
    container: &Container,
    observed: &ContainerStatus,
) -> bool {
    let Some(reported) = container
        .reported_status()
        .filter(|_| container.is_created_on_assigned_host())
    else {
        return false;
    };
    let has_lost_pin = is_pinned_to_host(reported) && !is_pinned_to_host(observed);
    let has_exited = is_running(reported) && !is_running(observed);
    if !has_lost_pin && !has_exited {
        return false;
    }

    // The other containers on this host, each with its stored and its present status.
    let mut neighbours = local.instances.iter().filter_map(|(other_id, instance)| {
        let other = state.containers.get(other_id)?;
        if other_id == id || !other.is_created_on_assigned_host() || other.host() != container.host() {
            return None;
        }
        Some((other_id, other.reported_status()?, instance.observed.as_ref()?))
    });
    neighbours.any(|(other_id, before, now)| {
        let is_started_dependency = depends_on_container(observed, other_id) && !is_running(before) && is_running(now);
        let is_newly_pinned_dependent =
            depends_on_container(now, id) && !is_pinned_to_host(before) && is_pinned_to_host(now) && is_running(now);
        (has_lost_pin && is_started_dependency) || (has_exited && is_newly_pinned_dependent)
    })
}

fn is_running(status: &ContainerStatus) -> bool {
    status.run_state == RunState::Running
}

fn is_pinned_to_host(status: &ContainerStatus) -> bool {
    status.requirements.bound.is_some()
}

fn depends_on_container(status: &ContainerStatus, id: &ContainerId) -> bool {
    let mut referenced = status.requirements.ties.iter().filter_map(LocalResource::container);
    referenced.any(|referenced| referenced == id)
}
