//! Proposes moves that would balance the hosts. It moves nothing itself: an operator orders each move.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_wire::cluster::{MoveRow, Strategy};
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;

use crate::causes::{Cause, ContainerCause, Requirement};
use crate::containers::group::{ColocationGroup, colocation_groups};
use crate::containers::host_selection::{HostCheck, PlacementQuery};
use crate::placement::{HostUsage, ResourceLedger, reserved_resources};
use crate::schema::State;

/// Proposes moving container groups to less loaded hosts. Only groups eligible for failover move, and only if
/// the target ends up with fewer containers than the source had. Proposes nothing under `binpack`, which is
/// unbalanced by design.
#[must_use]
pub fn propose_rebalance(state: &State) -> Vec<MoveRow> {
    if state.strategy == Strategy::Binpack {
        return Vec::new();
    }

    let mut ledger = ResourceLedger::from_state(state);
    let mut load_by_host: BTreeMap<&HostId, usize> = ledger
        .accounts
        .iter()
        .map(|account| (account.id, lasting_load(state, account)))
        .collect_map();
    let mut movable = movable_groups(state);

    let mut moves = Vec::new();
    // Try to move each group of colocated containers, always picking the newest group on the most loaded host next.
    while let Some((&from, remaining)) = movable
        .iter_mut()
        .min_by_key(|(host, _)| Reverse(load_by_host.get(*host)))
    {
        let Some(group) = remaining.pop() else {
            movable.remove(from);
            continue;
        };

        // Exited containers move along, but do not count as load.
        let group_load = group
            .containers()
            .filter_map(|(_, container)| reserved_resources(container))
            .count();
        let source_load = load_by_host.get(from).copied().unwrap_or(0);
        let less_loaded = load_by_host
            .iter()
            .filter(|(_, count)| **count + group_load < source_load)
            .map(|(host, _)| *host);
        let Some(to) = select_target(&ledger, &group, less_loaded.collect()) else {
            continue;
        };

        // Later proposals must count this move as made.
        load_by_host.insert(from, source_load.saturating_sub(group_load));
        *load_by_host.entry(to).or_default() += group_load;
        for member in &group.members {
            ledger.add(to, member.id, member.container);
        }
        moves.push(MoveRow {
            id: group.first().id.to_string(),
            names: group
                .members
                .iter()
                .map(|member| member.observed.name.clone())
                .collect(),
            from: state.host_name(from).to_owned(),
            to: state.host_name(to).to_owned(),
        });
    }
    moves
}

/// The number of containers that load a host, without those that the cluster is about to stop there.
fn lasting_load(state: &State, usage: &HostUsage<'_>) -> usize {
    let placed = usage.containers.iter();
    let moving_away =
        placed.filter(|(_, container)| container.host() != Some(usage.id) && reserved_resources(container).is_some());

    let listed = state.containers_listed_on(usage.id);
    let ending_tasks = listed.filter(|row| row.state == "running" && is_ending_task(state, &row.id));

    usage.count.saturating_sub(moving_away.count() + ending_tasks.count())
}

/// Whether a container is a task that is retired, or whose service is removed, stopped or scaled to 0.
fn is_ending_task(state: &State, id: &str) -> bool {
    let Some(task) = state.services.tasks.get(id) else {
        return false;
    };
    let service = state.services.all.get(&task.service);
    task.is_retired() || service.is_none_or(|service| service.is_leaving())
}

/// The groups that a rebalance may move, by host, oldest first.
fn movable_groups(state: &State) -> BTreeMap<&HostId, Vec<ColocationGroup<'_>>> {
    let mut movable: BTreeMap<&HostId, Vec<ColocationGroup<'_>>> = BTreeMap::new();
    for group in colocation_groups(state.containers.iter()) {
        if reason_to_stay(state, &group).is_none() {
            movable.entry(group.current_host()).or_default().push(group);
        }
    }
    movable
}

fn reason_to_stay(state: &State, group: &ColocationGroup<'_>) -> Option<Cause> {
    if !group.is_created_on_one_host() {
        return Some(ContainerCause::AlreadyMoving.into());
    }
    if !state.is_host_ready(group.current_host()) {
        return Some(ContainerCause::HostNotReady.into());
    }
    if !group.fails_over() {
        return Some(ContainerCause::WouldNotFailOver.into());
    }
    group.pin_reason().or_else(|| group.auto_remove_reason())
}

/// The name of each running container that no rebalance can move now, with the reason.
pub(crate) fn unmovable_containers(state: &State) -> Vec<(String, Cause)> {
    let mut containers = Vec::new();
    for group in colocation_groups(state.containers.iter()) {
        if let Some(reason) = reason_to_stay(state, &group) {
            let running = group.members.iter().filter(|member| member.is_running());
            containers.extend(running.map(|member| (member.observed.name.clone(), reason.clone())));
        }
    }
    containers
}

/// Selects the host that a rebalance moves `group` to. Since the move is optional, hosts that would otherwise
/// be a last resort, such as unreachable ones, are excluded.
fn select_target<'a>(
    ledger: &ResourceLedger<'a>,
    group: &ColocationGroup<'a>,
    less_loaded: Vec<&'a HostId>,
) -> Option<&'a HostId> {
    let state = ledger.state;
    let mut query = PlacementQuery::new(ledger, group.containers());
    query.filters = query.reachability_preferences(state).into();
    query.filters.extend([
        HostCheck::OneOf(Requirement::Unexplained, less_loaded),
        HostCheck::DiskSpace,
        HostCheck::can_fetch_images(state, group, 0),
        HostCheck::has_no_id_conflict(state, group),
    ]);
    query.select_host(ledger).host
}
