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
pub struct DnsSockets {
    /// For questions in datagrams.
    pub udp: UdpSocket,
    /// For questions in streams.
    pub tcp: TcpListener,
}

fn open_error() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::kernel("opening the sockets of the resolver")
}

/// Opens them in the network namespace of the calling thread.
fn open(address: SocketAddrV4) -> Result<DnsSockets, NetworkError> {
    let udp = UdpSocket::bind(address).map_err(open_error())?;
    let tcp = TcpListener::bind(address).map_err(open_error())?;
    udp.set_nonblocking(true).map_err(open_error())?;
    tcp.set_nonblocking(true).map_err(open_error())?;
    Ok(DnsSockets { udp, tcp })
}

/// Opens the sockets in a network namespace, on ports of their own: a container may use port 53 itself.
///
/// # Errors
/// When the kernel refuses.
pub fn open_dns_sockets(namespace: BorrowedFd<'_>) -> Result<DnsSockets, NetworkError> {
    in_namespace(namespace, || {
        let sockets = open(SocketAddrV4::new(RESOLVER, 0))?;
        let udp = sockets.udp.local_addr().map_err(open_error())?;
        let tcp = sockets.tcp.local_addr().map_err(open_error())?;
        nft::redirect_dns(RESOLVER, udp.port(), tcp.port())?;
        Ok(sockets)
    })
}

/// The port of name servers.
const DNS_PORT: u16 = 53;

/// Opens the sockets of a resolver in a network namespace of their own, which is a neighbour of the containers of a bridge.
pub(crate) fn open_on_bridge(endpoint: &Endpoint) -> Result<(DnsSockets, OwnedFd), NetworkError> {
    let namespace = connect(endpoint)?;
    let sockets = in_namespace(namespace.as_fd(), || {
        open(SocketAddrV4::new(endpoint.address, DNS_PORT))
    })?;
    Ok((sockets, namespace))
}
