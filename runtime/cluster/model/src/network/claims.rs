//! Allocates overlay addresses, and keeps their claims in step with a host's containers.
//!
//! A claim belongs to an overlay and a container ID, so all instances of a placed container have one address. Only the
//! host of the active instance changes the claim, which is how the address follows every kind of move.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_wire::ids::{ContainerId, HostId, TaskId};
use berth_wire::maps::CollectMap as _;
use berth_wire::network::{ClaimRequest, HostNetwork, LocalAttachment, Overlay, SharedMap, changed_keys};
use berth_wire::transaction::Transaction;

use super::overlay_request::{address_count, is_assignable, not_in_subnet};
use super::overlays::{require_overlay, write_back};
use super::{Attachments, Claim, offsets_from_hash};
use crate::causes::NetworkCause;
use crate::schema::{CommandError, ContainerState, State, Stored, TransactionBuilder, keys};

/// Returns a container's address in an overlay and, if it is new, the transaction that claims it.
///
/// # Errors
///
/// If the overlay is missing or full, the requested address is invalid or taken, or the host is not in the network.
pub fn claim(
    state: &State,
    host: &HostId,
    request: &ClaimRequest,
) -> Result<(Ipv4Addr, Option<Transaction>), CommandError> {
    claim_avoiding(state, host, request, &SharedMap::default())
}

/// Like [`claim`], but avoids the `held` addresses, which the host has reserved for its tasks, unless no other is free.
/// The transaction is `None` if the container already has a claim.
///
/// # Errors
///
/// As for [`claim`].
pub fn claim_avoiding(
    state: &State,
    host: &HostId,
    request: &ClaimRequest,
    held: &SharedMap<Ipv4Addr, TaskId>,
) -> Result<(Ipv4Addr, Option<Transaction>), CommandError> {
    let overlay = require_overlay(state, &request.network)?;
    if state.network.number_of(host).is_none() {
        let host_name = state.host_name(host).to_owned();
        return Err(CommandError::conflict(NetworkCause::HostOutsideNetwork { host_name }));
    }

    // A repeated request, or another instance of the same container, gets the address that it already has.
    let container = ContainerId::new(&request.container);
    let existing = state.network.claims_of(&container).filter(|(address, claim)| {
        claim.belongs_to(&request.network, &container) && request.address.is_none_or(|fixed| fixed == **address)
    });
    // A write with an unknown outcome can leave a second claim, which never ran, so prefer a running one.
    if let Some((address, _)) = existing.max_by_key(|(_, claim)| (claim.running, claim.index)) {
        return Ok((*address, None));
    }

    let address = free_address(state, overlay, &request.container, request.address, held)?;
    let claim = Claim {
        network: request.network.clone(),
        container: Some(container.clone()),
        host: Some(host.clone()),
        // Only a container that the scheduler has placed on this host has a generation; 0 stands for none.
        generation: generation_on(state, host, &container).unwrap_or(0),
        names: request.names.clone(),
        ..Claim::default()
    };
    let transaction = build_new_claim(state, &mut TransactionBuilder::default(), address, &claim);
    Ok((address, Some(transaction)))
}

/// Completes `writes` with the claim of a free address for a service; `None` if the overlay is missing or full.
pub(crate) fn claim_virtual_address(
    state: &State,
    writes: &mut TransactionBuilder,
    claim: &Claim,
) -> Option<Transaction> {
    let overlay = state.network.overlays.get(&claim.network)?;
    let address = free_address(
        state,
        overlay,
        claim.service.as_ref()?.as_str(),
        None,
        &SharedMap::default(),
    )
    .ok()?;
    Some(build_new_claim(state, writes, address, claim))
}

/// The `fixed` address if it is free, or else any free one, of which those that are `held` come last. The search starts
/// at an address that depends on `hash_seed`.
fn free_address(
    state: &State,
    overlay: &Overlay,
    hash_seed: &str,
    fixed: Option<Ipv4Addr>,
    held: &SharedMap<Ipv4Addr, TaskId>,
) -> Result<Ipv4Addr, CommandError> {
    let Overlay { name, id, subnet, .. } = overlay;
    let is_free = |address: &Ipv4Addr| {
        *address != overlay.gateway
            && !state.network.claims.contains_key(address)
            && !overlay.auxiliary.values().any(|reserved| reserved == address)
    };

    // A fixed address may lie outside the overlay's IP range.
    if let Some(address) = fixed {
        if !is_assignable(*subnet, address) {
            return Err(not_in_subnet(address));
        }
        if !is_free(&address) {
            let overlay = name.clone();
            return Err(CommandError::conflict(NetworkCause::AddressInUse { address, overlay }));
        }
        return Ok(address);
    }

    let pool = overlay.ip_range.unwrap_or(*subnet);
    let free_addresses = || {
        let addresses = offsets_from_hash(hash_seed, address_count(pool)).map(|offset| pool.nth(offset));
        addresses.filter(|address| is_assignable(*subnet, *address) && is_free(address))
    };
    let unheld = free_addresses().find(|address| !held.contains_key(address));
    unheld.or_else(|| free_addresses().next()).ok_or_else(|| {
        CommandError::conflict(NetworkCause::NoFreeAddress {
            name: name.clone(),
            id: id.clone(),
        })
    })
}

fn build_new_claim(state: &State, writes: &mut TransactionBuilder, address: Ipv4Addr, claim: &Claim) -> Transaction {
    writes
        .if_key_unchanged(
            keys::overlay(&claim.network),
            state.network.overlays.get(&claim.network),
        )
        .if_missing(keys::claim(address))
        .set(keys::claim(address), claim)
        .set(keys::claim_guard(&claim.network), &address)
        .build()
}

/// The generation of a placed container's instance on `host`.
fn generation_on(state: &State, host: &HostId, id: &ContainerId) -> Option<u64> {
    let container = state.containers.get(id)?;
    let reported = container.report.as_ref().map(|report| &report.placement);
    let mut placements = container.placement.as_deref().into_iter().chain(reported);
    placements
        .find(|placement| placement.host == *host)
        .map(|placement| placement.generation)
}

/// All attachments, each with its container.
pub(super) fn attachments_with_ids(local: &Attachments) -> impl Iterator<Item = (&ContainerId, &LocalAttachment)> {
    local
        .iter()
        .flat_map(|(id, attached)| attached.iter().map(move |attachment| (id, attachment)))
}

pub(super) fn is_retired_task(state: &State, container: &ContainerId) -> bool {
    state
        .services
        .tasks
        .get(container.as_str())
        .is_some_and(|task| task.is_retired())
}

/// Whether the address of an attachment of the container `id` on `host` should be routed there.
pub(super) fn is_owner(state: &State, host: &HostId, id: &ContainerId, attachment: &LocalAttachment) -> bool {
    let claim = state.network.claims.get(&attachment.address);
    let is_active = match state.containers.get(id) {
        Some(container) => container.active_host() == Some(host),
        // A retired task keeps its claim while it drains, but does not get back one that was freed.
        None => claim.map_or_else(|| !is_retired_task(state, id), |claim| claim.is_on(host)),
    };
    is_active
        && state.eviction(host, id).is_none()
        && claim.is_none_or(|claim| claim.belongs_to(&attachment.network, id))
}

/// Adds conditions on every key that decides which host has a container's active instance.
fn if_same_active_host(state: &State, writes: &mut TransactionBuilder, id: &ContainerId) {
    match state.containers.get(id) {
        Some(container) => writes
            .if_unchanged(id, container)
            .if_key_unchanged(keys::container(id, "handover"), container.handover.as_ref())
            .if_key_unchanged(keys::container(id, "failure"), container.failure.as_ref()),
        None => writes.if_missing(keys::container(id, "place")),
    };
}

/// The transaction that updates, moves or writes back an attachment's claim; `None` if the claim is up to date, or not
/// this host's to write.
fn update(state: &State, host: &HostId, id: &ContainerId, attachment: &LocalAttachment) -> Option<Transaction> {
    if !state.network.overlays.contains_key(&attachment.network) || !is_owner(state, host, id, attachment) {
        return None;
    }

    let address = attachment.address;
    let stored = state.network.claims.get(&address);
    let wanted = Claim {
        network: attachment.network.clone(),
        container: Some(id.clone()),
        service: None,
        host: Some(host.clone()),
        generation: generation_on(state, host, id)
            .or(stored.map(|claim| claim.generation))
            .unwrap_or(0),
        names: attachment.names.clone(),
        running: attachment.running,
    };
    if stored.is_some_and(|stored| **stored == wanted) {
        return None;
    }

    let mut writes = TransactionBuilder::default();
    // The write must fail if the host has meanwhile been told to remove this container.
    writes.if_missing(keys::eviction(host, id));
    match state.containers.get(id) {
        // The claim stays on this host, so guard only the placement. A start also rewrites the container's report,
        // and comparing that too would cost most starts a retry.
        Some(placed) if stored.is_some_and(|claim| claim.is_on(host)) => {
            writes.if_placement_unchanged(id, placed);
        }
        Some(_) | None => if_same_active_host(state, &mut writes, id),
    }

    if stored.is_none() {
        return Some(build_new_claim(state, &mut writes, address, &wanted));
    }
    writes.if_key_unchanged(keys::claim(address), stored);
    Some(writes.set(keys::claim(address), &wanted).build())
}

/// The transaction that releases a claim, if `host` is responsible for it and has no such attachment.
fn release(
    state: &State,
    host: &HostId,
    address: Ipv4Addr,
    claim: &Stored<Claim>,
    local: &[LocalAttachment],
) -> Option<Transaction> {
    let is_attached =
        |attachment: &LocalAttachment| attachment.address == address && attachment.network == claim.network;
    if claim.is_virtual() || local.iter().any(is_attached) {
        return None;
    }

    let id = claim.container.as_ref()?;
    let is_responsible = match state.containers.get(id) {
        Some(container) => container.host() == Some(host) && container.state() == ContainerState::Settled,
        None => claim.is_on(host),
    };
    is_responsible.then(|| {
        let mut writes = TransactionBuilder::default();
        if_same_active_host(state, &mut writes, id);
        writes.if_key_unchanged(keys::claim(address), Some(claim));
        writes.delete(keys::claim(address)).build()
    })
}

fn may_write(state: &State, host: &HostId) -> bool {
    state.network.active_range().is_some() && state.hosts.contains_key(host)
}

/// Returns independent transactions that bring the claims closer to a host's attachments; call it again on the next
/// view. The claims of `pending` containers are not released. `last` is the network that the host last had: it
/// supplies the overlays that are missing from a store restored from a backup.
#[must_use]
pub fn reconcile_claims(
    state: &State,
    host: &HostId,
    local: &Attachments,
    pending: &BTreeSet<ContainerId>,
    last: Option<&HostNetwork>,
) -> Vec<Transaction> {
    if !may_write(state, host) {
        return Vec::new();
    }

    // Write back only one overlay: each such write changes the `network` key, so a second would conflict.
    let lost_overlay = attachments_with_ids(local)
        .filter(|(id, attachment)| {
            !state.network.overlays.contains_key(&attachment.network) && is_owner(state, host, id, attachment)
        })
        .find_map(|(_, attachment)| write_back(state, last?.overlays.get(&attachment.network)?));
    let updates = attachments_with_ids(local).filter_map(|(id, attachment)| update(state, host, id, attachment));

    // The host of a container that has moved is responsible also for the claims that still name its former host.
    let network = &state.network;
    let of_moved_containers = network.index.moved.keys().flat_map(|id| network.claims_of(id));
    let claims: BTreeMap<_, _> = network
        .claims_on(|other| other == host)
        .chain(of_moved_containers)
        .collect_map();
    let releases = claims.into_iter().filter_map(|(address, claim)| {
        let id = claim.container.as_ref().filter(|id| !pending.contains(*id))?;
        let attached = local.get(id).map(Vec::as_slice).unwrap_or_default();
        release(state, host, *address, claim, attached)
    });

    lost_overlay.into_iter().chain(updates).chain(releases).collect()
}

/// Whether [`reconcile_claims`] may find work in `new` after it found none in `old`, which has all overlays of `local`.
#[must_use]
pub fn affects_claims(old: &State, new: &State, host: &HostId, local: &Attachments) -> bool {
    let is_own = |id: &ContainerId| {
        local.contains_key(id)
            || new
                .containers
                .get(id)
                .is_some_and(|container| container.host() == Some(host))
            || new.network.claims_of(id).any(|(_, claim)| claim.is_on(host))
    };
    let is_own_address = |address: &Ipv4Addr| {
        new.network
            .claims
            .get(address)
            .is_some_and(|claim| claim.container.as_ref().is_some_and(is_own))
            || local
                .values()
                .flatten()
                .any(|attachment| attachment.address == *address)
    };

    may_write(old, host) != may_write(new, host)
        || old.network.overlays != new.network.overlays
        || changed_keys(&old.network.claims, &new.network.claims).any(is_own_address)
        || changed_keys(&old.containers, &new.containers).any(is_own)
        || changed_keys(&old.services.tasks, &new.services.tasks).any(|task| is_own(task.container()))
        || changed_keys(&old.evictions, &new.evictions).any(|(other, _)| other == host)
}

/// Whether `host` has no claim left to write for a container with these attachments.
#[must_use]
pub fn is_settled(state: &State, host: &HostId, container: &ContainerId, local: &[LocalAttachment]) -> bool {
    if !may_write(state, host) {
        return true;
    }

    let mut claims = state.network.claims_of(container);
    local
        .iter()
        .all(|attachment| update(state, host, container, attachment).is_none())
        && claims.all(|(address, claim)| release(state, host, *address, claim, local).is_none())
}
