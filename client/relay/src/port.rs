//! A port that clients come to, by TCP or by UDP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use berth_dns::UdpResponder;
use tokio::net::{TcpListener, UdpSocket};

use crate::slots::RelaySlots;
use crate::tcp;
use crate::udp::{FixedAddress, relay_datagrams};

/// A port that is bound.
#[derive(Debug)]
pub enum Port {
    /// TCP; it listens.
    Tcp(TcpListener),
    /// UDP
    Udp(UdpResponder),
}

impl Port {
    /// Passes all clients on to one address until `stopped` returns; their connections end then, too.
    pub async fn relay_to(self, to: SocketAddr, slots: &RelaySlots, stopped: impl Future<Output = ()>) {
        match self {
            Self::Tcp(listener) => tcp::relay(listener, to, &slots.tcp.for_port(), stopped).await,
            Self::Udp(port) => {
                relay_datagrams(port, Arc::new(FixedAddress(to)), &slots.udp.for_port(), stopped).await;
            }
        }
    }
}

/// In a Tokio runtime; the socket must not block.
impl TryFrom<std::net::TcpListener> for Port {
    type Error = io::Error;

    fn try_from(listener: std::net::TcpListener) -> io::Result<Self> {
        TcpListener::from_std(listener).map(Self::Tcp)
    }
}

/// In a Tokio runtime; the socket must not block.
impl TryFrom<std::net::UdpSocket> for Port {
    type Error = io::Error;

    fn try_from(socket: std::net::UdpSocket) -> io::Result<Self> {
        UdpResponder::new(UdpSocket::from_std(socket)?).map(Self::Udp)
    }
}
