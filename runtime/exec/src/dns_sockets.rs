//! The sockets on which the engine answers questions about names: they are in the container's network, and nobody else
//! can reach them.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use berth_plan::Endpoint;

use crate::netlink::{NetworkError, connect, in_namespace};
use crate::nft;

/// Where a container finds its resolver.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The resolver's sockets in one container.
#[derive(Debug)]
pub struct NameSockets {
    /// For questions in datagrams.
    pub datagrams: UdpSocket,
    /// For questions in streams.
    pub streams: TcpListener,
}

fn opening() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::kernel("opening the sockets of the resolver")
}

/// Opens them in the network namespace of the calling thread.
fn open(at: SocketAddrV4) -> Result<NameSockets, NetworkError> {
    let datagrams = UdpSocket::bind(at).map_err(opening())?;
    let streams = TcpListener::bind(at).map_err(opening())?;
    datagrams.set_nonblocking(true).map_err(opening())?;
    streams.set_nonblocking(true).map_err(opening())?;
    Ok(NameSockets { datagrams, streams })
}

/// Opens the sockets in a network namespace, on ports of their own: a container may use port 53 itself.
///
/// # Errors
/// When the kernel refuses.
pub fn open_names(namespace: BorrowedFd<'_>) -> Result<NameSockets, NetworkError> {
    in_namespace(namespace, || {
        let sockets = open(SocketAddrV4::new(RESOLVER, 0))?;
        let datagrams = sockets.datagrams.local_addr().map_err(opening())?;
        let streams = sockets.streams.local_addr().map_err(opening())?;
        nft::lead_names(RESOLVER, datagrams.port(), streams.port())?;
        Ok(sockets)
    })
}

/// The port of name servers.
const PORT: u16 = 53;

/// Opens the sockets of a resolver in a network namespace of their own, which is a neighbour of the containers of a bridge.
pub(crate) fn open_neighbour(endpoint: &Endpoint) -> Result<(NameSockets, OwnedFd), NetworkError> {
    let namespace = connect(endpoint)?;
    let sockets = in_namespace(namespace.as_fd(), || {
        open(SocketAddrV4::new(endpoint.address, PORT))
    })?;
    Ok((sockets, namespace))
}
