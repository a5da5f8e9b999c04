//! A TCP or UDP port that the relay listens on.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use berth_dns_protocol::UdpResponder;
use tokio::net::{TcpListener, UdpSocket};

use crate::slots::RelaySlots;
use crate::tcp;
use crate::udp::{FixedAddressBackend, relay_datagrams};

/// A bound TCP or UDP port.
#[derive(Debug)]
pub enum Port {
    /// A listening TCP socket.
    Tcp(TcpListener),
    /// A bound UDP socket.
    Udp(UdpResponder),
}

impl Port {
    /// Relays all clients to one address until `stopped` completes, then closes their connections.
    pub async fn relay_to(self, to: SocketAddr, slots: &RelaySlots, stopped: impl Future<Output = ()>) {
        match self {
            Self::Tcp(listener) => tcp::relay_connections(listener, to, &slots.tcp.for_port(), stopped).await,
            Self::Udp(port) => {
                relay_datagrams(port, Arc::new(FixedAddressBackend(to)), &slots.udp.for_port(), stopped).await;
            }
        }
    }
}

/// Converts a standard TCP listener, which must be non-blocking. Requires a Tokio runtime.
impl TryFrom<std::net::TcpListener> for Port {
    type Error = io::Error;

    fn try_from(listener: std::net::TcpListener) -> io::Result<Self> {
        TcpListener::from_std(listener).map(Self::Tcp)
    }
}

/// Converts a standard UDP socket, which must be non-blocking. Requires a Tokio runtime.
impl TryFrom<std::net::UdpSocket> for Port {
    type Error = io::Error;

    fn try_from(socket: std::net::UdpSocket) -> io::Result<Self> {
        UdpResponder::new(UdpSocket::from_std(socket)?).map(Self::Udp)
    }
}
