//! Sockets of the engine's embedded DNS server. They are in the container's network namespace and unreachable
//! from outside it.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use berth_plan::Endpoint;

use crate::netlink::{NetworkError, create_bridged_namespace, in_namespace};
use crate::nft;

/// Address of the DNS resolver inside a container.
pub const EMBEDDED_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The resolver's sockets in one container.
#[derive(Debug)]
pub struct DnsSockets {
    /// Socket for DNS over UDP.
    pub udp: UdpSocket,
    /// Listener for DNS over TCP.
    pub tcp: TcpListener,
}

fn open_error() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::kernel("opening the sockets of the resolver")
}

/// Opens the DNS sockets in the calling thread's network namespace.
fn bind_udp_and_tcp(address: SocketAddrV4) -> Result<DnsSockets, NetworkError> {
    let udp = UdpSocket::bind(address).map_err(open_error())?;
    let tcp = TcpListener::bind(address).map_err(open_error())?;
    udp.set_nonblocking(true).map_err(open_error())?;
    tcp.set_nonblocking(true).map_err(open_error())?;
    Ok(DnsSockets { udp, tcp })
}

/// Opens the DNS sockets in a network namespace, on ephemeral ports because the container may use port 53 itself.
///
/// # Errors
/// When a system call fails.
pub fn open_dns_sockets(namespace: BorrowedFd<'_>) -> Result<DnsSockets, NetworkError> {
    in_namespace(namespace, || {
        let sockets = bind_udp_and_tcp(SocketAddrV4::new(EMBEDDED_DNS_ADDRESS, 0))?;
        let udp = sockets.udp.local_addr().map_err(open_error())?;
        let tcp = sockets.tcp.local_addr().map_err(open_error())?;
        nft::redirect_dns(EMBEDDED_DNS_ADDRESS, udp.port(), tcp.port())?;
        Ok(sockets)
    })
}

const DNS_PORT: u16 = 53;

/// Opens the DNS sockets in a dedicated network namespace attached to the containers' bridge.
pub(crate) fn open_on_bridge(endpoint: &Endpoint) -> Result<(DnsSockets, OwnedFd), NetworkError> {
    let namespace = create_bridged_namespace(endpoint)?;
    let sockets = in_namespace(namespace.as_fd(), || {
        bind_udp_and_tcp(SocketAddrV4::new(endpoint.address, DNS_PORT))
    })?;
    Ok((sockets, namespace))
}
