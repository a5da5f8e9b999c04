//! The network's mode and range, and the hosts' numbers in it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use berth_wire::network::{Cidr, MAX_HOST_NUMBER, Mode, NetworkRejection, NetworkSetting};
use berth_wire::transaction::Transaction;

use super::overlay_request::{is_usable, requires_encryption};
use super::{BAD_REQUEST, CONFLICT, TunnelDocument};
use crate::causes::Cause;
use crate::model::services::error;
use crate::model::{State, TransactionBuilder, keys};

/// Prefix lengths of a range. A /16 still gives each host a /25; longer ones are refused.
pub const RANGE_PREFIX_LENGTHS: RangeInclusive<u8> = 8..=16;
/// Shorter routes, such as a VPN's 0.0.0.0/1, stand in for the default route and occupy nothing.
const MIN_ROUTE_PREFIX_LEN: u8 = 8;

pub(super) fn overlapping_route(routes: &BTreeSet<Cidr>, subnet: Cidr) -> Option<Cidr> {
    let mut routes = routes.iter().copied();
    routes.find(|route| route.prefix_len >= MIN_ROUTE_PREFIX_LEN && route.overlaps(subnet))
}

/// The IPv4 addresses that hosts advertise, also those that are down or too old to report their routes.
fn advertised_addresses(state: &State) -> impl Iterator<Item = Cidr> {
    state
        .hosts
        .values()
        .filter_map(|host| Some(Cidr::new(host.address.parse().ok()?, 32)))
}

/// Ends a transaction by comparing and rewriting the `network` key.
pub(super) fn build_guarded(state: &State, writes: &mut TransactionBuilder) -> Transaction {
    let setting = state.network.setting.as_ref();
    let value = setting.map(|stored| NetworkSetting::clone(stored)).unwrap_or_default();
    writes
        .if_key_unchanged(keys::network(), setting)
        .set(keys::network(), &value)
        .build()
}

/// Builds the transaction that changes the mode or range; `None` if nothing changes. `routes` are those of all hosts.
///
/// # Errors
///
/// If the range is unusable or cannot change now, or if an overlay or ingress port needs the current mode.
pub fn change_setting(
    state: &State,
    wanted: &NetworkSetting,
    routes: &BTreeSet<Cidr>,
) -> Result<Option<Transaction>, NetworkRejection> {
    let network = &state.network;
    let current = network.setting.as_deref().cloned().unwrap_or_default();
    check_mode(state, wanted.mode)?;
    let routes = &routes.iter().copied().chain(advertised_addresses(state)).collect();
    let range = match (network.active_range(), wanted.range) {
        (Some(active), Some(range)) if active != range => {
            let message = Cause::RangeInUse {
                range: &active.to_string(),
            }
            .to_string();
            return Err(error(CONFLICT, message));
        }
        (Some(active), _) => Some(active),
        (None, Some(range)) => Some(check_range(range, routes)?),
        (None, None) if wanted.mode == Mode::Off => current.range,
        (None, None) => Some(choose_range(current.range, routes)?),
    };
    let setting = NetworkSetting {
        mode: wanted.mode,
        range,
    };
    if setting == current {
        return Ok(None);
    }
    let mut writes = TransactionBuilder::default();
    if range != current.range && !network.tunnels.is_empty() {
        // Each host must compare the new range with its routes before it has a number again.
        writes.delete_directory(keys::tunnels());
    }
    writes.if_key_unchanged(keys::network(), network.setting.as_ref());
    Ok(Some(writes.set(keys::network(), &setting).build()))
}

fn check_mode(state: &State, mode: Mode) -> Result<(), NetworkRejection> {
    let mut overlays = state.network.overlays.values();
    let obstacle = match mode {
        Mode::Encrypted => None,
        Mode::Plain => overlays
            .find(|overlay| requires_encryption(&overlay.options))
            .map(|overlay| {
                format!(
                    "plain: overlay network {:?} was created with -o encrypted",
                    overlay.name
                )
            }),
        Mode::Off => {
            let service = state.network.balancers.values().find(|one| !one.ports.is_empty());
            let routed = state.routed_services().next();
            overlays
                .next()
                .map(|overlay| format!("off: overlay network {:?} exists", overlay.name))
                .or_else(|| service.map(|service| format!("off: service {:?} has an ingress port", service.name)))
                .or_else(|| routed.map(|(service, _)| format!("off: service {:?} has an HTTPS route", service.name)))
        }
    };
    obstacle.map_or(Ok(()), |text| {
        Err(error(CONFLICT, format!("cannot switch the network to {text}")))
    })
}

fn check_range(range: Cidr, routes: &BTreeSet<Cidr>) -> Result<Cidr, NetworkRejection> {
    let (status, reason) = if !RANGE_PREFIX_LENGTHS.contains(&range.prefix_len) {
        (BAD_REQUEST, "the prefix length must be from 8 to 16".to_owned())
    } else if !is_usable(range) {
        (BAD_REQUEST, "not a usable subnet for containers".to_owned())
    } else if let Some(route) = overlapping_route(routes, range) {
        let reason = if route.prefix_len == 32 {
            format!("a host has or uses the address {}", route.address)
        } else {
            format!("it overlaps a host's route to {route}")
        };
        (CONFLICT, reason)
    } else {
        return Ok(range);
    };
    Err(error(status, format!("invalid range {range}: {reason}")))
}

/// The previous range or a /13 of 10.0.0.0/8. The low ones come last, as clouds and offices favour them.
fn choose_range(previous: Option<Cidr>, routes: &BTreeSet<Cidr>) -> Result<Cidr, NetworkRejection> {
    let defaults = (7..32)
        .chain(0..7)
        .map(|slot| Cidr::new(Ipv4Addr::new(10, slot * 8, 0, 0), 13));
    let mut candidates = previous.into_iter().chain(defaults);
    let message = "the hosts have routes into every /13 of 10.0.0.0/8: choose a range with --range CIDR";
    candidates
        .find(|range| overlapping_route(routes, *range).is_none())
        .ok_or_else(|| error(CONFLICT, message))
}

/// Builds the transaction that stores a host's document; `None` if it is current or the network is off. A host
/// without a number gets `previous` if that is free.
///
/// # Errors
///
/// Why the host stays out of the network.
pub fn publish_tunnel(
    state: &State,
    own: &TunnelDocument,
    previous: Option<u8>,
) -> Result<Option<Transaction>, NetworkRejection> {
    let network = &state.network;
    let Some(range) = network.active_range().filter(|_| state.hosts.contains_key(&own.host)) else {
        return Ok(None);
    };
    let overlap = overlapping_route(&own.routes, range)
        .map(|route| format!("its route to {route} overlaps the cluster's range {range}"));
    let mut writes = TransactionBuilder::default();
    if let Some((number, stored)) = network.tunnels.iter().find(|(_, tunnel)| tunnel.host == own.host) {
        // A route that appears later is reported, but running containers keep their block.
        let mut own = own.clone();
        // A wider one, such as a VPN's, is harmless, because the tunnel's routes are more specific.
        let is_inside = |route: &Cidr| route.prefix_len > range.prefix_len && route.overlaps(range);
        own.problem = own.problem.or(overlap.filter(|_| own.routes.iter().any(is_inside)));
        if state.is_host_lost(&own.host) {
            own.overlays_at_loss.clone_from(&stored.overlays_at_loss);
        }
        writes.if_key_unchanged(keys::tunnel(*number), Some(stored));
        return Ok((**stored != own).then(|| writes.set(keys::tunnel(*number), &own).build()));
    }
    let overlay_overlap = network.overlays.values().find_map(|overlay| {
        let route = overlapping_route(&own.routes, overlay.subnet)?;
        Some(format!(
            "its route to {route} overlaps overlay network {:?}",
            overlay.name
        ))
    });
    if let Some(message) = overlap.or(overlay_overlap) {
        return Err(error(CONFLICT, message));
    }
    let all = 1..=MAX_HOST_NUMBER;
    let mut candidates = previous.filter(|number| all.contains(number)).into_iter().chain(all);
    let number = candidates
        .find(|number| !network.tunnels.contains_key(number))
        .ok_or_else(|| {
            error(
                CONFLICT,
                format!("all {MAX_HOST_NUMBER} blocks of the range {range} are taken"),
            )
        })?;
    writes.if_exists(keys::document_key("hosts", &own.host));
    writes.if_missing(keys::tunnel(number)).set(keys::tunnel(number), own);
    Ok(Some(build_guarded(state, &mut writes)))
}
