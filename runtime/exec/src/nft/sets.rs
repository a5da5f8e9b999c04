//! Represents networks as nftables set elements. The rules stay the same for any number of networks, so the
//! cost per packet and per new network is constant.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::NetworkConfig;
use super::expression::{Field, Prefix, padded_interface_name};

/// An nftables set. Subnet sets are per prefix length: a packet's address is masked to that length and then looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Set {
    /// All bridges.
    Bridges,
    /// Bridges of internal networks.
    Internal,
    /// Bridges of non-internal networks.
    Open,
    /// `(bridge, bridge)` pairs, matching packets that stay on one bridge.
    SameBridge,
    /// The bridges' IPv6 addresses.
    Gateways6,
    /// Subnets whose containers are reachable only through published ports.
    Hidden(Prefix),
    /// Subnets whose outbound traffic is masqueraded.
    Masqueraded(Prefix),
    /// `(subnet, bridge)` pairs, matching an address together with the bridge that it belongs on.
    OnBridge(Prefix),
    /// `(subnet, subnet)` pairs, matching packets that stay in one subnet.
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

    /// The fields that define the set's key type.
    pub(super) fn key_fields(self) -> Vec<Field> {
        match self {
            Self::Bridges | Self::Internal | Self::Open => vec![Field::In],
            Self::SameBridge => vec![Field::In, Field::Out],
            Self::Gateways6 => vec![Field::Destination(Prefix::SINGLE_IPV6_ADDRESS)],
            Self::Hidden(prefix) | Self::Masqueraded(prefix) => vec![Field::Source(prefix)],
            Self::OnBridge(prefix) => vec![Field::Source(prefix), Field::In],
            Self::SameSubnet(prefix) => vec![Field::Source(prefix), Field::Destination(prefix)],
        }
    }
}

/// A network's gateway addresses and prefix lengths.
fn gateway_addresses(network: &NetworkConfig) -> impl Iterator<Item = (IpAddr, Prefix)> {
    let four = (network.bridge.address.into(), Prefix::V4(network.bridge.prefix_len));
    let six = network
        .ipv6
        .map(|(address, length)| (address.into(), Prefix::V6(length)));
    std::iter::once(four).chain(six)
}

/// The distinct prefix lengths of the networks' subnets.
pub(super) fn distinct_prefix_lengths(networks: &[NetworkConfig]) -> BTreeSet<Prefix> {
    networks
        .iter()
        .flat_map(gateway_addresses)
        .map(|(_, prefix)| prefix)
        .collect()
}

/// Computes the elements of each nftables set for these networks. Some sets may be empty.
pub(super) fn elements_for_networks(networks: &[NetworkConfig]) -> BTreeMap<Set, BTreeSet<Vec<u8>>> {
    let mut sets: BTreeMap<Set, BTreeSet<Vec<u8>>> = BTreeMap::new();
    let mut add = |set, parts: &[&[u8]], belongs: bool| {
        sets.entry(set).or_default().extend(belongs.then(|| parts.concat()));
    };
    for network in networks {
        let (bridge, internal) = (padded_interface_name(&network.bridge.name), network.internal);
        add(Set::Bridges, &[&bridge], true);
        add(Set::Internal, &[&bridge], internal);
        add(Set::Open, &[&bridge], !internal);
        add(Set::SameBridge, &[&bridge, &bridge], true);
        for (address, prefix) in gateway_addresses(network) {
            let subnet = prefix.network_address(address);
            // Block direct access only to masqueraded and internal subnets. On others, replies are addressed
            // directly to containers, so the forward chain does the filtering.
            add(Set::Hidden(prefix), &[&subnet], network.masquerade || internal);
            add(Set::Masqueraded(prefix), &[&subnet], network.masquerade && !internal);
            add(Set::OnBridge(prefix), &[&subnet, &bridge], true);
            add(Set::SameSubnet(prefix), &[&subnet, &subnet], true);
            if let IpAddr::V6(address) = address {
                add(Set::Gateways6, &[&address.octets()], true);
            }
        }
    }
    sets
}
