//! Forecasts a project that runs as plain containers.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::forecast::{Forecast, ObstacleKind, ServiceForecast, Workload};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::labels::COMPOSE_SERVICE_LABEL;
use berth_wire::message::Remedies;

use super::losses::describe_project;
use crate::causes::Cause;
use crate::scheduler::simulation::Simulation;
use crate::schema::{ContainerStatus, Request, State};

/// A container that a deploy creates.
#[derive(Debug, Clone)]
pub struct NewContainer {
    /// The ID by which other new containers refer to it.
    pub id: ContainerId,
    /// What the router would submit.
    pub request: Request,
    /// What its host would report.
    pub status: ContainerStatus,
    /// The ID of the container that is removed once this one exists.
    pub replaces: Option<ContainerId>,
}

/// As [`super::forecast_project`], for a deploy that creates the `new` plain containers and removes the `removed` ones.
/// A service has obstacles only if one of its `new` containers would be rejected.
#[must_use]
pub fn forecast_containers(
    state: &State,
    project: &str,
    new: &[NewContainer],
    removed: &BTreeSet<ContainerId>,
    critical: &BTreeSet<HostId>,
) -> Forecast {
    let mut creation_order = Vec::from_iter(new);
    let (mut simulation, mut rejected) = create_all(state, creation_order.clone(), removed);
    if !rejected.is_empty() {
        // The client sends all at once, so any order can occur. Try again with the rejected ones first.
        creation_order.sort_by_key(|container| !rejected.contains_key(&container.id));
        let (retry, rejected_in_retry) = create_all(state, creation_order, removed);
        if rejected_in_retry.is_empty() {
            simulation = retry;
            rejected.clear();
        }
    }

    let mut remedies = Remedies::default();
    let services = describe_project(simulation, project, BTreeMap::new(), critical, &mut remedies);
    let mut services = BTreeMap::from_iter(services.into_iter().map(|service| (service.name.clone(), service)));

    for container in new {
        let Some(rejection) = rejected.get(&container.id) else {
            continue;
        };
        let name = container.request.label(COMPOSE_SERVICE_LABEL).unwrap_or_default();
        let service = services.entry(name.to_owned()).or_insert_with(|| ServiceForecast {
            name: name.to_owned(),
            workload: Workload::Containers,
            ..ServiceForecast::default()
        });

        // A rejected replacement leaves the old container in place, which has been counted already.
        service.desired += usize::from(container.replaces.is_none());
        let reason = remedies.record_and_render(rejection);
        service.obstacles.insert(ObstacleKind::Other.of(&reason));
        service.problems.insert(reason);
    }

    Forecast {
        host_count: state.hosts.len(),
        services: services.into_values().collect(),
        remedies,
        ..Forecast::default()
    }
}

/// Returns the reason for each rejection, by ID. A request waits a moment, so a later one can still satisfy it.
fn create_all(
    state: &State,
    mut waiting: Vec<&NewContainer>,
    removed: &BTreeSet<ContainerId>,
) -> (Simulation, BTreeMap<ContainerId, Cause>) {
    let mut simulation = Simulation { state: state.clone() };
    for id in removed {
        simulation.remove_container(id);
    }

    loop {
        let mut rejected = BTreeMap::new();
        for container in &waiting {
            if let Err(reason) = simulation.create_container(&container.id, &container.request, &container.status) {
                rejected.insert(container.id.clone(), reason);
            } else if let Some(old) = &container.replaces {
                simulation.remove_container(old);
            }
        }
        if rejected.len() == waiting.len() {
            return (simulation, rejected);
        }
        waiting.retain(|container| rejected.contains_key(&container.id));
    }
}
