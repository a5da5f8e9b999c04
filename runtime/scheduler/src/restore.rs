//! Adjusts the cluster's scheduling keys when a backup is restored. Container locations are kept. Operations
//! in progress at backup time are cancelled, since they may have completed or been revoked since.

use std::collections::BTreeMap;

use berth_wire::cluster::Availability;
use berth_wire::transaction::Write;

use crate::model::{State, StoredHostSettings, TransactionBuilder, keys};
use crate::network::correct_restored_claims;

/// Returns the store writes to apply after restoring `backup`. They delete each host's lease and mark the
/// host as restored, so that the scheduler ignores its containers until the host has corrected their records.
#[must_use]
pub fn writes_after_restore(backup: &BTreeMap<String, String>) -> Vec<Write> {
    let mut state = State::default();
    for (key, value) in backup {
        state.apply(key, Some(value), 0);
    }
    let mut writes = TransactionBuilder::default();
    // Delete the join token, which may have been revoked since the backup. `berth up` creates a new one.
    let token = keys::document_key("tokens", "join");
    if backup.contains_key(&token) {
        writes.delete(token);
    }
    // So may any grant.
    for grant in state.grants.values() {
        writes.delete(grant.key());
    }
    for host in state.leases.keys() {
        writes.delete(keys::document_key("leases", host));
    }
    for host in state.hosts.keys() {
        writes.set(keys::document_key("restored", host), &true);
    }
    for (host, settings) in &state.settings {
        if settings.host.availability == Availability::Drain {
            let mut paused = StoredHostSettings::clone(settings);
            paused.host.availability = Availability::Pause;
            paused.moves_volumes = false;
            writes.set(keys::document_key("settings", host), &paused);
        }
    }
    for source in state.volume_moves.keys() {
        writes.delete(keys::volume_move(source));
    }
    for host in state.volume_drains.keys() {
        writes.delete(keys::volume_drain(host));
    }
    // Drop requests for containers that did not exist yet at backup time. A host that has created one since
    // will re-add it to the store.
    for (id, container) in &state.containers {
        if container.reported_status().is_none() {
            writes.delete_container(id);
            continue;
        }
        if container.order.is_some() {
            writes.delete(keys::container(id, "order"));
        }
        if !container.is_accepted_by_host() && container.unevicted_instance().is_some() {
            let plan = container.aborted_plan("its move was aborted: the store was restored".to_owned());
            writes.revert_placement(id, container, &plan);
        }
    }
    correct_restored_claims(&state, &mut writes);
    writes.build().writes
}
