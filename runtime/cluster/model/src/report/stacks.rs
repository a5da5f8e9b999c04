//! Services as `berth compose` and the page see them: one summary each, which says whether the service is well.

use std::collections::BTreeSet;

use berth_wire::stacks::StackService;

use super::docker::published_ports;
use super::schedules::schedule_status;
use crate::schema::{State, Stored};
use crate::services::Service;
use crate::services::names::host_name_or_empty;
use crate::services::summary::{stack_of, summarize};

/// The summaries of one stack's services, or of all services, sorted by name. Tasks are sorted by slot, oldest first,
/// and their `time` is that of their last change, in Unix nanoseconds.
#[must_use]
pub fn summaries(state: &State, stack: Option<&str>) -> Vec<StackService> {
    summaries_where(state, &|name| stack.is_none_or(|stack| stack == name))
}

/// Like [`summaries`], for the stacks whose names are wanted. A service without a stack has an empty one.
#[must_use]
pub fn summaries_where(state: &State, is_wanted: &dyn Fn(&str) -> bool) -> Vec<StackService> {
    let mut services: Vec<&Stored<Service>> = state.services.live().collect();
    services.retain(|service| is_wanted(stack_of(service)));
    services.sort_by(|left, right| left.name.cmp(&right.name));

    let summaries = services.into_iter().map(|service| StackService {
        schedule: schedule_status(state, service),
        ports: published_ports(state, service),
        ..summarize(state, service)
    });
    summaries.collect()
}

/// A warning for each of the `silent` hosts, given by name, on whose last report the service's status depends.
#[must_use]
pub fn silent_host_warnings(state: &State, service: &Service, silent: &[String]) -> Vec<String> {
    let serving = state.services.tasks_of(&service.id).filter(|task| task.is_serving());
    let hosts: BTreeSet<&str> = serving
        .map(|task| host_name_or_empty(state, task.task.host.as_ref()))
        .collect();
    let affected = silent.iter().filter(|host| hosts.contains(host.as_str()));
    affected
        .map(|host| format!("its tasks on host {host} may be down: the host does not respond"))
        .collect()
}

#[cfg(test)]
mod tests;
