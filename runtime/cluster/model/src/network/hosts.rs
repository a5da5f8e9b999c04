//! The part of a host's network that follows from the hosts. It is rebuilt when one joins, leaves or changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;
use berth_wire::network::{HostNetwork, Liveness, NetworkSetting, Overlay, Peer, SharedMap, changed_keys};
use imbl::OrdMap;

use super::TunnelDocument;
use super::host_network::{max_mtu, usable_tunnels};
use crate::schema::{State, Stored};

/// The documents that decide which hosts are in the network, and in what state.
#[derive(Debug, Default)]
pub(super) struct HostDocuments {
    setting: Option<Stored<NetworkSetting>>,
    tunnels: OrdMap<u8, Stored<TunnelDocument>>,
    overlays: OrdMap<String, Stored<Overlay>>,
    hosts: OrdMap<HostId, Arc<HostDocument>>,
    leases: OrdMap<HostId, String>,
    restored: OrdMap<HostId, ()>,
}

impl HostDocuments {
    pub(super) fn of(state: &State) -> Self {
        Self {
            setting: state.network.setting.clone(),
            tunnels: state.network.tunnels.clone(),
            overlays: state.network.overlays.clone(),
            hosts: state.hosts.clone(),
            leases: state.leases.clone(),
            restored: state.restored.clone(),
        }
    }

    /// Ignores the probe results and routes that hosts publish, since no other host's network depends on them.
    pub(super) fn differ_from(&self, state: &State) -> bool {
        let used = |tunnel: &Stored<TunnelDocument>| TunnelDocument {
            mtu: 0,
            reachable: BTreeSet::new(),
            routes: BTreeSet::new(),
            ..TunnelDocument::clone(tunnel)
        };
        let tunnels = &state.network.tunnels;
        self.setting.as_deref() != state.network.setting.as_deref()
            || self.overlays != state.network.overlays
            || self.hosts != state.hosts
            || self.leases != state.leases
            || self.restored != state.restored
            || changed_keys(&self.tunnels, tunnels)
                .any(|number| self.tunnels.get(number).map(used) != tunnels.get(number).map(used))
    }
}

/// What routes, endpoints and names use of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Host {
    /// `None` unless a tunnel leads to it.
    number: Option<u8>,
    name: String,
    is_lost: bool,
}

/// All hosts, from the viewpoint of one.
#[derive(Debug, Default)]
pub(super) struct Hosts {
    /// That host's ID; `None` in the default, which has no hosts.
    own: Option<HostId>,
    pub(super) by_id: OrdMap<HostId, Host>,
    pub(super) numbers: BTreeSet<u8>,
}

impl Hosts {
    pub(super) fn new(state: &State, own: &HostId) -> Self {
        let numbers: BTreeMap<&HostId, u8> = usable_tunnels(state)
            .map(|(number, tunnel)| (&tunnel.host, number))
            .collect_map();
        let describe = |id: &HostId| Host {
            number: numbers.get(id).copied(),
            name: state.host_name(id).to_owned(),
            is_lost: state.is_host_lost(id),
        };
        let removed = state.leases.keys().filter(|id| !state.hosts.contains_key(*id));
        let ids = state.hosts.keys().chain(removed);
        Self {
            own: Some(own.clone()),
            by_id: ids.map(|id| (id.clone(), describe(id))).collect(),
            numbers: numbers.values().copied().collect(),
        }
    }

    pub(super) fn is_own(&self, host: &HostId) -> bool {
        self.own.as_ref() == Some(host)
    }

    pub(super) fn number_of(&self, host: &HostId) -> Option<u8> {
        self.by_id.get(host)?.number
    }

    /// The viewing host's network with these hosts as peers, the largest possible MTU, and the address tables of the
    /// previous network `last`. `None` if the cluster network is off or the viewing host has no tunnel in it.
    pub(super) fn network(&self, state: &State, last: Option<HostNetwork>) -> Option<HostNetwork> {
        let range = state.network.active_range()?;
        let number = self.number_of(self.own.as_ref()?)?;
        let endpoint = state.network.tunnels.get(&number)?.endpoint?;
        let mode = state.network.mode();
        let mtu = max_mtu(state);

        let mut network = last.unwrap_or_else(|| HostNetwork {
            mode,
            range,
            number,
            endpoint,
            mtu,
            peers: SharedMap::default(),
            host_addresses: BTreeSet::new(),
            overlays: SharedMap::default(),
            confined: SharedMap::default(),
            routes: SharedMap::default(),
            local_addresses: BTreeSet::new(),
            virtual_addresses: SharedMap::default(),
            mesh: SharedMap::default(),
            task_hosts: SharedMap::default(),
            liveness: Liveness::default(),
            names: SharedMap::default(),
            reverse_names: SharedMap::default(),
            conflicts: BTreeSet::new(),
        });

        let mut peers = SharedMap::<u8, Peer>::default();
        network.host_addresses.clear();
        for (tunnel_number, tunnel) in usable_tunnels(state) {
            let endpoint = tunnel.endpoint?;
            let public_key = tunnel.public_key.clone();
            let addresses = tunnel.addresses.iter().copied().chain([endpoint.ip()]);
            network.host_addresses.extend(addresses);
            if tunnel_number != number {
                peers.insert(tunnel_number, Peer { endpoint, public_key });
            }
        }
        // Unlike a new map, this keeps what is unchanged shared with `last`.
        network.peers.assign(&peers);

        Some(HostNetwork {
            mode,
            range,
            number,
            endpoint,
            mtu,
            liveness: liveness(state, number),
            ..network
        })
    }
}

fn liveness(state: &State, own: u8) -> Liveness {
    let mut liveness = Liveness::default();
    for (number, tunnel) in usable_tunnels(state) {
        // A host that does not forward packets still responds to probes, and its own tasks are all that it reaches.
        if tunnel.is_shutting_down || (tunnel.problem.is_some() && number != own) {
            liveness.down.insert(number);
        }
        // A missing lease proves nothing until the host has been back since a restore.
        if state.is_host_lost(&tunnel.host) && !state.restored.contains_key(&tunnel.host) {
            liveness.lost.insert(number);
        }
    }
    liveness
}
