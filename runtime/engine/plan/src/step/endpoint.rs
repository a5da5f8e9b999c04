//! Network endpoints.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use berth_wire::network::Cidr;
use serde::{Deserialize, Serialize};

use super::Protocol;

/// A container's attachment to a bridge network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The bridge's interface name.
    pub bridge: String,
    /// The name of the host end of the veth pair; at most 15 bytes.
    pub host_interface: String,
    /// The container's address.
    pub address: Ipv4Addr,
    /// The length of the subnet's prefix, in bits.
    pub prefix_len: u8,
    /// The bridge's IPv4 address, which is the container's gateway.
    pub gateway: Ipv4Addr,
    /// The container's MAC address.
    pub mac: [u8; 6],
    /// The interface name inside the container.
    #[serde(
        default = "default_interface_name",
        skip_serializing_if = "is_default_interface_name"
    )]
    pub interface: String,
    /// Whether this endpoint's gateway is the default route.
    #[serde(default = "default_true", skip_serializing_if = "Clone::clone")]
    pub routed: bool,
    /// Whether the endpoint is isolated from other ports of the bridge.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    /// The IPv6 configuration; `None` disables IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Endpoint>,
    /// Additional link-local addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// The route to containers on other hosts. The engine adds it, so an older keeper may ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_route: Option<ClusterRoute>,
}

/// A container's route into the cluster network, through its gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRoute {
    /// The blocks of all hosts, or an overlay's subnet.
    pub destination: Cidr,
    /// The tunnel's MTU, in bytes.
    pub mtu: u32,
    /// Whether the default route has that MTU too.
    #[serde(default, skip_serializing_if = "berth_wire::docker::is_default")]
    pub limits_default_route: bool,
}

impl Endpoint {
    /// Whether even the endpoint's own subnet is reached through the gateway. An overlay address can thus
    /// move to another host without ARP.
    #[must_use]
    pub fn routes_own_subnet(&self) -> bool {
        self.cluster_route
            .is_some_and(|route| route.destination == Cidr::new(self.address, self.prefix_len))
    }

    /// The container's addresses of both families.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ipv6 = self.ipv6.as_ref().map(|ipv6| IpAddr::V6(ipv6.address));
        std::iter::once(IpAddr::V4(self.address)).chain(ipv6)
    }
}

/// The IPv6 configuration of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipv6Endpoint {
    /// The container's address.
    pub address: Ipv6Addr,
    /// The length of the subnet's prefix, in bits.
    pub prefix_len: u8,
    /// The bridge's IPv6 address, which is the container's gateway.
    pub gateway: Ipv6Addr,
}

fn default_interface_name() -> String {
    "eth0".to_owned()
}

fn is_default_interface_name(name: &str) -> bool {
    name == default_interface_name()
}

fn default_true() -> bool {
    true
}

/// A loopback address and port inside a container, through which it reaches a linked cluster service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePort {
    /// The name of the cluster service that the container links to.
    pub service: String,
    /// The loopback address inside the container at which the linked service is reachable.
    pub address: Ipv4Addr,
    /// The linked service's port, which is the same on the local loopback address and on the service's containers.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
}
