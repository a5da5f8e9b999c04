//! A backup says where containers were. The commands that were under way in it may have been completed or revoked since, so a
//! restore cancels them.

use std::collections::BTreeMap;

use berth_wire::cluster::Availability;
use berth_wire::transaction::Write;

use crate::documents::Settings;
use crate::keys;
use crate::state::State;
use crate::writes::TransactionBuilder;

/// The writes that prepare the cluster's keys in a backup for use. They end the lease of each host and mark it, so that the
/// scheduler leaves its containers alone until it has corrected their records.
#[must_use]
pub fn writes_after_restore(backup: &BTreeMap<String, String>) -> Vec<Write> {
    let mut state = State::default();
    for (key, value) in backup {
        state.apply(key, Some(value), 0);
    }
    let mut writes = TransactionBuilder::default();
    // The token may have been revoked since. `berth up` creates a new one.
    let token = keys::of("tokens", "join");
    if backup.contains_key(&token) {
        writes.delete(token);
    }
    for host in state.leases.keys() {
        writes.delete(keys::of("leases", host));
    }
    for host in state.hosts.keys() {
        writes.set(keys::of("restored", host), &true);
    }
    for (host, settings) in &state.settings {
        if settings.host.availability == Availability::Drain {
            let mut paused = Settings::clone(settings);
            paused.host.availability = Availability::Pause;
            writes.set(keys::of("settings", host), &paused);
        }
    }
    // A host that has created a container since claims it back.
    for (id, container) in &state.containers {
        if container.observed().is_none() {
            writes.delete_container(id);
            continue;
        }
        if container.order.is_some() {
            writes.delete(keys::container(id, "order"));
        }
        if !container.is_claimed() && container.intact_instance().is_some() {
            let plan = container.aborted_plan("its move was aborted: the store was restored".to_owned());
            writes.revert_placement(id, container, &plan);
        }
    }
    writes.build().writes
}
