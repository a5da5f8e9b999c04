//! What the engine and the tunnel process agree on. Each JSON [`Request`] gets a [`Status`] in response.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::key::Key;
use crate::detached::Kind;

/// An engine replaces a process of another version, which interrupts traffic for a moment. Raise it also for a
/// fix that running processes must get.
pub(super) const VERSION: u32 = 1;

pub(super) const TUNNEL: Kind = Kind {
    title: "tunnel process",
    name: c"berth-tunnel",
    argument: "__tunnel",
    socket: "tunnel.sock",
};

/// Keeps NAT mappings open while `berth` is down and sends no probes.
pub(super) const KEEPALIVE_INTERVAL_SECONDS: u16 = 25;

/// WireGuard peers, by host number.
pub(super) type Peers = BTreeMap<u8, PeerConfig>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerConfig {
    pub(super) key: Key,
    /// The advertised address. WireGuard may since have learned another.
    pub(super) endpoint: SocketAddr,
}

/// Not `Debug`, since it can hold the private key.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Status,
    /// Starts WireGuard in user space. Comes with the TUN device and the UDP socket.
    Encrypt {
        private_key: Key,
    },
    /// Replaces the peers. With the kernel's WireGuard, the process only keeps them for the next engine.
    SetPeers(Peers),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) version: u32,
    pub(super) peers: Peers,
}

/// A host's address inside WireGuard, the only one that its key may use.
pub(super) fn inner_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(169, 254, 77, number)
}
