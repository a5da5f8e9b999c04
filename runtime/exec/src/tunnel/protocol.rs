//! What the engine and the tunnel process agree on. Each JSON [`Request`] gets a [`Status`] in response.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::key::Key;

/// An engine replaces a process of another version, which interrupts traffic for a moment. Raise it also for a
/// fix that running processes must get.
pub(super) const VERSION: u32 = 1;

/// The name shown by `ps`.
pub(super) const PROCESS_NAME: &CStr = c"berth-tunnel";

/// Twice the size of a message with 127 peers. A larger one closes the connection.
pub(super) const MAX_MESSAGE_BYTES: usize = 64 * 1024;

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
