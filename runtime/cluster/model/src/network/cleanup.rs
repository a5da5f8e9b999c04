//! Corrects the network's keys for hosts that cannot do so themselves.

use std::net::Ipv4Addr;

use berth_wire::transaction::Transaction;

use super::claims::is_retired_task;
use super::{Claim, TunnelDocument};
use crate::schema::{State, Stored, TransactionBuilder, keys};

/// Deletes the numbers and unplaced claims of removed hosts, and the claims of containers that were removed or
/// retired while their host was lost. `begin` starts a transaction of the scheduler.
pub(crate) fn delete_orphans(state: &State, begin: impl Fn() -> TransactionBuilder) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    for (number, tunnel) in &state.network.tunnels {
        if !state.hosts.contains_key(&tunnel.host) {
            let mut writes = begin();
            writes.if_missing(keys::document_key("hosts", &tunnel.host));
            writes.if_key_unchanged(keys::tunnel(*number), Some(tunnel));
            transactions.push(writes.delete(keys::tunnel(*number)).build());
        } else if let Some(updated) = with_overlays_at_loss(state, tunnel) {
            let mut writes = begin();
            writes.if_key_unchanged(keys::tunnel(*number), Some(tunnel));
            transactions.push(writes.set(keys::tunnel(*number), &updated).build());
        }
    }

    for (address, claim) in state.network.claims_on(|host| state.is_host_gone(host)) {
        transactions.extend(delete_if_orphaned(state, *address, claim, &begin));
    }
    transactions
}

/// Deletes a claim on a lost or removed host, unless its container may still need it. `begin` starts a transaction with
/// the caller's own conditions.
fn delete_if_orphaned(
    state: &State,
    address: Ipv4Addr,
    claim: &Stored<Claim>,
    begin: &impl Fn() -> TransactionBuilder,
) -> Option<Transaction> {
    let host = claim.host.as_ref()?;
    let container = claim.container.as_ref()?;
    // The claim of a placed container follows it to its next host.
    let is_placed = state.containers.contains_key(container);
    if is_placed {
        return None;
    }

    // A lost host may return with containers that were created directly on its engine, so those keep their claims.
    // Only the claim of a placed container has a generation.
    let was_scheduled =
        || claim.generation > 0 || state.eviction(host, container).is_some() || is_retired_task(state, container);
    let is_host_removed = !state.hosts.contains_key(host);
    let host_presence_key = if is_host_removed {
        keys::document_key("hosts", host)
    } else if state.is_host_lost(host) && was_scheduled() {
        keys::document_key("leases", host)
    } else {
        return None;
    };

    // The deletion must fail if the host has returned or the container has been placed meanwhile.
    let mut writes = begin();
    writes
        .if_missing(host_presence_key)
        .if_missing(keys::container(container, "place"))
        .if_key_unchanged(keys::claim(address), Some(claim));
    Some(writes.delete(keys::claim(address)).build())
}

/// Records a lost host's overlays, in which its containers may outlive their claims. `None` if nothing is to add.
fn with_overlays_at_loss(state: &State, tunnel: &TunnelDocument) -> Option<TunnelDocument> {
    let mut updated = state.is_host_lost(&tunnel.host).then(|| tunnel.clone())?;
    let claims = state.network.claims_on(|host| *host == tunnel.host);
    let overlays = claims.filter_map(|(_, claim)| state.network.overlays.get(&claim.network));
    updated
        .overlays_at_loss
        .extend(overlays.map(|overlay| (overlay.id.clone(), overlay.subnet)));
    (updated != *tunnel).then_some(updated)
}

/// Adjusts a backup's claims to the requests and moves that a restore cancels. No address, subnet or host number is
/// freed: only the hosts know which are still in use.
pub(crate) fn correct_restored_claims(backup: &State, writes: &mut TransactionBuilder) {
    for (address, stored) in &backup.network.claims {
        let Some(container) = stored.container.as_ref().and_then(|id| backup.containers.get(id)) else {
            continue;
        };
        let mut claim = Claim::clone(stored);
        if container.reported_status().is_none() {
            // The container may exist by now. Without a generation, `delete_orphans` leaves the claim to its host.
            claim.generation = 0;
        } else if let Some(instance) = container
            .unevicted_instance()
            .filter(|instance| !claim.is_on(&instance.host))
        {
            claim.host = Some(instance.host.clone());
            claim.generation = instance.generation;
            claim.running = false;
        }
        if claim != **stored {
            writes.set(keys::claim(*address), &claim);
        }
    }
}
