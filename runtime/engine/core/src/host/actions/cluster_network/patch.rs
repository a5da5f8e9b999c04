//! The difference between two networks, as the state file records it: a list of changed entries.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use berth_wire::network::{Cidr, HostNetwork, Liveness, MeshPort, Mode, Overlay, Peer, SharedMap, Transport};
use serde::{Deserialize, Serialize};

/// `None` removes the key, and `false` the member of a set.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Change {
    /// The mode, range, number, endpoint and MTU.
    Settings(Mode, Cidr, u8, SocketAddr, u32),
    Peer(u8, Option<Peer>),
    HostAddress(IpAddr, bool),
    Overlay(String, Option<Overlay>),
    Confined(String, Option<BTreeSet<(u16, Transport)>>),
    Route(Ipv4Addr, Option<u8>),
    LocalAddress(Ipv4Addr, bool),
    VirtualAddress(Ipv4Addr, Option<BTreeSet<Ipv4Addr>>),
    Mesh((Transport, u16), Option<MeshPort>),
    TaskHost(Ipv4Addr, Option<u8>),
    Liveness(Liveness),
    /// An overlay's ID, a name, and one of its addresses.
    Name(String, String, Ipv4Addr, bool),
    ReverseName(Ipv4Addr, Option<String>),
    Conflict((String, Ipv4Addr), bool),
}

fn of_map<K: Ord + Clone, V: Clone + PartialEq>(
    old: &SharedMap<K, V>,
    new: &SharedMap<K, V>,
    change: fn(K, Option<V>) -> Change,
) -> Vec<Change> {
    new.changes_since(old).map(|(key, value)| change(key, value)).collect()
}

fn of_set<T: Ord + Clone>(old: &BTreeSet<T>, new: &BTreeSet<T>, change: impl Fn(T, bool) -> Change) -> Vec<Change> {
    let differing = old.symmetric_difference(new);
    differing
        .map(|member| change(member.clone(), new.contains(member)))
        .collect()
}

/// The changes that turn `old` into `new`.
pub(super) fn between(old: &HostNetwork, new: &HostNetwork) -> Vec<Change> {
    // The pattern has no `..`, so that a new field cannot be left out of the state file.
    let HostNetwork {
        mode,
        range,
        number,
        endpoint,
        mtu,
        peers,
        host_addresses,
        overlays,
        confined,
        routes,
        local_addresses,
        virtual_addresses,
        mesh,
        task_hosts,
        liveness,
        names,
        reverse_names,
        conflicts,
    } = new;

    let mut changes = of_map(&old.peers, peers, Change::Peer);
    changes.extend(of_set(&old.host_addresses, host_addresses, Change::HostAddress));
    changes.extend(of_map(&old.overlays, overlays, Change::Overlay));
    changes.extend(of_map(&old.confined, confined, Change::Confined));
    changes.extend(of_map(&old.routes, routes, Change::Route));
    changes.extend(of_set(&old.local_addresses, local_addresses, Change::LocalAddress));
    changes.extend(of_map(
        &old.virtual_addresses,
        virtual_addresses,
        Change::VirtualAddress,
    ));
    changes.extend(of_map(&old.mesh, mesh, Change::Mesh));
    changes.extend(of_map(&old.task_hosts, task_hosts, Change::TaskHost));
    changes.extend(of_map(&old.reverse_names, reverse_names, Change::ReverseName));
    changes.extend(of_set(&old.conflicts, conflicts, Change::Conflict));

    if (old.mode, old.range, old.number, old.endpoint, old.mtu) != (*mode, *range, *number, *endpoint, *mtu) {
        changes.push(Change::Settings(*mode, *range, *number, *endpoint, *mtu));
    }
    if old.liveness != *liveness {
        changes.push(Change::Liveness(liveness.clone()));
    }

    for (overlay, after) in names.changes_since(&old.names) {
        let before = old.names.get(&overlay).cloned().unwrap_or_default();
        let after = after.unwrap_or_default();
        for (name, addresses) in after.changes_since(&before) {
            let change = |address: Ipv4Addr, exists: bool| Change::Name(overlay.clone(), name.clone(), address, exists);
            let known = before.get(&name).cloned().unwrap_or_default();
            changes.extend(of_set(&known, &addresses.unwrap_or_default(), change));
        }
    }
    changes
}

/// Applies a line of the file. A damaged one changes nothing.
pub(super) fn apply(network: &mut HostNetwork, line: &[u8]) -> serde_json::Result<()> {
    if berth_upgrade::engine::apply_network_patch(network, line)? {
        return Ok(());
    }

    for change in serde_json::from_slice::<Vec<Change>>(line)? {
        change.apply(network);
    }
    Ok(())
}

impl Change {
    fn apply(self, network: &mut HostNetwork) {
        match self {
            Self::Settings(mode, range, number, endpoint, mtu) => {
                network.mode = mode;
                network.range = range;
                network.number = number;
                network.endpoint = endpoint;
                network.mtu = mtu;
            }
            Self::Peer(number, peer) => network.peers.set(number, peer),
            Self::HostAddress(address, exists) => set_member(&mut network.host_addresses, address, exists),
            Self::Overlay(id, overlay) => network.overlays.set(id, overlay),
            Self::Confined(id, ports) => network.confined.set(id, ports),
            Self::Route(address, host) => network.routes.set(address, host),
            Self::LocalAddress(address, exists) => set_member(&mut network.local_addresses, address, exists),
            Self::VirtualAddress(address, endpoints) => network.virtual_addresses.set(address, endpoints),
            Self::Mesh(key, port) => network.mesh.set(key, port),
            Self::TaskHost(address, host) => network.task_hosts.set(address, host),
            Self::Liveness(liveness) => network.liveness = liveness,
            Self::Name(overlay, name, address, exists) => network.names.modify(overlay, |names| {
                names.modify(name, |addresses| set_member(addresses, address, exists));
            }),
            Self::ReverseName(address, name) => network.reverse_names.set(address, name),
            Self::Conflict(conflict, exists) => set_member(&mut network.conflicts, conflict, exists),
        }
    }
}

fn set_member<T: Ord>(set: &mut BTreeSet<T>, member: T, exists: bool) {
    if exists {
        set.insert(member);
    } else {
        set.remove(&member);
    }
}

#[cfg(test)]
mod tests {
    use berth_wire::network::IngressPort;
    use serde_json::json;

    use super::*;
    use crate::model::networks::cluster::tests::sample_cluster;

    /// Sets an entry in each table.
    fn deploy(network: &mut HostNetwork, service: u8, host: u8) {
        let task = Ipv4Addr::new(10, 58, host, service);
        let port = IngressPort {
            protocol: Transport::Tcp,
            published: service.into(),
            target: 80,
        };
        let mesh = MeshPort {
            port,
            endpoints: [task].into(),
            served: [].into(),
        };
        let peer = Peer {
            endpoint: (task, 2377).into(),
            public_key: String::new(),
        };
        network.mesh.insert(mesh.port.key(), mesh);
        network.peers.insert(service, peer);
        network
            .virtual_addresses
            .insert(Ipv4Addr::new(10, 58, 0, service), [task].into());
        network.task_hosts.insert(task, host);
        network.host_addresses.insert(task.into());
        network.local_addresses.insert(task);
        network.confined.insert(task.to_string(), [(80, Transport::Tcp)].into());
        network.conflicts.insert((String::new(), task));
        network.liveness.down = [host].into();
        network.names.modify("r".to_owned(), |names| {
            names.modify("db".to_owned(), |all| _ = all.insert(task))
        });
    }

    #[test]
    fn patch_is_as_large_as_its_change() {
        let [few, many] = [10, 250].map(|count| {
            let mut old = HostNetwork::clone(&sample_cluster());
            (0..count).for_each(|service| deploy(&mut old, service, 2));
            let mut new = old.clone();
            deploy(&mut new, 1, 3);
            new.overlays.clear();
            [(&old, &new), (&new, &old)].map(|(from, to)| {
                let (mut patched, line) = (from.clone(), serde_json::to_vec(&between(from, to)).unwrap());
                apply(&mut patched, &line).unwrap();
                assert_eq!(patched, *to);
                line.len()
            })
        });
        assert_eq!(few, many);
    }

    #[test]
    fn line_with_whole_tables_is_applied() {
        let mut network = HostNetwork::clone(&sample_cluster());
        let mut expected = HostNetwork {
            mtu: 1000,
            ..network.clone()
        };
        let rest = HostNetwork {
            routes: [].into(),
            names: [].into(),
            ..expected.clone()
        };
        let line = json!({"routes": [["10.58.0.7", 3]], "names": [], "reverse_names": [], "rest": rest});
        apply(&mut network, line.to_string().as_bytes()).unwrap();
        expected.routes.insert(Ipv4Addr::new(10, 58, 0, 7), 3);
        assert_eq!(network, expected);
    }
}
