//! Data of the cluster network that the engine, the cluster, discovery and clients share. Hidden items are
//! internal, and may change in any version.

mod liveness;
mod mesh_list;
#[doc(hidden)]
pub mod owner;
mod shared_map;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::docker::NetworkCreate;
use crate::ids::{ContainerId, TaskId};
use crate::message::{Message, Remedies};
use crate::reasons::NetworkFault;
#[doc(hidden)]
pub use liveness::Liveness;
#[doc(hidden)]
pub use shared_map::{SharedMap, changed_keys};

/// The mode of a new cluster.
#[doc(hidden)]
pub const NEW_CLUSTER_MODE: Mode = Mode::Encrypted;
/// The highest host number. Further hosts stay out of the network.
#[doc(hidden)]
pub const MAX_HOST_NUMBER: u8 = 127;
/// Plus a host number: the packet mark and routing table of replies through that host.
#[doc(hidden)]
pub const MARK_BASE: u32 = 0x6200_0000;

/// The MAC address of a host's VXLAN device.
#[must_use]
#[doc(hidden)]
pub fn host_mac(number: u8) -> [u8; 6] {
    [2, 0x62, 0, 0, 0, number]
}

/// An IPv4 subnet without host bits; in JSON, `"10.56.0.0/13"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cidr {
    /// The network address.
    pub address: Ipv4Addr,
    /// The prefix length, at most 32.
    pub prefix_len: u8,
}

impl Cidr {
    /// The subnet of this length that contains `address`.
    #[must_use]
    pub fn new(address: Ipv4Addr, prefix_len: u8) -> Self {
        let mask = !u32::MAX.checked_shr(prefix_len.into()).unwrap_or(0);
        Self {
            address: (address.to_bits() & mask).into(),
            prefix_len,
        }
    }

    /// Whether the address is in the subnet.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        Self::new(address, self.prefix_len) == self
    }

    /// Whether the subnets share an address.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.address) || other.contains(self.address)
    }

    /// The address at an offset: host N's in a range, and at 1 the gateway in a block.
    #[must_use]
    pub fn nth(self, offset: u32) -> Ipv4Addr {
        self.address.to_bits().wrapping_add(offset).into()
    }

    /// The first quarter of a range, which holds all blocks.
    #[must_use]
    pub fn blocks(self) -> Self {
        Self::new(self.address, self.prefix_len + 2)
    }

    /// A host's block of a range: a /22 of a /13. Block 0 holds the hosts' addresses.
    #[must_use]
    pub fn block(self, number: u8) -> Self {
        let length = (self.prefix_len + 9).min(32);
        Self::new(self.nth(u32::from(number) << (32 - length)), length)
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.address, self.prefix_len)
    }
}

impl FromStr for Cidr {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text
            .split_once('/')
            .and_then(|(address, length)| address.parse().ok().zip(length.parse().ok()));
        match parts {
            Some((address, length @ 0..=32)) => Ok(Self::new(address, length)),
            _ => Err(format!("invalid IPv4 subnet {text:?}")),
        }
    }
}

impl TryFrom<String> for Cidr {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Cidr> for String {
    fn from(subnet: Cidr) -> Self {
        subnet.to_string()
    }
}

/// How traffic crosses hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// There is no cluster network.
    #[default]
    Off,
    /// VXLAN alone.
    Plain,
    /// VXLAN inside WireGuard.
    Encrypted,
}

/// The protocol of an ingress port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[doc(hidden)]
pub enum Transport {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

/// Formats a port as the engine does: `80/tcp`.
#[doc(hidden)]
pub fn port_key(port: u16, protocol: Transport) -> String {
    match protocol {
        Transport::Tcp => format!("{port}/tcp"),
        Transport::Udp => format!("{port}/udp"),
    }
}

/// Parses a reserved port, such as `80/tcp`.
#[doc(hidden)]
pub fn parse_port_key(text: &str) -> Option<(u16, Transport)> {
    match text.split_once('/')? {
        (number, "tcp") => Some((number.parse().ok()?, Transport::Tcp)),
        (number, "udp") => Some((number.parse().ok()?, Transport::Udp)),
        _ => None,
    }
}

/// What encrypts a host's traffic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// Nothing: the tunnel is plain or absent.
    #[default]
    None,
    /// The kernel's WireGuard.
    Kernel,
    /// The slower tunnel process.
    Userspace,
}

/// The operator's choice.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkSetting {
    /// The mode.
    pub mode: Mode,
    /// The range. In a request, `None` keeps or chooses one.
    pub range: Option<Cidr>,
}

/// A network on all hosts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Overlay {
    /// 64 hexadecimal digits.
    pub id: String,
    /// The unique name.
    pub name: String,
    /// Creation time, in Unix nanoseconds.
    pub created: i64,
    /// The subnet.
    pub subnet: Cidr,
    /// The bridge's address on every host.
    pub gateway: Ipv4Addr,
    /// The part to allocate from.
    pub ip_range: Option<Cidr>,
    /// Addresses that are never allocated.
    pub auxiliary: BTreeMap<String, Ipv4Addr>,
    /// Whether the user gave the subnet.
    pub has_chosen_subnet: bool,
    /// Whether outbound traffic is blocked.
    pub internal: bool,
    /// Driver options.
    pub options: BTreeMap<String, String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
}

/// Another host of the network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Peer {
    /// Its advertised UDP address.
    pub endpoint: SocketAddr,
    /// Its WireGuard key, as 64 hexadecimal digits.
    pub public_key: String,
}

/// A port of the routing mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct IngressPort {
    /// The protocol.
    pub protocol: Transport,
    /// The port on every host.
    pub published: u16,
    /// The port in the task.
    pub target: u16,
}

impl IngressPort {
    /// Its key in a [`Mesh`].
    #[must_use]
    pub fn key(&self) -> (Transport, u16) {
        (self.protocol, self.published)
    }
}

/// The ingress ports, by protocol and published port.
#[doc(hidden)]
pub type Mesh = SharedMap<(Transport, u16), MeshPort>;

/// An ingress port and its tasks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct MeshPort {
    /// The port.
    pub port: IngressPort,
    /// The store's endpoints. New connections go to the [live](HostNetwork::live) ones, or are refused.
    pub endpoints: BTreeSet<Ipv4Addr>,
    /// This host's tasks, including draining ones.
    pub served: BTreeSet<Ipv4Addr>,
}

/// The addresses of each lower-case name in an overlay.
#[doc(hidden)]
pub type OverlayNames = SharedMap<String, BTreeSet<Ipv4Addr>>;

/// The desired network of one host, which it keeps on disk.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct HostNetwork {
    /// Never `Off`.
    pub mode: Mode,
    /// The cluster's range.
    pub range: Cidr,
    /// This host's number, from 1.
    pub number: u8,
    /// This host's advertised address and UDP port.
    pub endpoint: SocketAddr,
    /// The MTU of the VXLAN device.
    pub mtu: u32,
    /// The other hosts, by number.
    pub peers: SharedMap<u8, Peer>,
    /// The real addresses of all hosts.
    pub host_addresses: BTreeSet<IpAddr>,
    /// All overlays, by ID.
    pub overlays: SharedMap<String, Overlay>,
    /// By container ID: local tasks that are in the default network only to serve these published ports.
    #[serde(default, skip_serializing_if = "imbl::OrdMap::is_empty")]
    pub confined: SharedMap<String, BTreeSet<(u16, Transport)>>,
    /// Overlay addresses on other hosts, with the host's number.
    pub routes: SharedMap<Ipv4Addr, u8>,
    /// Overlay addresses on this host.
    pub local_addresses: BTreeSet<Ipv4Addr>,
    /// The endpoints of each virtual address.
    pub virtual_addresses: SharedMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    /// The ingress ports.
    #[serde(with = "mesh_list")]
    pub mesh: Mesh,
    /// The addresses of balanced tasks, including draining ones, each with the number of its host.
    #[serde(default, skip_serializing_if = "imbl::OrdMap::is_empty")]
    pub task_hosts: SharedMap<Ipv4Addr, u8>,
    /// What is known against those tasks.
    #[serde(default)]
    pub liveness: Liveness,
    /// By overlay ID and lower-case name: services, running containers of other hosts, and [`owner`] keys.
    pub names: SharedMap<String, OverlayNames>,
    /// The primary name of each address in `names`.
    pub reverse_names: SharedMap<Ipv4Addr, String>,
    /// IDs of local containers, each with an address that now has another owner.
    pub conflicts: BTreeSet<(String, Ipv4Addr)>,
}

/// A request for a container's overlay address.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct ClaimRequest {
    /// The overlay's ID.
    pub network: String,
    /// The full container ID.
    pub container: String,
    /// The address of `--ip`.
    pub address: Option<Ipv4Addr>,
    /// DNS names, starting with the container's name.
    pub names: Vec<String>,
}

/// An overlay address in an engine's records.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct LocalAttachment {
    /// The overlay's ID.
    pub network: String,
    /// The full container ID.
    pub container: ContainerId,
    /// The address.
    pub address: Ipv4Addr,
    /// DNS names, starting with the container's name.
    pub names: Vec<String>,
    /// Whether the container is starting, running or paused.
    pub running: bool,
}

/// An engine's part in the network.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct LocalStatus {
    /// Its WireGuard key, as 64 hexadecimal digits.
    pub public_key: String,
    /// What encrypts its traffic.
    pub backend: Backend,
    /// The host's addresses, except those of loopback, its bridges and the tunnel.
    pub addresses: BTreeSet<IpAddr>,
    /// Subnets in use, except default routes and those of the cluster network.
    pub routes: BTreeSet<Cidr>,
    /// Whether `--subnet` keeps the default network local.
    pub has_explicit_subnet: bool,
    /// Names of running default-network containers outside the block.
    pub local_containers: Vec<String>,
    /// Names of running containers, each with an address that the cluster has given to another container or host.
    pub conflicts: Vec<(String, Ipv4Addr)>,
    /// Ingress ports that another program holds, such as `80/tcp`.
    pub taken_ports: Vec<String>,
    /// Why the network cannot be set up.
    pub problem: Option<String>,
}

/// A ping through the tunnel, or its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Probe {
    /// The host's number.
    pub peer: u8,
    /// The ICMP sequence number.
    pub sequence: u16,
    /// The size of the IP packet, in bytes.
    pub size: u32,
}

/// What discovery knows about the network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Reach {
    /// The cluster's range.
    pub range: Cidr,
    /// This host's number.
    pub number: u8,
    /// The hosts that this one reaches, including itself.
    pub reachable: BTreeSet<u8>,
    /// Overlay addresses, by full container ID.
    pub containers: SharedMap<String, Vec<OverlayAddress>>,
    /// The same, by address.
    pub addresses: SharedMap<Ipv4Addr, OverlayAddress>,
    /// The other hosts that the mesh avoids.
    pub down: BTreeSet<u8>,
    /// The tasks that other hosts have reported as gone, while the store cannot say so.
    pub withdrawn: BTreeSet<Ipv4Addr>,
    /// The advertised address of each host.
    pub hosts: BTreeMap<u8, IpAddr>,
    /// The ports in the mesh, by the name of their service.
    pub published: SharedMap<String, Vec<IngressPort>>,
}

impl Reach {
    /// For a host that stays out of the network, and so reaches no host through it, not even itself.
    #[must_use]
    pub fn outside(range: Cidr) -> Self {
        Self {
            range,
            number: 0,
            reachable: BTreeSet::new(),
            containers: SharedMap::default(),
            addresses: SharedMap::default(),
            down: BTreeSet::new(),
            withdrawn: BTreeSet::new(),
            hosts: BTreeMap::new(),
            published: SharedMap::default(),
        }
    }
}

/// A container's address in an overlay.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct OverlayAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// The overlay's subnet.
    pub subnet: Cidr,
    /// The number of its host.
    pub host: u8,
}

/// The state of the network on all hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkReport {
    /// The mode.
    pub mode: Mode,
    /// The range.
    pub range: Option<Cidr>,
    /// The hosts, by name.
    pub hosts: Vec<HostReport>,
    /// One message per fault.
    pub problems: Vec<String>,
    /// What each of those messages is about, in their order.
    pub faults: Vec<NetworkFault>,
    /// The commands that its texts advise.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

impl NetworkReport {
    /// Adds a fault with its message.
    pub fn add_problem(&mut self, fault: NetworkFault, message: String) {
        self.faults.push(fault);
        self.problems.push(message);
    }

    /// Each fault with its message.
    pub fn explained_faults(&self) -> impl Iterator<Item = (&NetworkFault, &String)> {
        self.faults.iter().zip(&self.problems)
    }

    /// Removes the faults that only say that a host is lost.
    pub fn forget_lost_hosts(&mut self) {
        let all = self.faults.drain(..).zip(self.problems.drain(..));
        let kept = all.filter(|(fault, _)| !matches!(fault, NetworkFault::HostLost { .. }));
        (self.faults, self.problems) = kept.unzip();
    }

    /// Why the host of this name was not checked; `None` if it was.
    #[must_use]
    pub fn why_unchecked(&self, host_name: &str) -> Option<&str> {
        let (_, message) = self
            .explained_faults()
            .find(|(fault, _)| matches!(fault, NetworkFault::NotChecked { host } if host == host_name))?;
        Some(message)
    }
}

/// The state of one host's network.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// The host's ID.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its block, if it is in the network.
    pub block: Option<Cidr>,
    /// Its UDP port.
    pub port: u16,
    /// The tunnel's MTU.
    pub mtu: u32,
    /// What encrypts its traffic.
    pub backend: Backend,
    /// Names of the hosts that do not respond to it.
    pub unreachable: Vec<String>,
    /// Whether `--subnet` keeps its default network local.
    pub has_explicit_subnet: bool,
    /// Names of containers that only this host reaches.
    pub local_containers: Vec<String>,
    /// Why it is out of the network.
    pub problem: Option<String>,
}

/// Whether one container reaches another.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct PathReport {
    /// Whether it does.
    pub reachable: bool,
    /// The common network, or the first obstacle.
    pub message: String,
    /// The commands that the message advises.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// Why a call between the engine and the cluster has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct CallError {
    /// The HTTP status for the client.
    pub status: u16,
    /// The message for the client, with its cause and remedies.
    pub message: Message,
}

/// The result of a call between the engine and the cluster.
#[doc(hidden)]
pub type NetworkFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, CallError>> + Send + 'a>>;

/// What the engine needs from the cluster. The engine's event loop must not await these calls.
#[doc(hidden)]
pub trait ClusterNetwork: Debug + Send + Sync {
    /// Whether this host belongs to a cluster, according to its disk.
    fn is_joined(&self) -> bool;
    /// Creates an overlay, applies it to the local engine and returns its ID.
    fn create_overlay(&self, request: NetworkCreate) -> NetworkFuture<'_, String>;
    /// Removes an unused overlay, also from the local engine.
    fn remove_overlay(&self, id: String) -> NetworkFuture<'_, ()>;
    /// Applies a current view to the local engine.
    fn refresh(&self) -> NetworkFuture<'_, ()>;
    /// Returns the container's address in an overlay, and allocates one if it has none.
    fn claim(&self, request: ClaimRequest) -> NetworkFuture<'_, Ipv4Addr>;
    /// The addresses at which hosts may still expect a task of this host, each with that task's ID.
    fn held_addresses(&self) -> SharedMap<Ipv4Addr, TaskId>;
    /// Replaces a container's attachments, without blocking. An empty list gives them all up.
    fn set_attachments(&self, container: &str, attachments: Vec<LocalAttachment>);
    /// Waits up to 500 ms until the container's attachments are stored and that view is applied.
    fn settle(&self, container: String) -> NetworkFuture<'_, ()>;
}

/// What the cluster needs from the engine.
#[doc(hidden)]
pub trait EngineNetwork: Debug + Send + Sync {
    /// Applies and saves the network. `None` switches it off.
    fn apply(&self, network: Option<Arc<HostNetwork>>) -> NetworkFuture<'_, ()>;
    /// The network that was last applied or read from disk.
    fn current(&self) -> Option<Arc<HostNetwork>>;
    /// Reads the status. The first call creates the host's key.
    fn status(&self) -> NetworkFuture<'_, LocalStatus>;
}
