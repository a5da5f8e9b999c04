//! The explanations of `berth why`, `berth drain` and `berth rebalance`.

use std::collections::BTreeMap;

use berth_wire::cluster::PlacementRow;

use crate::choice::{Check, Demand};
use crate::group::{Group, groups};
use crate::ledger::Ledger;
use crate::networks;
use crate::state::{Container, ContainerState, State};

/// All containers of the cluster.
#[must_use]
pub fn explain(state: &State) -> Vec<PlacementRow> {
    let mut fail_over: BTreeMap<&str, String> = BTreeMap::new();
    let ledger = Ledger::of(state);
    for group in groups(state.containers.iter()) {
        let description = if_lost(&ledger, &group);
        fail_over.extend(
            group
                .members
                .iter()
                .map(|member| (member.id, description.clone())),
        );
    }
    let rows = state.containers.iter().map(|(id, container)| {
        let plan = container.planned();
        PlacementRow {
            id: id.clone(),
            name: container.name().to_owned(),
            host: container
                .host()
                .map_or("", |host| state.host_name(host))
                .to_owned(),
            is_settled: container.state() == ContainerState::Settled
                && container.order.is_none()
                && !is_arriving(state, container),
            reasons: plan.reasons,
            fail_over: fail_over.remove(id.as_str()).unwrap_or_default(),
            waits: state
                .waits(container)
                .or_else(|| progress(state, container))
                .unwrap_or_default(),
            stays: if is_plan_current(state, container) {
                plan.stays
            } else {
                String::new()
            },
            refusal: String::new(),
        }
    });
    rows.collect()
}

/// The last rejection of a request for this name.
#[must_use]
pub fn explain_rejection(state: &State, name: &str) -> Option<PlacementRow> {
    let rejections = state
        .rejections
        .iter()
        .filter(|(_, refusal)| refusal.name == name);
    let (id, refusal) = rejections.max_by_key(|(_, refusal)| refusal.index)?;
    Some(PlacementRow {
        id: id.clone(),
        name: name.to_owned(),
        refusal: refusal.message.clone(),
        ..PlacementRow::default()
    })
}

/// Whether the scheduler has looked at a container since the settings of its host last changed.
fn is_plan_current(state: &State, container: &Container) -> bool {
    // An older scheduler does not write an unchanged plan again.
    let settings = container
        .host()
        .and_then(|host| state.settings.get(host))
        .filter(|_| state.supports_handover());
    settings
        .zip(container.plan.as_ref())
        .is_none_or(|(settings, plan)| plan.index >= settings.index)
}

fn is_arriving(state: &State, container: &Container) -> bool {
    container.is_arriving() && container.host().is_some_and(|host| !state.is_lost(host))
}

/// What keeps a container that has moved from serving requests.
fn progress(state: &State, container: &Container) -> Option<String> {
    let host = state.host_name(container.host()?);
    if container.is_settled() && is_arriving(state, container) {
        return Some(format!("is starting on {host}"));
    }
    let is_in_group = container
        .plan
        .as_ref()
        .is_some_and(|plan| plan.handover.len() > 1);
    if is_in_group && container.is_handing_over() && container.is_old_stopped() {
        return Some(format!("waits until its group has started on {host}"));
    }
    container.trouble().map(|trouble| format!("{trouble} on {host}"))
}

fn if_lost<'a>(ledger: &Ledger<'a>, group: &Group<'a>) -> String {
    let state = ledger.state;
    if let Some(bound) = group.bound() {
        return format!("it waits for that host: {bound}");
    }
    if group.is_awaited(state) || state.restored.contains_key(group.home()) {
        return "it waits for that host, until the host has confirmed it after the restore, or berth hosts rm has removed the host".to_owned();
    }
    if !group.fails_over() {
        return "it waits for that host: only running containers with a restart policy move".to_owned();
    }
    let mut demand = Demand::new(
        ledger,
        group.members.iter().map(|member| (member.id, member.container)),
    );
    demand.filters = vec![
        Check::Outside(String::new(), vec![group.home()]),
        Check::can_fetch(state, group, 0),
        Check::has_no_stray(state, group),
    ];
    let Some(first) = successor(ledger, group, &demand) else {
        return "it moves when another host fits; none does now".to_owned();
    };
    let mut host = first;
    if let Some(network) = networks::taken_name(state, group, first) {
        let hosts = state.hosts.keys().map(String::as_str);
        let taken = hosts.filter(|host| networks::taken_name(state, group, host).is_some());
        demand
            .filters
            .push(Check::Outside(String::new(), taken.collect()));
        let Some(other) = successor(ledger, group, &demand) else {
            return format!("it moves only if another host can replace its own network {network}");
        };
        host = other;
    }
    let name = state.host_name(host);
    let mut images = group.members.iter().map(|member| &member.request.image.id);
    match (
        images.all(|image| state.has_image(host, image)),
        networks::with_fixed_address(group),
    ) {
        (true, None) => format!("it moves; {name} keeps its image ready"),
        (true, Some(network)) => format!(
            "it moves only to a host where the subnet of network {network} is free; {name} keeps its image ready"
        ),
        (false, _) => format!("it moves only if {name} can get its image, which it lacks now"),
    }
}

/// The host that would take a group. The stand-by may have filled up since it was chosen.
fn successor<'a>(ledger: &Ledger<'a>, group: &Group<'a>, demand: &Demand<'a>) -> Option<&'a str> {
    let plan = group.first().container.plan.as_ref();
    let standby = plan.and_then(|plan| ledger.account(&plan.standby));
    let standby = standby.filter(|account| demand.fits(ledger, account));
    standby
        .map(|account| account.host.id.as_str())
        .or_else(|| demand.choose(ledger).host)
}
