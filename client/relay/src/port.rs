//! A port that clients come to, by TCP or by UDP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use berth_dns::DatagramPort;
use tokio::net::{TcpListener, UdpSocket};

use crate::datagrams::{FixedAddress, relay_datagrams};
use crate::places::RelayPlaces;
use crate::streams;

/// A port that is bound.
#[derive(Debug)]
pub enum Port {
    /// TCP; it listens.
    Streams(TcpListener),
    /// UDP
    Datagrams(DatagramPort),
}

impl Port {
    /// Passes all clients on to one address until `stopped` returns; their connections end then, too.
    pub async fn relay_to(self, to: SocketAddr, places: &RelayPlaces, stopped: impl Future<Output = ()>) {
        match self {
            Self::Streams(listener) => streams::relay(listener, to, &places.tcp.for_port(), stopped).await,
            Self::Datagrams(port) => {
                relay_datagrams(port, Arc::new(FixedAddress(to)), &places.udp.for_port(), stopped).await;
            }
        }
    }
}

/// In a Tokio runtime; the socket must not block.
impl TryFrom<std::net::TcpListener> for Port {
    type Error = io::Error;

    fn try_from(listener: std::net::TcpListener) -> io::Result<Self> {
        TcpListener::from_std(listener).map(Self::Streams)
    }
}

/// In a Tokio runtime; the socket must not block.
impl TryFrom<std::net::UdpSocket> for Port {
    type Error = io::Error;

    fn try_from(socket: std::net::UdpSocket) -> io::Result<Self> {
        DatagramPort::new(UdpSocket::from_std(socket)?).map(Self::Datagrams)
    }
}
