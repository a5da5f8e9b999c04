//! Derives one host's peers, routes, load-balancing maps and names from its view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_wire::network::{
    Cidr, HostNetwork, Liveness, MAX_HOST_NUMBER, MeshPort, Mode, Overlay, Peer, Reach, SharedMap,
};

use super::address_tables::{AddressTables, Inputs, Layout, ServiceNames};
use super::claims::is_owner;
use super::confinement::confined_tasks;
use super::mtu_search::MIN_MTU;
use super::service_names::with_owners_and_replicas;
use super::{Attachments, Balancer, BalancerTask, TunnelDocument};
use crate::model::State;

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
pub(crate) fn isolated_hosts(state: &State) -> BTreeSet<&str> {
    let ready: Vec<_> = usable_tunnels(state)
        .filter(|(_, tunnel)| state.is_host_ready(&tunnel.host))
        .collect();
    let mut isolated = BTreeSet::new();
    for &(number, own) in &ready {
        let mut peers = ready.iter().filter(|(other, _)| *other != number);
        let is_linked = peers.any(|(other, peer)| peer.reachable.contains(&number) || own.reachable.contains(other));
        if !is_linked && ready.len() > 1 {
            isolated.insert(own.host.as_str());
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
pub fn stale_overlays(state: &State, host: &str, local: &Attachments) -> BTreeMap<String, Cidr> {
    let tunnel = state.network.tunnels.values().find(|tunnel| tunnel.host == host);
    let mut overlays = tunnel.map(|tunnel| tunnel.overlays_at_loss.clone()).unwrap_or_default();
    overlays.retain(|id, _| {
        !state.network.overlays.contains_key(id) && local.values().flatten().any(|one| one.network == *id)
    });
    overlays
}

fn host_numbers(state: &State) -> BTreeMap<&str, u8> {
    usable_tunnels(state)
        .map(|(number, tunnel)| (tunnel.host.as_str(), number))
        .collect()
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

/// The network that `host` should have; `None` if the network is off or the host is not in it. `down` are the peers
/// that miss its probes. Pass the result through [`keep_used_overlays`].
#[must_use]
pub fn desired(state: &State, host: &str, local: &Attachments, down: &BTreeSet<u8>, mtu: u32) -> Option<HostNetwork> {
    AddressTables::default().desired(state, host, local, down, mtu)
}

impl AddressTables {
    /// Returns the same as [`desired`], but visits only the claims that differ from those of the last call.
    pub fn desired(
        &mut self,
        state: &State,
        host: &str,
        local: &Attachments,
        down: &BTreeSet<u8>,
        mtu: u32,
    ) -> Option<HostNetwork> {
        let (network, service_names) = without_tables(state, host, local, down, mtu)?;
        let hosts = usable_tunnels(state)
            .map(|(number, tunnel)| (tunnel.host.clone(), (number, state.is_host_lost(&tunnel.host))));
        let subnets = network
            .overlays
            .iter()
            .map(|(id, overlay)| (id.clone(), overlay.subnet));
        self.update(Inputs {
            layout: Layout {
                own_number: network.number,
                hosts: hosts.collect(),
                subnets: subnets.collect(),
            },
            claims: state.network.claims.clone(),
            local_addresses: network.local_addresses.clone(),
            service_names: with_owners_and_replicas(state, service_names),
        });
        Some(HostNetwork {
            routes: self.routes.clone(),
            names: self.names.clone(),
            reverse_names: self.reverse_names.clone(),
            ..network
        })
    }

    /// What discovery on `host` needs to know, for the `state` that [`Self::desired`] was last given.
    #[must_use]
    pub fn reach(&self, state: &State, host: &str, reachable: &BTreeSet<u8>) -> Option<Reach> {
        let numbers = host_numbers(state);
        let number = *numbers.get(host)?;
        let is_reached = |other: &u8| *other == number || reachable.contains(other);
        Some(Reach {
            range: state.network.active_range()?,
            number,
            reachable: numbers.into_values().filter(is_reached).collect(),
            containers: self.containers.clone(),
            addresses: self.addresses.clone(),
        })
    }
}

/// The part of the network that does not grow with other hosts' containers.
fn without_tables(
    state: &State,
    host: &str,
    local: &Attachments,
    down: &BTreeSet<u8>,
    mtu: u32,
) -> Option<(HostNetwork, ServiceNames)> {
    let range = state.network.active_range()?;
    let numbers = host_numbers(state);
    let number = *numbers.get(host)?;
    let overlays = state.network.overlays.iter();
    let mut network = HostNetwork {
        mode: state.network.mode(),
        range,
        number,
        endpoint: state.network.tunnels.get(&number)?.endpoint?,
        mtu: mtu.clamp(MIN_MTU, max_mtu(state)),
        peers: BTreeMap::new(),
        host_addresses: BTreeSet::new(),
        overlays: overlays
            .map(|(id, overlay)| (id.clone(), Overlay::clone(overlay)))
            .collect(),
        confined: confined_tasks(state, local),
        routes: SharedMap::default(),
        local_addresses: BTreeSet::new(),
        virtual_addresses: BTreeMap::new(),
        mesh: Vec::new(),
        task_hosts: task_hosts(state, &numbers),
        liveness: liveness(state, down),
        names: SharedMap::default(),
        reverse_names: SharedMap::default(),
        conflicts: BTreeSet::new(),
    };
    for (other, tunnel) in usable_tunnels(state) {
        let (endpoint, public_key) = (tunnel.endpoint?, tunnel.public_key.clone());
        network
            .host_addresses
            .extend(tunnel.addresses.iter().copied().chain([endpoint.ip()]));
        if other != number {
            network.peers.insert(other, Peer { endpoint, public_key });
        }
    }
    let mut builder = Builder {
        state,
        host,
        numbers,
        network,
        virtual_names: BTreeSet::new(),
        service_names: ServiceNames::default(),
    };
    builder.add_attachments(local);
    builder.add_virtual_addresses();
    for (service, balancer) in &state.network.balancers {
        builder.add_task_names(service, balancer);
        builder.add_mesh_ports(balancer);
    }
    let mut network = builder.network;
    network.mesh.sort();
    network
        .mesh
        .dedup_by_key(|mesh| (mesh.port.protocol, mesh.port.published));
    Some((network, builder.service_names))
}

fn task_hosts(state: &State, numbers: &BTreeMap<&str, u8>) -> BTreeMap<Ipv4Addr, u8> {
    let mut hosts = BTreeMap::new();
    for task in state.network.balancers.values().flat_map(|balancer| &balancer.tasks) {
        if let Some(number) = numbers.get(task.host.as_str()) {
            hosts.extend(
                task.addresses
                    .values()
                    .chain(&task.mesh_address)
                    .map(|address| (*address, *number)),
            );
        }
    }
    hosts
}

fn liveness(state: &State, down: &BTreeSet<u8>) -> Liveness {
    let mut liveness = Liveness {
        down: down.clone(),
        ..Liveness::default()
    };
    for (number, tunnel) in usable_tunnels(state) {
        if tunnel.is_shutting_down {
            liveness.down.insert(number);
        }
        // A missing lease proves nothing until the host has been back since a restore.
        if state.is_host_lost(&tunnel.host) && !state.restored.contains_key(&tunnel.host) {
            liveness.lost.insert(number);
        }
    }
    liveness
}

struct Builder<'a> {
    state: &'a State,
    host: &'a str,
    numbers: BTreeMap<&'a str, u8>,
    network: HostNetwork,
    /// The service and overlay of each virtual address.
    virtual_names: BTreeSet<(&'a str, &'a str)>,
    service_names: ServiceNames,
}

impl Builder<'_> {
    fn add_attachments(&mut self, local: &Attachments) {
        for attachment in local.values().flatten() {
            let claim = self.state.network.claims.get(&attachment.address);
            if !self.network.overlays.contains_key(&attachment.network) {
                continue;
            }
            if claim.is_some_and(|claim| !claim.belongs_to(&attachment.network, &attachment.container)) {
                self.network
                    .conflicts
                    .insert((attachment.container.clone(), attachment.address));
            } else if claim.is_none_or(|claim| claim.host == self.host) || is_owner(self.state, self.host, attachment) {
                self.network.local_addresses.insert(attachment.address);
            }
        }
    }

    fn add_virtual_addresses(&mut self) {
        let state = self.state;
        let addresses = state.network.index.virtual_addresses.keys();
        for (&address, claim) in addresses.filter_map(|address| state.network.claims.get_key_value(address)) {
            let overlay = self.network.overlays.get(&claim.network);
            if !overlay.is_some_and(|overlay| overlay.subnet.contains(address)) {
                continue;
            }
            let balancer = state.network.balancers.get(&claim.service);
            let endpoints = balancer.map(|one| self.endpoints(one, |task| task.addresses.get(&claim.network).copied()));
            self.network
                .virtual_addresses
                .insert(address, endpoints.unwrap_or_default());
            self.virtual_names.insert((&claim.service, &claim.network));
            self.add_names(
                &claim.network,
                balancer.map(|one| &one.name).into_iter().chain(&claim.names),
                address,
            );
        }
    }

    fn add_names<'n>(&mut self, overlay: &str, names: impl IntoIterator<Item = &'n String>, address: Ipv4Addr) {
        let names = names.into_iter().map(|name| (overlay.to_owned(), name.clone()));
        self.service_names.modify(address, |all| all.extend(names));
    }

    fn add_task_names(&mut self, service: &str, balancer: &Balancer) {
        let state = self.state;
        let tasks = balancer
            .tasks
            .iter()
            .filter(|task| task.is_endpoint && !state.is_host_lost(&task.host));
        for (overlay, address) in tasks.flat_map(|task| &task.addresses) {
            if self.network.overlays.contains_key(overlay) {
                let is_round_robin = !self.virtual_names.contains(&(service, overlay.as_str()));
                for name in std::iter::once(&balancer.name).chain(balancer.aliases.get(overlay).into_iter().flatten()) {
                    let tasks_name = format!("tasks.{name}");
                    self.add_names(
                        overlay,
                        is_round_robin.then_some(name).into_iter().chain([&tasks_name]),
                        *address,
                    );
                }
            }
        }
    }

    fn add_mesh_ports(&mut self, balancer: &Balancer) {
        for port in &balancer.ports {
            let own = balancer.tasks.iter().filter(|task| task.host == self.host);
            let mesh = MeshPort {
                port: port.clone(),
                endpoints: self.endpoints(balancer, |task| task.mesh_address),
                served: own.filter_map(|task| task.mesh_address).collect(),
            };
            self.network.mesh.push(mesh);
        }
    }

    /// The endpoints on hosts that a tunnel leads to. [`HostNetwork::live`] chooses among them.
    fn endpoints(
        &self,
        balancer: &Balancer,
        address: impl Fn(&BalancerTask) -> Option<Ipv4Addr>,
    ) -> BTreeSet<Ipv4Addr> {
        let tasks = balancer.tasks.iter().filter(|task| task.is_endpoint);
        let routed = tasks.filter(|task| self.numbers.contains_key(task.host.as_str()));
        routed.filter_map(address).collect()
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
    for mesh in &mut network.mesh {
        mesh.endpoints.retain(is_outside);
        mesh.served.retain(is_outside);
    }
}
