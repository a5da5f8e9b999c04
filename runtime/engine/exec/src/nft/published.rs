//! Published ports as nftables map elements. Each IP family has one map for specific host addresses and one
//! for the wildcard address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::transaction::{Element, Map};
use crate::netlink::Protocol;

const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;

/// nftables data type IDs. The `nft` tool needs them to display the maps.
const TYPE_ADDRESS: u32 = 7;
const TYPE_ADDRESS6: u32 = 8;
const TYPE_PROTOCOL: u32 = 12;
const TYPE_PORT: u32 = 13;
const BITS_PER_TYPE_ID: u32 = 6;

/// Each field of a key or value is padded to a multiple of this many bytes.
const FIELD_ALIGN: usize = 4;

/// Maps protocol and host port to container address and port.
pub(super) const WILDCARD_MAP: Map = Map {
    name: "published",
    id: 1,
    key_type: (TYPE_PROTOCOL << BITS_PER_TYPE_ID) | TYPE_PORT,
    key_bytes: 8,
    data_type: (TYPE_ADDRESS << BITS_PER_TYPE_ID) | TYPE_PORT,
    data_bytes: 8,
};

/// Maps host address, protocol and port to container address and port.
pub(super) const ADDRESS_MAP: Map = Map {
    name: "published_at",
    id: 2,
    key_type: (((TYPE_ADDRESS << BITS_PER_TYPE_ID) | TYPE_PROTOCOL) << BITS_PER_TYPE_ID) | TYPE_PORT,
    key_bytes: 12,
    data_type: WILDCARD_MAP.data_type,
    data_bytes: 8,
};

/// [`WILDCARD_MAP`] for IPv6.
pub(super) const WILDCARD_MAP6: Map = Map {
    name: "published6",
    id: 3,
    data_type: (TYPE_ADDRESS6 << BITS_PER_TYPE_ID) | TYPE_PORT,
    data_bytes: 20,
    ..WILDCARD_MAP
};

/// [`ADDRESS_MAP`] for IPv6.
pub(super) const ADDRESS_MAP6: Map = Map {
    name: "published6_at",
    id: 4,
    key_type: (((TYPE_ADDRESS6 << BITS_PER_TYPE_ID) | TYPE_PROTOCOL) << BITS_PER_TYPE_ID) | TYPE_PORT,
    key_bytes: 24,
    data_type: WILDCARD_MAP6.data_type,
    data_bytes: 20,
};

/// All port maps. The IPv6 maps exist only if a network has IPv6.
pub(super) const PORT_MAPS: [&Map; 4] = [&WILDCARD_MAP, &ADDRESS_MAP, &WILDCARD_MAP6, &ADDRESS_MAP6];

/// A published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortForward {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The host address, or the wildcard `0.0.0.0` or `::`.
    pub host_address: IpAddr,
    /// The host port.
    pub host_port: u16,
    /// The container's address, in the same IP family as `host_address`.
    pub address: IpAddr,
    /// The container port.
    pub port: u16,
}

impl PortForward {
    /// The nftables map that holds this port mapping.
    pub(super) fn nft_map(&self) -> &'static Map {
        match (self.host_address, self.host_address.is_unspecified()) {
            (IpAddr::V4(_), true) => &WILDCARD_MAP,
            (IpAddr::V4(_), false) => &ADDRESS_MAP,
            (IpAddr::V6(_), true) => &WILDCARD_MAP6,
            (IpAddr::V6(_), false) => &ADDRESS_MAP6,
        }
    }

    pub(super) fn map_element(&self) -> Element {
        let mut key = Vec::with_capacity(6 * FIELD_ALIGN);
        if !self.host_address.is_unspecified() {
            append_address(&mut key, self.host_address);
        }
        key.extend_from_slice(&[protocol_number(self.protocol), 0, 0, 0]);
        key.extend_from_slice(&padded_port(self.host_port));
        let mut data = Vec::with_capacity(5 * FIELD_ALIGN);
        append_address(&mut data, self.address);
        data.extend_from_slice(&padded_port(self.port));
        Element { key, data }
    }

    /// Decodes an element of any port map; `None` if its format is unexpected.
    pub(super) fn from_map_element(element: &Element) -> Option<Self> {
        let (address, port) = split_port(&element.data)?;
        let (rest, host_port) = split_port(&element.key)?;
        let (host_address, protocol) = rest.split_last_chunk::<FIELD_ALIGN>()?;
        let protocol = match protocol[0] {
            IPPROTO_TCP => Protocol::Tcp,
            IPPROTO_UDP => Protocol::Udp,
            _ => return None,
        };
        let address = read_address(address)?;
        let host_address = match (host_address, address) {
            ([], IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
            ([], IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            (bytes, _) => read_address(bytes)?,
        };
        Some(Self {
            protocol,
            host_address,
            host_port,
            address,
            port,
        })
    }
}

fn append_address(bytes: &mut Vec<u8>, address: IpAddr) {
    match address {
        IpAddr::V4(address) => bytes.extend_from_slice(&address.octets()),
        IpAddr::V6(address) => bytes.extend_from_slice(&address.octets()),
    }
}

fn read_address(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Splits the trailing port off a map key or value.
fn split_port(bytes: &[u8]) -> Option<(&[u8], u16)> {
    let (rest, [high, low, _, _]) = bytes.split_last_chunk::<FIELD_ALIGN>()?;
    Some((rest, u16::from_be_bytes([*high, *low])))
}

fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => IPPROTO_TCP,
        Protocol::Udp => IPPROTO_UDP,
    }
}

pub(super) fn padded_port(port: u16) -> [u8; FIELD_ALIGN] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

#[cfg(test)]
mod tests {
    use super::{ADDRESS_MAP, ADDRESS_MAP6, Element, PortForward, Protocol, WILDCARD_MAP, WILDCARD_MAP6};

    #[test]
    fn element_round_trips() {
        for (host, address, map) in [
            ("0.0.0.0", "172.29.0.2", &WILDCARD_MAP),
            ("127.0.0.1", "172.29.0.2", &ADDRESS_MAP),
            ("::", "fd00::2", &WILDCARD_MAP6),
            ("2001:db8::1", "fd00::2", &ADDRESS_MAP6),
        ] {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let published = PortForward {
                    protocol,
                    host_address: host.parse().unwrap(),
                    host_port: 8000,
                    address: address.parse().unwrap(),
                    port: 80,
                };
                let element = published.map_element();
                assert_eq!(published.nft_map().name, map.name);
                assert_eq!(element.key.len(), usize::try_from(map.key_bytes).unwrap());
                assert_eq!(element.data.len(), usize::try_from(map.data_bytes).unwrap());
                assert_eq!(PortForward::from_map_element(&element), Some(published));
                let cut = Element {
                    key: element.key[1..].to_vec(),
                    data: element.data.clone(),
                };
                assert_eq!(PortForward::from_map_element(&cut), None);
            }
        }
    }
}
