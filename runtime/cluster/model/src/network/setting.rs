//! The network's mode and range, and the hosts' numbers in it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use berth_wire::network::{Cidr, MAX_HOST_NUMBER, Mode, NetworkSetting};
use berth_wire::transaction::Transaction;

use super::TunnelDocument;
use super::overlay_request::{is_usable, requires_encryption};
use crate::causes::{NetworkCause, text_of};
use crate::schema::{CommandError, State, Stored, TransactionBuilder, keys};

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
) -> Result<Option<Transaction>, CommandError> {
    if let Some(obstacle) = obstacle_to_mode(state, wanted.mode) {
        return Err(CommandError::conflict(obstacle));
    }

    let network = &state.network;
    let current = network.setting.as_deref().cloned().unwrap_or_default();
    let routes = &routes.iter().copied().chain(advertised_addresses(state)).collect();
    let range = match (network.active_range(), wanted.range) {
        (Some(active), Some(range)) if active != range => {
            return Err(CommandError::conflict(NetworkCause::RangeInUse { range: active }));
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
    let changes_range = range != current.range;
    if changes_range && !network.tunnels.is_empty() {
        // Drop all tunnels, so that each host checks the new range against its routes before it rejoins.
        writes.delete_directory(keys::tunnels());
    }
    writes.if_key_unchanged(keys::network(), network.setting.as_ref());
    Ok(Some(writes.set(keys::network(), &setting).build()))
}

/// An overlay or service that would stop working in this mode.
fn obstacle_to_mode(state: &State, mode: Mode) -> Option<NetworkCause> {
    let mut overlays = state.network.overlays.values();
    match mode {
        Mode::Encrypted => None,
        Mode::Plain => {
            let overlay = overlays.find(|overlay| requires_encryption(&overlay.options))?;
            Some(NetworkCause::OverlayNeedsEncryption {
                overlay: overlay.name.clone(),
            })
        }
        Mode::Off => {
            if let Some(overlay) = overlays.next() {
                return Some(NetworkCause::OverlayNeedsNetwork {
                    overlay: overlay.name.clone(),
                });
            }
            if let Some(balancer) = state
                .network
                .balancers
                .values()
                .find(|balancer| !balancer.ports.is_empty())
            {
                return Some(NetworkCause::IngressNeedsNetwork {
                    service_name: balancer.name.clone(),
                });
            }
            let (service, _) = state.routed_services().next()?;
            Some(NetworkCause::RouteNeedsNetwork {
                service_name: service.name.clone(),
            })
        }
    }
}

fn check_range(range: Cidr, routes: &BTreeSet<Cidr>) -> Result<Cidr, CommandError> {
    let invalid = |reason: &str| CommandError::invalid(format!("invalid range {range}: {reason}"));
    if !RANGE_PREFIX_LENGTHS.contains(&range.prefix_len) {
        return Err(invalid("the prefix length must be from 8 to 16"));
    }
    if !is_usable(range) {
        return Err(invalid("not a usable subnet for containers"));
    }

    let overlap = match overlapping_route(routes, range) {
        None => return Ok(range),
        Some(Cidr {
            address,
            prefix_len: 32,
        }) => NetworkCause::RangeHasHostAddress { range, address },
        Some(route) => NetworkCause::RangeOverlapsRoute { range, route },
    };
    Err(CommandError::conflict(overlap))
}

/// The previous range or a /13 of 10.0.0.0/8. The low ones come last, as clouds and offices favour them.
fn choose_range(previous: Option<Cidr>, routes: &BTreeSet<Cidr>) -> Result<Cidr, CommandError> {
    let defaults = (7..32)
        .chain(0..7)
        .map(|slot| Cidr::new(Ipv4Addr::new(10, slot * 8, 0, 0), 13));
    let mut candidates = previous.into_iter().chain(defaults);
    candidates
        .find(|range| overlapping_route(routes, *range).is_none())
        .ok_or_else(|| CommandError::conflict(NetworkCause::NoFreeRange))
}

/// Builds the transaction that stores a host's tunnel document; `None` if that is up to date, the network is off, or
/// the host is not in the cluster. A host without a host number gets its `previous` one if that is free, or else the
/// lowest free one.
///
/// # Errors
///
/// A conflict if the host's routes overlap the network, or no number is free.
pub fn publish_tunnel(
    state: &State,
    tunnel: &TunnelDocument,
    previous: Option<u8>,
) -> Result<Option<Transaction>, CommandError> {
    let network = &state.network;
    let Some(range) = network
        .active_range()
        .filter(|_| state.hosts.contains_key(&tunnel.host))
    else {
        return Ok(None);
    };
    if let Some((number, stored)) = network.tunnels.iter().find(|(_, stored)| stored.host == tunnel.host) {
        return Ok(update_tunnel(state, range, *number, stored, tunnel.clone()));
    }

    if let Some(overlap) = overlap_with_routes(state, range, &tunnel.routes) {
        return Err(CommandError::conflict(overlap));
    }

    let numbers = 1..=MAX_HOST_NUMBER;
    let mut candidates = previous
        .filter(|number| numbers.contains(number))
        .into_iter()
        .chain(numbers);
    let Some(number) = candidates.find(|number| !network.tunnels.contains_key(number)) else {
        let limit = MAX_HOST_NUMBER;
        return Err(CommandError::conflict(NetworkCause::NoFreeBlock { limit, range }));
    };

    let mut writes = TransactionBuilder::default();
    writes.if_exists(keys::document_key("hosts", &tunnel.host));
    writes
        .if_missing(keys::tunnel(number))
        .set(keys::tunnel(number), tunnel);
    Ok(Some(build_guarded(state, &mut writes)))
}

/// Rewrites the document of a host that already has a number; `None` if nothing changes.
fn update_tunnel(
    state: &State,
    range: Cidr,
    number: u8,
    stored: &Stored<TunnelDocument>,
    mut tunnel: TunnelDocument,
) -> Option<Transaction> {
    // A route that appears later is reported, but running containers keep their block. A route that is wider than the
    // range, such as a VPN's, is harmless, because the tunnel's routes are more specific.
    let is_inside = |route: &Cidr| route.prefix_len > range.prefix_len && route.overlaps(range);
    if tunnel.problem.is_none()
        && tunnel.routes.iter().any(is_inside)
        && let Some(route) = overlapping_route(&tunnel.routes, range)
    {
        tunnel.problem = Some(text_of(NetworkCause::RouteOverlapsRange { route, range }));
    }
    if state.is_host_lost(&tunnel.host) {
        tunnel.overlays_at_loss.clone_from(&stored.overlays_at_loss);
    }
    if **stored == tunnel {
        return None;
    }

    let mut writes = TransactionBuilder::default();
    writes.if_key_unchanged(keys::tunnel(number), Some(stored));
    Some(writes.set(keys::tunnel(number), &tunnel).build())
}

/// A host's route into the cluster's range, or else into an overlay.
fn overlap_with_routes(state: &State, range: Cidr, routes: &BTreeSet<Cidr>) -> Option<NetworkCause> {
    if let Some(route) = overlapping_route(routes, range) {
        return Some(NetworkCause::RouteOverlapsRange { route, range });
    }
    state.network.overlays.values().find_map(|overlay| {
        Some(NetworkCause::RouteOverlapsOverlay {
            route: overlapping_route(routes, overlay.subnet)?,
            overlay: overlay.name.clone(),
        })
    })
}
