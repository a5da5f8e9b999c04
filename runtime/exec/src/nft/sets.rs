//! The networks as elements of sets. The rules that look into them are the same for any number of networks, so neither a packet nor a
//! new network costs more beside many.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::NetworkConfig;
use super::expression::{Field, Prefix, interface};

/// Sets of subnets have those of one length: a packet's address is cut to it and then looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Set {
    /// All bridges.
    Bridges,
    /// Those of internal networks.
    Internal,
    /// The others.
    Open,
    /// Each bridge twice, for packets that stay on it.
    SameBridge,
    /// The bridges' own addresses of IPv6.
    Gateways6,
    /// Subnets whose containers are reached by their published ports only.
    Hidden(Prefix),
    /// Subnets whose packets go out with an address of the host.
    Masqueraded(Prefix),
    /// Each subnet with its bridge.
    OnBridge(Prefix),
    /// Each subnet twice, for packets that stay in it.
    SameSubnet(Prefix),
}

impl Set {
    pub(super) fn name(self) -> String {
        let (name, prefix) = match self {
            Self::Bridges => return "bridges".to_owned(),
            Self::Internal => return "internal_bridges".to_owned(),
            Self::Open => return "open_bridges".to_owned(),
            Self::SameBridge => return "same_bridge".to_owned(),
            Self::Gateways6 => return "gateways6".to_owned(),
            Self::Hidden(prefix) => ("hidden", prefix),
            Self::Masqueraded(prefix) => ("masqueraded", prefix),
            Self::OnBridge(prefix) => ("on_bridge", prefix),
            Self::SameSubnet(prefix) => ("same_subnet", prefix),
        };
        match prefix {
            Prefix::V4(length) => format!("{name}_{length}"),
            Prefix::V6(length) => format!("{name}6_{length}"),
        }
    }

    /// Fields that have the types of its keys' parts.
    pub(super) fn key(self) -> Vec<Field> {
        match self {
            Self::Bridges | Self::Internal | Self::Open => vec![Field::In],
            Self::SameBridge => vec![Field::In, Field::Out],
            Self::Gateways6 => vec![Field::Destination(Prefix::ADDRESS6)],
            Self::Hidden(prefix) | Self::Masqueraded(prefix) => vec![Field::Source(prefix)],
            Self::OnBridge(prefix) => vec![Field::Source(prefix), Field::In],
            Self::SameSubnet(prefix) => vec![Field::Source(prefix), Field::Destination(prefix)],
        }
    }
}

/// A network's own addresses, with the lengths of their prefixes.
fn addresses(network: &NetworkConfig) -> impl Iterator<Item = (IpAddr, Prefix)> {
    let four = (
        network.bridge.address.into(),
        Prefix::V4(network.bridge.prefix_len),
    );
    let six = network
        .ipv6
        .map(|(address, length)| (address.into(), Prefix::V6(length)));
    std::iter::once(four).chain(six)
}

/// The lengths that the networks' subnets have.
pub(super) fn prefixes(networks: &[NetworkConfig]) -> BTreeSet<Prefix> {
    networks
        .iter()
        .flat_map(addresses)
        .map(|(_, prefix)| prefix)
        .collect()
}

/// The keys of each set that the rules for these networks look into; some have none.
pub(super) fn elements(networks: &[NetworkConfig]) -> BTreeMap<Set, BTreeSet<Vec<u8>>> {
    let mut sets: BTreeMap<Set, BTreeSet<Vec<u8>>> = BTreeMap::new();
    let mut add = |set, parts: &[&[u8]], belongs: bool| {
        sets.entry(set)
            .or_default()
            .extend(belongs.then(|| parts.concat()));
    };
    for network in networks {
        let (bridge, internal) = (interface(&network.bridge.name), network.internal);
        add(Set::Bridges, &[&bridge], true);
        add(Set::Internal, &[&bridge], internal);
        add(Set::Open, &[&bridge], !internal);
        add(Set::SameBridge, &[&bridge, &bridge], true);
        for (address, prefix) in addresses(network) {
            let subnet = prefix.network_address(address);
            // Where containers go out with their own addresses, answers come to those, and the chain of forwarded packets tells
            // them from the rest.
            add(Set::Hidden(prefix), &[&subnet], network.masquerade || internal);
            add(
                Set::Masqueraded(prefix),
                &[&subnet],
                network.masquerade && !internal,
            );
            add(Set::OnBridge(prefix), &[&subnet, &bridge], true);
            add(Set::SameSubnet(prefix), &[&subnet, &subnet], true);
            if let IpAddr::V6(address) = address {
                add(Set::Gateways6, &[&address.octets()], true);
            }
        }
    }
    sets
}
