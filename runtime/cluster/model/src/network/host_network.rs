//! Which hosts and overlays belong to a host's network, and its MTU.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_wire::ids::HostId;
use berth_wire::network::{Cidr, HostNetwork, MAX_HOST_NUMBER, Mode, Overlay};

use super::{Attachments, TunnelDocument};
use crate::schema::State;

/// What VXLAN leaves of a 1500-byte IPv4 path.
const PLAIN_MTU: u32 = 1450;
/// What VXLAN inside WireGuard leaves of it.
const ENCRYPTED_MTU: u32 = 1390;
/// How much longer an IPv6 header is than an IPv4 header.
const IPV6_OVERHEAD: u32 = 20;

/// The hosts that a tunnel can lead to. One incomplete document must not make the other hosts fail to apply.
pub(crate) fn usable_tunnels(state: &State) -> impl Iterator<Item = (u8, &TunnelDocument)> {
    let tunnels = state
        .network
        .tunnels
        .iter()
        .map(|(number, tunnel)| (*number, &**tunnel));
    tunnels.filter(|(number, tunnel)| {
        let key = &tunnel.public_key;
        let has_key = key.len() == 64 && key.bytes().all(|byte| byte.is_ascii_hexdigit());
        (1..=MAX_HOST_NUMBER).contains(number)
            && tunnel.endpoint.is_some()
            && (has_key || state.network.mode() == Mode::Plain)
            && state.hosts.contains_key(&tunnel.host)
            && !has_reused_subnet(state, tunnel)
    })
}

/// The ready hosts between which and all others the probes fail, in both directions.
pub(crate) fn isolated_hosts(state: &State) -> BTreeSet<&HostId> {
    let ready: Vec<_> = usable_tunnels(state)
        .filter(|(_, tunnel)| state.is_host_ready(&tunnel.host))
        .collect();
    let mut isolated = BTreeSet::new();
    for &(number, own) in &ready {
        let mut peers = ready.iter().filter(|(other, _)| *other != number);
        let is_linked = peers.any(|(other, peer)| peer.reachable.contains(&number) || own.reachable.contains(other));
        if !is_linked && ready.len() > 1 {
            isolated.insert(&own.host);
        }
    }
    isolated
}

/// Whether a lost host may still run containers in a subnet that another overlay has now. The rules would admit them.
fn has_reused_subnet(state: &State, tunnel: &TunnelDocument) -> bool {
    tunnel.overlays_at_loss.iter().any(|(id, subnet)| {
        let mut overlays = state.network.overlays.values();
        overlays.any(|overlay| overlay.id != *id && overlay.subnet.overlaps(*subnet))
    })
}

/// The removed overlays in which a host that was lost still has containers. It publishes them as
/// [`TunnelDocument::overlays_at_loss`] until those containers are evicted.
#[must_use]
pub fn stale_overlays(state: &State, host: &HostId, local: &Attachments) -> BTreeMap<String, Cidr> {
    let tunnel = state.network.tunnels.values().find(|tunnel| tunnel.host == *host);
    let mut overlays = tunnel.map(|tunnel| tunnel.overlays_at_loss.clone()).unwrap_or_default();
    overlays.retain(|id, _| {
        !state.network.overlays.contains_key(id) && local.values().flatten().any(|one| one.network == *id)
    });
    overlays
}

/// The tunnel's MTU on a 1500-byte path.
#[must_use]
pub fn max_mtu(state: &State) -> u32 {
    let mut endpoints = state.network.tunnels.values().filter_map(|tunnel| tunnel.endpoint);
    let overhead = if endpoints.any(|endpoint| endpoint.is_ipv6()) {
        IPV6_OVERHEAD
    } else {
        0
    };
    match state.network.mode() {
        Mode::Plain => PLAIN_MTU - overhead,
        Mode::Encrypted | Mode::Off => ENCRYPTED_MTU - overhead,
    }
}

/// Carries over from `last` the overlays that local containers use but the store lacks, as after a restore, so that
/// they stay on disk until they are written back. Rules isolate by subnet, so an overlapping overlay is left out.
pub fn keep_used_overlays(network: &mut HostNetwork, last: &HostNetwork, local: &Attachments) {
    let attachments = local.values().flatten();
    let lost: Vec<_> = attachments
        .filter(|one| !network.overlays.contains_key(&one.network))
        .collect();
    for attachment in lost {
        let overlay = last.overlays.get(&attachment.network);
        let Some(overlay) = overlay.filter(|overlay| !network.range.blocks().overlaps(overlay.subnet)) else {
            continue;
        };
        if !network.overlays.contains_key(&overlay.id) {
            let rivals = network
                .overlays
                .values()
                .filter(|other| other.subnet.overlaps(overlay.subnet));
            let rivals: Vec<Overlay> = rivals.cloned().collect();
            rivals.iter().for_each(|rival| leave_out(network, rival));
            network.overlays.insert(overlay.id.clone(), overlay.clone());
        }
        network.local_addresses.insert(attachment.address);
    }
}

fn leave_out(network: &mut HostNetwork, overlay: &Overlay) {
    let is_outside = |address: &Ipv4Addr| !overlay.subnet.contains(*address);
    network.overlays.remove(&overlay.id);
    network.names.remove(&overlay.id);
    network.routes.retain(|address, _| is_outside(address));
    network.virtual_addresses.retain(|address, _| is_outside(address));
    network.reverse_names.retain(|address, _| is_outside(address));
    for mut mesh in Vec::from_iter(network.mesh.values().cloned()) {
        mesh.endpoints.retain(is_outside);
        mesh.served.retain(is_outside);
        network.mesh.set(mesh.port.key(), Some(mesh));
    }
}
