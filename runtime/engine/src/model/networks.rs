//! Networks: the engine's own bridge and those that users make. Pure: the host is changed elsewhere.

mod attachment;
mod spec;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use berth_plan::ipam::{Pool, overlap};
use berth_plan::{Endpoint, Endpoint6};
use serde::{Deserialize, Serialize};

use crate::model::address_pool::{AddressPool, TakenSubnets};
use crate::model::attachments::{Attachment, BRIDGE, BRIDGE_NETWORK_ID};
use crate::model::container::Address;
use crate::model::names::SHORT_ID_LEN;
use crate::model::network_failure::{MAX_NETWORKS, NetworkFailure};
use crate::model::subnet::Subnet;

pub(crate) use attachment::{attachments, normalize_pseudo_networks};
pub(crate) use spec::{NetworkSpec, resolve_network};

/// The network of a container without one, and that of the host, as lists show them.
pub const PSEUDO_NETWORKS: [(&str, &str); 2] = [
    (
        "host",
        "686f737400000000000000000000000000000000000000000000000000000001",
    ),
    (
        "none",
        "6e6f6e6500000000000000000000000000000000000000000000000000000001",
    ),
];

/// The name and the id of the predefined network without a bridge that a reference means: its name, or its id as lists
/// print it, short or whole.
#[must_use]
pub fn find_pseudo_network(reference: &str) -> Option<(&'static str, &'static str)> {
    PSEUDO_NETWORKS
        .into_iter()
        .find(|(name, id)| reference == *name || reference.len() >= SHORT_ID_LEN && id.starts_with(reference))
}

/// Where subnets are taken from when nobody chooses one: Docker's pools, without the beginning, which is left to a dockerd beside.
const DEFAULT_POOLS: [AddressPool; 4] = [
    AddressPool::new([172, 18, 0, 0], 15, 16),
    AddressPool::new([172, 20, 0, 0], 14, 16),
    AddressPool::new([172, 24, 0, 0], 13, 16),
    AddressPool::new([192, 168, 0, 0], 16, 20),
];

/// The option with the longest packet of a network, in bytes, and what the kernel takes for a bridge.
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
pub(crate) const MTU_RANGE: std::ops::RangeInclusive<u32> = 68..=65535;

/// The option with the address of the host that ports are published at.
const HOST_BINDING_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

/// Characters of an interface's name; the kernel's limit.
const MAX_INTERFACE_NAME_LEN: usize = 15;

/// The smallest subnet of the engine's own network that has an address for its name server: 254 addresses.
const MAX_PREFIX_LEN_FOR_DNS: u8 = 24;

/// What the name of an interface keeps of the engine's bridge, so that it is seen whose it is.
const INTERFACE_PREFIX_LEN: usize = 12;

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Its id, 64 hexadecimal digits.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Nanoseconds since 1970.
    pub created: i64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Options of its driver.
    pub options: BTreeMap<String, String>,
    /// Whether a Swarm's containers may join; it means nothing here.
    pub attachable: bool,
    /// Nothing goes out of it or comes in.
    pub internal: bool,
    /// What goes out has an address of the host.
    pub(crate) masquerade: bool,
    /// Its containers reach each other.
    pub(crate) connected: bool,
    /// The interface.
    pub(crate) bridge: String,
    /// First address and length of the prefix.
    pub subnet: (Ipv4Addr, u8),
    /// The bridge's own address.
    pub gateway: Ipv4Addr,
    /// The part of the subnet that addresses are given from.
    pub range: Option<(Ipv4Addr, u8)>,
    /// Addresses that are somebody else's.
    pub kept: BTreeMap<String, Ipv4Addr>,
    /// Somebody chose the subnet.
    pub(crate) chosen: bool,
    /// Its IPv6 part.
    pub ipv6: Option<Network6>,
}

impl Network {
    /// The longest packet that was asked for, in bytes.
    pub(crate) fn mtu(&self) -> Option<u32> {
        self.options.get(MTU_OPTION)?.parse().ok()
    }

    /// The address of the host that ports are published at when nobody says where; none for all of them.
    pub(crate) fn host_binding(&self) -> Option<Ipv4Addr> {
        let address: Ipv4Addr = self.options.get(HOST_BINDING_OPTION)?.parse().ok()?;
        (!address.is_unspecified()).then_some(address)
    }
}

/// The IPv6 part of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network6 {
    /// First address and length of the prefix.
    pub subnet: (Ipv6Addr, u8),
    /// The bridge's own address.
    pub gateway: Ipv6Addr,
    /// The part of the subnet that addresses are given from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<(Ipv6Addr, u8)>,
    /// Addresses that are somebody else's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kept: BTreeMap<String, Ipv6Addr>,
}

/// Places of a range that are looked at for a free one.
const MAX_IPV6_CANDIDATES: u32 = 1 << 16;

/// What happens with a network just now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NetworkPhase {
    /// Its bridge is being made.
    Creating,
    /// It can be used.
    Ready,
    /// Its bridge is being removed.
    Removing,
}

/// A network with its addresses.
#[derive(Debug)]
struct Entry {
    network: Network,
    pool: Pool,
    /// The container and the place of each address that is in use.
    owners: BTreeMap<IpAddr, Owner>,
    phase: NetworkPhase,
}

#[derive(Debug, Clone)]
struct Owner {
    container: String,
    endpoint_id: String,
}

/// All networks of an engine.
#[derive(Debug)]
pub(crate) struct Networks {
    by_id: BTreeMap<String, Entry>,
    pools: Vec<AddressPool>,
    changes: u64,
}

impl Entry {
    /// A place of this container has the address: its last run may have it still, which is going away.
    fn is_held_by(&self, address: IpAddr, container: &str) -> bool {
        let owner = self.owners.get(&address);
        owner.is_some_and(|owner| owner.container == container)
    }

    fn is_free(&self, address: IpAddr, container: &str) -> bool {
        !self.owners.contains_key(&address) || self.is_held_by(address, container)
    }
}

impl Network6 {
    /// Whether a container may have this address.
    fn is_assignable(&self, address: Ipv6Addr) -> bool {
        masked6(address, self.subnet.1) == self.subnet.0
            && address != self.subnet.0
            && address != self.gateway
            && !self.kept.values().any(|kept| *kept == address)
    }

    /// The first address of the range that is free; without a range the one that goes with an IPv4 address.
    fn choose(
        &self,
        subnet: (Ipv4Addr, u8),
        address: Ipv4Addr,
        is_free: impl Fn(Ipv6Addr) -> bool,
    ) -> Option<Ipv6Addr> {
        let fits = |candidate: &Ipv6Addr| self.is_assignable(*candidate) && is_free(*candidate);
        let Some((first, length)) = self.range else {
            return Some(ipv6_at_same_offset(self, subnet, address)).filter(fits);
        };
        let size = 1_u128.checked_shl(128 - u32::from(length)).unwrap_or(u128::MAX);
        let all = (0..u128::from(MAX_IPV6_CANDIDATES).min(size))
            .map(|offset| u128::from(first).wrapping_add(offset));
        all.map(Ipv6Addr::from).find(fits)
    }
}

impl Network {
    fn pool(&self) -> Pool {
        let kept = self.kept.values().copied().chain([self.gateway]);
        let kept = kept.chain(self.name_server());
        Pool::with_range(self.subnet, self.range, kept)
    }

    /// The engine's own network.
    pub(crate) fn default_bridge(subnet: Subnet, bridge: &str) -> Self {
        Self {
            id: BRIDGE_NETWORK_ID.to_owned(),
            name: BRIDGE.to_owned(),
            created: 0,
            labels: BTreeMap::new(),
            options: BTreeMap::from([
                (
                    "com.docker.network.bridge.default_bridge".to_owned(),
                    "true".to_owned(),
                ),
                ("com.docker.network.bridge.name".to_owned(), bridge.to_owned()),
            ]),
            attachable: false,
            internal: false,
            masquerade: true,
            connected: true,
            bridge: bridge.to_owned(),
            subnet: (subnet.network, subnet.prefix_len),
            gateway: subnet.gateway(),
            range: None,
            kept: BTreeMap::new(),
            chosen: false,
            ipv6: None,
        }
    }

    /// The address in the engine's own network by which its containers ask for names: the last one. A subnet that is small
    /// has none to spare.
    pub(crate) fn name_server(&self) -> Option<Ipv4Addr> {
        let (network, prefix_len) = self.subnet;
        let broadcast = u32::from(network) | u32::MAX.checked_shr(u32::from(prefix_len)).unwrap_or(0);
        let spare = self.is_default_bridge() && prefix_len <= MAX_PREFIX_LEN_FOR_DNS;
        spare.then(|| Ipv4Addr::from(broadcast - 1))
    }

    /// Whether an address is one of its subnets'.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => overlap(self.subnet, (address, 32)),
            IpAddr::V6(address) => {
                let subnet = self.ipv6.as_ref().map(|ipv6| ipv6.subnet);
                subnet.is_some_and(|(first, prefix_len)| masked6(address, prefix_len) == first)
            }
        }
    }

    /// It is the engine's own.
    #[must_use]
    pub fn is_default_bridge(&self) -> bool {
        self.id == BRIDGE_NETWORK_ID
    }
}

impl Networks {
    /// The engine's own network and those that are on record.
    pub(crate) fn new(default_bridge: Network, recorded: Vec<Network>) -> Self {
        let mut networks = Self {
            by_id: BTreeMap::new(),
            pools: DEFAULT_POOLS.to_vec(),
            changes: 0,
        };
        for network in std::iter::once(default_bridge).chain(recorded) {
            networks.insert(network, NetworkPhase::Ready);
        }
        networks
    }

    /// The same with these pools for further networks, unless there are none.
    pub(crate) fn with_pools(mut self, pools: &[AddressPool]) -> Self {
        if !pools.is_empty() {
            self.pools = pools.to_vec();
        }
        self
    }

    /// Adds a network.
    pub(crate) fn insert(&mut self, network: Network, phase: NetworkPhase) {
        let entry = Entry {
            pool: network.pool(),
            owners: BTreeMap::new(),
            phase,
            network,
        };
        self.by_id.insert(entry.network.id.clone(), entry);
        self.changes += 1;
    }

    /// How often a network has come, gone or got ready.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Forgets a network.
    pub(crate) fn remove(&mut self, id: &str) -> Option<Network> {
        self.changes += 1;
        self.by_id.remove(id).map(|entry| entry.network)
    }

    /// Says what happens with a network.
    pub(crate) fn set_phase(&mut self, id: &str, phase: NetworkPhase) {
        self.changes += 1;
        if let Some(entry) = self.by_id.get_mut(id) {
            entry.phase = phase;
        }
    }

    /// There are more than the engine's own.
    pub(crate) fn has_user_defined(&self) -> bool {
        self.by_id.len() > 1
    }

    /// By its id.
    pub(crate) fn get(&self, id: &str) -> Option<&Network> {
        self.by_id.get(id).map(|entry| &entry.network)
    }

    /// All that can be used, by name.
    pub(crate) fn ready(&self) -> Vec<&Network> {
        let ready = self
            .by_id
            .values()
            .filter(|entry| entry.phase == NetworkPhase::Ready);
        let mut all: Vec<&Network> = ready.map(|entry| &entry.network).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// By full id, then by name, then by the beginning of its id.
    pub(crate) fn find(&self, reference: &str) -> Result<&Network, NetworkFailure> {
        let ready = self.ready();
        let exact = ready.iter().find(|network| network.id == reference);
        let named = || ready.iter().find(|network| network.name == reference);
        if let Some(network) = exact.or_else(named) {
            return Ok(network);
        }
        let mut by_prefix = ready
            .iter()
            .filter(|network| !reference.is_empty() && network.id.starts_with(reference));
        match (by_prefix.next(), by_prefix.count()) {
            (Some(network), 0) => Ok(network),
            (Some(_), more) => Err(NetworkFailure::Ambiguous {
                reference: reference.to_owned(),
                count: more + 1,
            }),
            (None, _) => Err(NetworkFailure::NotFound(reference.to_owned())),
        }
    }

    /// Refuses a network that there is no room for.
    pub(crate) fn check_new(&self, name: &str) -> Result<(), NetworkFailure> {
        if PSEUDO_NETWORKS.iter().any(|(pseudo, _)| *pseudo == name) || ["default", BRIDGE].contains(&name) {
            return Err(NetworkFailure::PredefinedName(name.to_owned()));
        }
        if self.by_id.values().any(|entry| entry.network.name == name) {
            return Err(NetworkFailure::NameTaken(name.to_owned()));
        }
        if self.by_id.len() > MAX_NETWORKS {
            return Err(NetworkFailure::TooMany);
        }
        Ok(())
    }

    /// Whether a subnet overlaps with that of a network.
    pub(crate) fn overlaps(&self, subnet: (Ipv4Addr, u8)) -> bool {
        let mut all = self.by_id.values();
        all.any(|entry| overlap(entry.network.subnet, subnet))
    }

    /// Whether an IPv6 subnet overlaps with that of a network.
    pub(crate) fn overlaps6(&self, subnet: (Ipv6Addr, u8)) -> bool {
        let mut all = self
            .by_id
            .values()
            .filter_map(|entry| entry.network.ipv6.as_ref());
        all.any(|network| {
            let shorter = network.subnet.1.min(subnet.1);
            masked6(network.subnet.0, shorter) == masked6(subnet.0, shorter)
        })
    }

    /// A subnet that neither a network nor the host uses.
    pub(crate) fn free_subnet(&self, used: &[(Ipv4Addr, u8)]) -> Option<(Ipv4Addr, u8)> {
        let own = self.by_id.values().map(|entry| entry.network.subnet);
        let taken = TakenSubnets::new(own.chain(used.iter().copied()));
        let mut subnets = self.pools.iter().flat_map(|pool| pool.subnets(0));
        subnets.find(|subnet| !taken.overlaps(*subnet))
    }

    /// A name for the interface of a new network.
    pub(crate) fn interface(&self, own: &str, id: &str) -> String {
        let prefix: String = own.chars().take(INTERFACE_PREFIX_LEN).collect();
        let digits = MAX_INTERFACE_NAME_LEN - prefix.len();
        let used = |name: &String| self.by_id.values().any(|entry| entry.network.bridge == *name);
        let mut names =
            (0..id.len().saturating_sub(digits)).map(|at| format!("{prefix}{}", &id[at..at + digits]));
        names.find(|name| !used(name)).unwrap_or_default()
    }

    /// Takes an address for a container. The place has this id.
    pub(crate) fn allocate_endpoint(
        &mut self,
        attachment: &Attachment,
        container: &str,
        interface: String,
        endpoint_id: String,
    ) -> Result<Address, NetworkFailure> {
        let entry = self
            .by_id
            .get_mut(&attachment.network)
            .filter(|entry| entry.phase == NetworkPhase::Ready)
            .ok_or_else(|| NetworkFailure::NotFound(attachment.name.clone()))?;
        let network = &entry.network;
        let address = match attachment.ipv4 {
            Some(address) if !entry.pool.contains(address) => {
                return Err(NetworkFailure::NotInSubnet(address.to_string()));
            }
            Some(address) if entry.pool.reserve(address) => address,
            // Its last run has it still: that is going away.
            Some(address) if entry.is_held_by(address.into(), container) => address,
            Some(_) => return Err(NetworkFailure::AddressTaken),
            None => entry.pool.allocate().ok_or_else(|| NetworkFailure::Exhausted {
                name: network.name.clone(),
                id: network.id.clone(),
            })?,
        };
        let is_free = |candidate: Ipv6Addr| entry.is_free(candidate.into(), container);
        let ipv6 = match network.ipv6.as_ref().map(|ipv6| {
            let candidate = match attachment.ipv6 {
                Some(candidate) => {
                    Some(candidate).filter(|candidate| ipv6.is_assignable(*candidate) && is_free(*candidate))
                }
                None => ipv6.choose(network.subnet, address, is_free),
            };
            (ipv6, candidate)
        }) {
            None => None,
            Some((ipv6, Some(candidate))) => Some(Endpoint6 {
                address: candidate,
                prefix_len: ipv6.subnet.1,
                gateway: ipv6.gateway,
            }),
            Some((_, None)) => {
                entry.pool.release(address);
                return Err(NetworkFailure::AddressTaken);
            }
        };
        let mac = attachment.mac.unwrap_or_else(|| mac_of(address));
        let owner = Owner {
            container: container.to_owned(),
            endpoint_id: endpoint_id.clone(),
        };
        let ipv6_address = ipv6.as_ref().map(|ipv6: &Endpoint6| IpAddr::V6(ipv6.address));
        for taken in ipv6_address.into_iter().chain([address.into()]) {
            entry.owners.insert(taken, owner.clone());
        }
        Ok(Address {
            address,
            prefix_len: network.subnet.1,
            gateway: network.gateway,
            mac: mac.map(|byte| format!("{byte:02x}")).join(":"),
            network: network.id.clone(),
            endpoint: Some(Endpoint {
                bridge: network.bridge.clone(),
                host_interface: veth_name(container, &endpoint_id),
                address,
                prefix_len: network.subnet.1,
                gateway: network.gateway,
                mac,
                interface,
                routed: false,
                isolated: !network.connected,
                ipv6,
                link_local: attachment.link_local.clone(),
            }),
            host_ip: network.host_binding(),
            endpoint_id,
        })
    }

    /// Takes an address again that a running container has.
    pub(crate) fn reserve(&mut self, address: &Address, container: &str) {
        if let Some(entry) = self.by_id.get_mut(&address.network) {
            let owner = Owner {
                container: container.to_owned(),
                endpoint_id: address.endpoint_id.clone(),
            };
            for taken in address.all() {
                entry.owners.insert(taken, owner.clone());
            }
            entry.pool.reserve(address.address);
        }
    }

    /// Gives an address back, unless another place of the same container has it by now.
    pub(crate) fn release(&mut self, address: &Address) {
        if let Some(entry) = self.by_id.get_mut(&address.network) {
            for ip in address.all() {
                let owner = entry.owners.get(&ip);
                if owner.is_some_and(|owner| owner.endpoint_id != address.endpoint_id) {
                    continue;
                }
                entry.owners.remove(&ip);
                if let IpAddr::V4(ip) = ip {
                    entry.pool.release(ip);
                }
            }
        }
    }
}

/// The IPv6 address that goes with an IPv4 address: the same place in its subnet.
fn ipv6_at_same_offset(ipv6: &Network6, (network, _): (Ipv4Addr, u8), address: Ipv4Addr) -> Ipv6Addr {
    let offset = u32::from(address) - u32::from(network);
    // At the end of all addresses it goes round, out of the subnet, and is refused.
    let at = |offset: u128| Ipv6Addr::from(u128::from(ipv6.subnet.0).wrapping_add(offset));
    let candidate = at(u128::from(offset));
    if candidate == ipv6.gateway {
        // The IPv4 gateway's place is free: it is no container's.
        at(1)
    } else {
        candidate
    }
}

/// An address without the bits of the host.
pub(crate) fn masked6(address: Ipv6Addr, prefix_len: u8) -> Ipv6Addr {
    let mask = u128::MAX
        .checked_shl(128 - u32::from(prefix_len.min(128)))
        .unwrap_or(0);
    Ipv6Addr::from(u128::from(address) & mask)
}

/// The host's end of a pair: names have 15 characters at most. Every place has another, also in another run: the pair of
/// the last one may still be going away.
fn veth_name(container: &str, endpoint_id: &str) -> String {
    let digits = |text: &str, count: usize| text.chars().take(count).collect::<String>();
    format!("veth{}{}", digits(container, 5), digits(endpoint_id, 6))
}

/// The hardware address that goes with an IP address: locally administered, the same for the same address.
pub(crate) fn mac_of(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x42, a, b, c, d]
}

#[cfg(test)]
mod tests;
