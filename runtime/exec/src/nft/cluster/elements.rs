//! The cluster network as set and map elements.
//!
//! The modulus of `numgen` is a constant, so load balancing has two steps: a verdict map leads to the chain for
//! the service's number of endpoints, which looks up the endpoint at a random index.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use berth_wire::network::{HostNetwork, MARK_BASE, Mode, Transport, host_mac};

use super::{ClusterState, NAME_PREFIX};
use crate::nft::expression::Expression;
use crate::nft::expression::routing::{Routing, TCP, UDP};
use crate::nft::layout::Layout;
use crate::nft::published::padded_port;
use crate::nft::rules::Chain;
use crate::nft::sets::Set;

/// Adds sets that rules refer to even if they are empty.
fn declare(layout: &mut Layout, sets: &[Set]) {
    for &set in sets {
        layout.sets.entry(set).or_default();
    }
}

fn insert(layout: &mut Layout, set: Set, key: &[&[u8]], data: &[u8]) {
    layout.sets.entry(set).or_default().insert(key.concat(), data.to_vec());
}

fn port_key(protocol: Transport, port: u16) -> Vec<u8> {
    let number = match protocol {
        Transport::Tcp => TCP,
        Transport::Udp => UDP,
    };
    [[number, 0, 0, 0], padded_port(port)].concat()
}

pub(super) fn add_subnets(layout: &mut Layout, network: &HostNetwork) {
    let range = network.range;
    insert(layout, Set::Routed(range.prefix_len), &[&range.address.octets()], &[]);
    for subnet in network.overlays.values().map(|overlay| overlay.subnet) {
        let (address, length) = (subnet.address.octets(), subnet.prefix_len);
        insert(layout, Set::SameOverlay(length), &[&address, &address], &[]);
        if !range.contains(subnet.address) {
            insert(layout, Set::Routed(length), &[&address], &[]);
        }
    }
    declare(layout, &[Set::Hairpin]);
    for address in network.local_addresses.iter().map(Ipv4Addr::octets) {
        insert(layout, Set::Hairpin, &[&address, &address], &[]);
    }
}

pub(super) fn add_hosts(layout: &mut Layout, network: &HostNetwork) {
    declare(layout, &[Set::Hosts, Set::Hosts6, Set::PeerMarks, Set::PeerZones]);
    for &number in network.peers.keys() {
        let (mac, mark) = (host_mac(number), MARK_BASE + u32::from(number));
        insert(layout, Set::PeerMarks, &[&mac], &mark.to_ne_bytes());
        insert(layout, Set::PeerZones, &[&mac], &u16::from(number).to_ne_bytes());
    }
    let mut addresses = network.host_addresses.clone();
    if network.mode == Mode::Plain {
        for endpoint in network
            .peers
            .values()
            .map(|peer| peer.endpoint)
            .chain([network.endpoint])
        {
            addresses.insert(endpoint.ip());
            insert(
                layout,
                Set::TunnelPorts,
                &[&port_key(Transport::Udp, endpoint.port())],
                &[],
            );
        }
    }
    for address in addresses {
        match address {
            IpAddr::V4(address) => insert(layout, Set::Hosts, &[&address.octets()], &[]),
            IpAddr::V6(address) => insert(layout, Set::Hosts6, &[&address.octets()], &[]),
        }
    }
}

pub(super) fn add_virtual_addresses(layout: &mut Layout, network: &HostNetwork) {
    declare(layout, &[Set::VirtualAddresses, Set::AddressBalancers, Set::Endpoints]);
    for (address, endpoints) in &network.virtual_addresses {
        let (key, endpoints) = (address.octets(), &network.live(endpoints));
        insert(layout, Set::VirtualAddresses, &[&key], &[]);
        if let Some(chain) = balancer_chain(layout, "vip", endpoints, Routing::BalanceAddress) {
            insert(layout, Set::AddressBalancers, &[&key], chain.as_bytes());
        }
        for (index, endpoint) in (0_u32..).zip(endpoints) {
            insert(
                layout,
                Set::Endpoints,
                &[&key, &index.to_ne_bytes()],
                &endpoint.octets(),
            );
        }
    }
}

pub(super) fn add_mesh(layout: &mut Layout, cluster: &ClusterState, network: &HostNetwork) {
    declare(
        layout,
        &[Set::RefusedPorts, Set::PortBalancers, Set::MeshEndpoints, Set::Served],
    );
    for mesh in cluster.open_ports() {
        let key = port_key(mesh.port.protocol, mesh.port.published);
        let endpoints = network.live(&mesh.endpoints);
        if let Some(chain) = balancer_chain(layout, "mesh", &endpoints, Routing::BalancePort) {
            insert(layout, Set::PortBalancers, &[&key], chain.as_bytes());
        } else if mesh.port.protocol == Transport::Udp {
            insert(layout, Set::RefusedPorts, &[&key], &[]);
        }
        for (index, endpoint) in (0_u32..).zip(&endpoints) {
            let target = [endpoint.octets(), padded_port(mesh.port.target)].concat();
            insert(layout, Set::MeshEndpoints, &[&key, &index.to_ne_bytes()], &target);
        }
    }
    // Tasks serve other hosts' clients even if the port is taken here.
    for mesh in cluster.rules.mesh() {
        let port = port_key(mesh.port.protocol, mesh.port.target);
        for task in &mesh.served {
            insert(layout, Set::Served, &[&task.octets(), &port], &[]);
        }
    }
}

/// Adds the chain for this number of endpoints, unless it exists, and returns its name. `None` without endpoints.
fn balancer_chain(
    layout: &mut Layout,
    kind: &str,
    endpoints: &BTreeSet<Ipv4Addr>,
    balance: fn(u32) -> Routing,
) -> Option<String> {
    let count = u32::try_from(endpoints.len()).ok().filter(|count| *count > 0)?;
    let name = format!("{NAME_PREFIX}{kind}_{count}");
    if layout.chains.iter().all(|chain| chain.name != name) {
        let rule = vec![Expression::Ipv4, balance(count).into()];
        layout.chains.push(Chain::new(&name, None, vec![rule]));
    }
    Some(name)
}
