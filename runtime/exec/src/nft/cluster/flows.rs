//! Deletes the UDP flows that a change of the cluster network has outdated. A busy flow never expires, so it
//! would keep its old target for ever. TCP connections stay, so that a stopping task can drain, unless the task
//! is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use berth_wire::network::Transport;

use super::ClusterState;
use super::reset::reset_connections;
use crate::netlink::{self, NetworkError};
use crate::nft::expression::routing::UDP;

/// Call this once the table holds `after`. It scans the conntrack table at most once for each protocol.
pub(crate) fn flush_outdated_flows(before: &ClusterState, after: &ClusterState) -> Result<(), NetworkError> {
    let networks = before.rules.network().zip(after.rules.network());
    let lost = networks.map(|(old, new)| new.tasks_lost_since(old)).unwrap_or_default();
    flush_udp_flows(before, after).and(reset_connections(&lost))
}

fn flush_udp_flows(before: &ClusterState, after: &ClusterState) -> Result<(), NetworkError> {
    let addresses = changed_targets(&virtual_addresses(before), &virtual_addresses(after));
    let ports = changed_targets(&udp_ports(before), &udp_ports(after));
    let departed = departed_addresses(before, after);
    if addresses.is_empty() && ports.is_empty() && departed.is_empty() {
        return Ok(());
    }
    let local = netlink::local_ipv4_addresses()?;
    netlink::delete_flows(UDP, |flow| {
        let (destination, responder) = (flow.destination.ip(), flow.responder.ip());
        let is_to_host = destination.is_loopback() || local.contains(destination);
        let port = ports.get(&flow.destination.port()).filter(|_| is_to_host);
        departed.contains(flow.source.ip())
            || departed.contains(responder)
            || addresses
                .get(destination)
                .is_some_and(|targets| !targets.contains(responder))
            || port.is_some_and(|targets| !targets.contains(&flow.responder))
    })
    .map(drop)
}

type Targets<K, T> = BTreeMap<K, BTreeSet<T>>;

/// The current targets of each key that is new or has lost one.
fn changed_targets<K: Ord + Copy, T: Ord + Copy>(old: &Targets<K, T>, new: &Targets<K, T>) -> Targets<K, T> {
    let removed = old.keys().filter(|key| !new.contains_key(key));
    let changed = new
        .iter()
        .filter(|(key, targets)| old.get(key).is_none_or(|old| !old.is_subset(targets)));
    let changed = changed.map(|(key, targets)| (*key, targets.clone()));
    removed.map(|key| (*key, BTreeSet::new())).chain(changed).collect()
}

fn virtual_addresses(state: &ClusterState) -> Targets<Ipv4Addr, Ipv4Addr> {
    let Some(network) = state.rules.network() else {
        return Targets::new();
    };
    let all = network.virtual_addresses.iter();
    all.map(|(address, endpoints)| (*address, network.live(endpoints)))
        .collect()
}

fn udp_ports(state: &ClusterState) -> Targets<u16, SocketAddrV4> {
    let mut ports = Targets::new();
    let Some(network) = state.rules.network() else {
        return ports;
    };
    for mesh in state.open_ports().filter(|mesh| mesh.port.protocol == Transport::Udp) {
        let target = |address: &Ipv4Addr| SocketAddrV4::new(*address, mesh.port.target);
        ports.insert(
            mesh.port.published,
            network.live(&mesh.endpoints).iter().map(target).collect(),
        );
    }
    ports
}

/// Overlay addresses that were removed or have moved. Local ones outlive the network.
fn departed_addresses(before: &ClusterState, after: &ClusterState) -> BTreeSet<Ipv4Addr> {
    match (before.rules.network(), after.rules.network()) {
        (None, _) => BTreeSet::new(),
        (Some(old), None) => old.routes.keys().copied().collect(),
        (Some(old), Some(new)) => {
            let changed = new.routes.changes_since(&old.routes).map(|(address, _)| address);
            let remote = changed.filter(|address| old.routes.contains_key(address));
            let local = old.local_addresses.difference(&new.local_addresses);
            remote.chain(local.copied()).collect()
        }
    }
}
