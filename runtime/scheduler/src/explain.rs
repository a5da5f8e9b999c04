//! The state in words, for `berth why`, `berth drain` and `berth rebalance`.

use std::collections::BTreeMap;

use berth_wire::cluster::PlacementRow;

use crate::group::{Group, groups};
use crate::state::State;

/// All containers of the cluster.
#[must_use]
pub fn explain(state: &State) -> Vec<PlacementRow> {
    let mut fail_over: BTreeMap<&str, String> = BTreeMap::new();
    for group in groups(state.containers.iter()) {
        let description = if_lost(state, &group);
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
            is_settled: container.is_settled() && container.order.is_none(),
            reasons: plan.reasons,
            fail_over: fail_over.remove(id.as_str()).unwrap_or_default(),
            waits: plan.waits,
            stays: plan.stays,
            refusal: String::new(),
        }
    });
    rows.collect()
}

/// The last refusal of a request for this name.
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

fn if_lost(state: &State, group: &Group<'_>) -> String {
    if let Some(bound) = group.bound() {
        return format!("it waits for that host: {bound}");
    }
    if !group.fails_over() {
        return "it waits for that host: only running containers with a restart policy move".to_owned();
    }
    match group
        .first()
        .container
        .plan
        .as_ref()
        .filter(|plan| !plan.standby.is_empty())
    {
        Some(plan) => format!(
            "it moves; {} keeps its image ready",
            state.host_name(&plan.standby)
        ),
        None => "it moves when another host fits; none does now".to_owned(),
    }
}
