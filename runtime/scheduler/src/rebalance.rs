//! Which moves would make the hosts more even. Nothing moves by this: an operator orders the moves one by one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_wire::cluster::{MoveRow, Strategy};

use crate::choice::{Check, Demand};
use crate::group::{Group, groups};
use crate::ledger::{Ledger, taken};
use crate::state::State;

/// Moves of groups that would fail over, each from a fuller host to one that has fewer containers afterwards than that had before.
/// None under `binpack`, which wants hosts to be uneven.
#[must_use]
pub fn rebalance(state: &State) -> Vec<MoveRow> {
    if state.strategy == Strategy::Binpack {
        return Vec::new();
    }
    let mut ledger = Ledger::of(state);
    let mut counts: BTreeMap<&str, usize> = ledger
        .accounts
        .iter()
        .map(|one| (one.host.id.as_str(), one.count))
        .collect();
    let mut movable: BTreeMap<&str, Vec<Group<'_>>> = BTreeMap::new();
    for group in groups(state.containers.iter()) {
        if group.is_settled()
            && group.fails_over()
            && group.temporary().is_none()
            && group.bound().is_none()
            && state.is_ready(group.home())
        {
            movable.entry(group.home()).or_default().push(group);
        }
    }
    let mut moves = Vec::new();
    // The youngest group of the fullest host, until each group was looked at.
    while let Some((&from, left)) = movable
        .iter_mut()
        .min_by_key(|(host, _)| Reverse(counts.get(*host)))
    {
        let Some(group) = left.pop() else {
            movable.remove(from);
            continue;
        };
        let size = group
            .members
            .iter()
            .filter(|member| taken(member.container).is_some())
            .count();
        let full = counts.get(from).copied().unwrap_or(0);
        let emptier = counts
            .iter()
            .filter(|(_, count)| **count + size < full)
            .map(|(host, _)| *host);
        let Some(to) = target(&ledger, &group, emptier.collect()) else {
            continue;
        };
        counts.insert(from, full.saturating_sub(size));
        *counts.entry(to).or_default() += size;
        for member in &group.members {
            ledger.add(to, member.id, member.container);
        }
        moves.push(MoveRow {
            id: group.first().id.to_owned(),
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

/// Nothing has to move, so a host that would do only in an emergency is no target.
fn target<'a>(ledger: &Ledger<'a>, group: &Group<'a>, emptier: Vec<&'a str>) -> Option<&'a str> {
    let state = ledger.state;
    let mut demand = Demand::new(
        ledger,
        group.members.iter().map(|member| (member.id, member.container)),
    );
    demand.filters = demand.reachable(state).into();
    demand.filters.extend([
        Check::Among(String::new(), emptier),
        Check::can_fetch(state, group, 0),
        Check::has_no_stray(state, group),
    ]);
    demand.choose(ledger).host
}
