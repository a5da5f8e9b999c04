//! The sockets by which a container reaches services elsewhere: they are in its own network, where nobody else can reach
//! them, and the engine holds them.

use std::net::{SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::BorrowedFd;

use berth_plan::ServicePort;

use crate::host::protocol_of;
use crate::netlink::{NetworkError, Protocol, in_namespace};
use crate::nft::{self, PortForward};
use crate::ports::RelaySocket;

/// A socket for a port of a service.
pub type ServiceSocket = (ServicePort, RelaySocket);

/// Opens a socket for each of them in a network namespace, on ports of their own: a container may use those of the service
/// itself.
///
/// # Errors
/// When the kernel refuses.
pub fn open_services(
    namespace: BorrowedFd<'_>,
    ports: &[ServicePort],
) -> Result<Vec<ServiceSocket>, NetworkError> {
    in_namespace(namespace, || {
        let (mut sockets, mut forwards) = (Vec::new(), Vec::new());
        for port in ports {
            let opened = open(port);
            let (socket, at) =
                opened.map_err(NetworkError::kernel("opening a socket for a linked service"))?;
            forwards.push(PortForward {
                protocol: protocol_of(port.protocol),
                host_address: port.address.into(),
                host_port: port.port,
                address: at.ip(),
                port: at.port(),
            });
            sockets.push((port.clone(), socket));
        }
        nft::redirect_services(&forwards)?;
        Ok(sockets)
    })
}

fn open(port: &ServicePort) -> std::io::Result<(RelaySocket, SocketAddr)> {
    let any = SocketAddrV4::new(port.address, 0);
    match protocol_of(port.protocol) {
        Protocol::Tcp => {
            let socket = TcpListener::bind(any)?;
            socket.set_nonblocking(true)?;
            let at = socket.local_addr()?;
            Ok((RelaySocket::Tcp(socket), at))
        }
        Protocol::Udp => {
            let socket = UdpSocket::bind(any)?;
            socket.set_nonblocking(true)?;
            let at = socket.local_addr()?;
            Ok((RelaySocket::Udp(socket), at))
        }
    }
}
