//! What `berth rebalance` leaves out.

use std::collections::BTreeMap;

use berth_wire::cluster::{Availability, Strategy};
use berth_wire::message;
use berth_wire::message::{Fragment, Message};

use crate::containers::rebalance::unmovable_containers;
use crate::schema::State;
use crate::services::rebalance::unmovable_slots;

/// The hosts, containers and replicas that a rebalance skips, as one `NAMES: REASON` for each reason.
#[must_use]
pub fn skipped_by_rebalance(state: &State) -> Vec<Message> {
    if state.strategy == Strategy::Binpack {
        return vec!["all hosts: the strategy is binpack".into()];
    }

    let mut by_reason = BTreeMap::<Message, Vec<String>>::new();
    let mut skip = |name: String, reason: &dyn Fragment| by_reason.entry(reason.to_message()).or_default().push(name);
    for (id, host) in &state.hosts {
        let reason = match state.availability(id) {
            _ if !state.is_host_ready(id) => "it does not respond",
            Availability::Pause | Availability::Drain => "it is paused or drained, so nothing moves to it",
            Availability::Active => continue,
        };
        skip(format!("host {}", host.name), &reason);
    }
    for (name, reason) in unmovable_containers(state) {
        skip(name, &reason);
    }
    for (name, reason) in unmovable_slots(state) {
        skip(name, &reason);
    }

    by_reason
        .iter()
        .map(|(reason, names)| message!("{}: {}", names.join(", "), reason))
        .collect()
}
