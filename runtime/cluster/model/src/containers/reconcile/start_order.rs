//! The order in which a host creates and starts the containers that have moved to it together.

use std::collections::BTreeSet;

use berth_wire::ids::ContainerId;

use super::{Agent, LocalState};
use crate::schema::{Container, Health, LocalResource, RunState, State};

/// A container with its id.
type ContainerWithId<'a> = (&'a ContainerId, &'a Container);

fn compose_label<'a>(container: &'a Container, name: &str) -> Option<&'a str> {
    container.request.as_ref()?.label(&format!("com.docker.compose.{name}"))
}

/// The containers whose namespaces or volumes a container shares, or that it is linked to.
fn referenced_containers<'a>(state: &'a State, container: &'a Container) -> impl Iterator<Item = ContainerWithId<'a>> {
    let ties = container
        .requirements()
        .into_iter()
        .flat_map(|requirements| &requirements.ties);
    let named = ties
        .filter_map(LocalResource::container)
        .filter_map(|id| Some((id, state.containers.get(id)?)));
    // In a drain or rebalance, wait only for dependencies that are assigned to the same target host. The
    // source host is waiting for this container, so waiting for others could deadlock.
    named.filter(|(_, other)| !container.is_handing_over() || other.host() == container.host())
}

/// The containers on the same host that `container` names in Compose's `depends_on`, each with whether it
/// must be healthy first.
fn compose_dependencies<'a>(state: &'a State, container: &Container) -> Vec<(ContainerWithId<'a>, bool)> {
    let project = compose_label(container, "project");
    let mut dependencies = Vec::new();
    // Compose's `depends_on` label holds comma-separated `SERVICE:CONDITION:RESTART` entries.
    let label = compose_label(container, "depends_on").unwrap_or_default();
    for dependency in label.split(',').filter(|text| !text.is_empty()) {
        let mut parts = dependency.split(':');
        let service = parts.next();
        let needs_health = parts.next() == Some("service_healthy");
        let others = state.containers.iter().filter(|(_, other)| {
            other.host() == container.host()
                && compose_label(other, "project") == project
                && compose_label(other, "service") == service
        });
        dependencies.extend(others.map(|(id, other)| ((id, other), needs_health)));
    }
    dependencies
}

/// Whether container `from` transitively depends on `target`. Tolerates cycles, which hand-written
/// `depends_on` labels can create.
fn depends_transitively_on<'a>(state: &'a State, from: ContainerWithId<'a>, target: &ContainerId) -> bool {
    let mut pending = vec![from];
    let mut visited = BTreeSet::new();
    while let Some((id, container)) = pending.pop() {
        if visited.insert(id) {
            pending.extend(
                referenced_containers(state, container).chain(
                    compose_dependencies(state, container)
                        .into_iter()
                        .map(|(entry, _)| entry),
                ),
            );
        }
    }
    visited.contains(target)
}

/// Finds a failed container that blocks the given one from starting, and returns the dependency chain between
/// them. `None` if there is none.
pub(crate) fn failed_dependency_chain<'a>(
    state: &'a State,
    (id, container): ContainerWithId<'a>,
    visited: &mut BTreeSet<&'a ContainerId>,
) -> Option<Vec<ContainerWithId<'a>>> {
    if container.current_failure().is_some() {
        return Some(vec![(id, container)]);
    }
    if !container.is_moving() || !visited.insert(id) {
        return None;
    }

    // Compose's `depends_on` matters only if the container must be started. To be created, it needs only the
    // containers whose namespaces, volumes or links it uses.
    let needs_start = container.run_state() == RunState::Running;
    let dependencies = compose_dependencies(state, container)
        .into_iter()
        .filter(|_| needs_start)
        .map(|(entry, _)| entry);
    let mut chain = referenced_containers(state, container)
        .chain(dependencies)
        .filter(|(_, other)| other.host() == container.host())
        .find_map(|other| failed_dependency_chain(state, other, visited))?;

    chain.push((id, container));
    (needs_start || chain.iter().all(|(_, other)| !other.is_created_on_assigned_host())).then_some(chain)
}

impl Agent<'_> {
    /// Whether this host has created the container for its current assignment.
    fn has_instance(&self, local: &LocalState, (id, container): ContainerWithId<'_>) -> bool {
        let is_created = local
            .instances
            .get(id)
            .is_some_and(|instance| instance.observed.is_some());
        is_created && (container.is_accepted_by_host() || container.is_handing_over())
    }

    pub(super) fn may_create(&self, state: &State, local: &LocalState, container: &Container) -> bool {
        referenced_containers(state, container).all(|other| self.has_instance(local, other))
    }

    /// Whether a container's dependencies allow it to start. An exited or unhealthy dependency does not block it.
    pub(super) fn may_start(&self, state: &State, local: &LocalState, id: &ContainerId, container: &Container) -> bool {
        let is_started = |(other_id, other): ContainerWithId<'_>| {
            self.has_instance(local, (other_id, other))
                && !local.needs_start(other_id, other)
                && !local.is_stopped_by_aborted_move(other_id, other)
        };
        let is_starting = |id: &ContainerId| {
            let observed = local.instances.get(id).and_then(|instance| instance.observed.as_ref());
            observed.is_some_and(|observed| observed.health == Health::Starting)
        };

        let is_met = |(dependency, needs_health): (ContainerWithId<'_>, bool)| {
            let (other_id, other) = dependency;
            // A new container is started by its client, and in a cycle neither could start first.
            let is_new = other.reported_status().is_none();
            let is_ready = is_started(dependency) && !(needs_health && is_starting(other_id));
            is_new || is_ready || depends_transitively_on(state, dependency, id)
        };
        referenced_containers(state, container).all(is_started)
            && compose_dependencies(state, container).into_iter().all(is_met)
    }
}
