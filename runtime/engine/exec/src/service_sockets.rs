//! Sockets through which a container reaches linked services. The engine holds them, but they are in the
//! container's network namespace and unreachable from outside it.

use std::net::{SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::BorrowedFd;

use berth_plan::ServicePort;

use crate::host::convert_protocol;
use crate::netlink::{NetworkError, Protocol, in_namespace};
use crate::nft::{self, PortForward};
use crate::ports::RelaySocket;

/// A port of a linked service, and the proxy socket that receives the container's traffic for it.
pub type ServiceSocket = (ServicePort, RelaySocket);

/// Opens a socket for each service port in a network namespace. They use ephemeral ports, because the
/// container may use the service's port numbers itself.
///
/// # Errors
/// When a system call fails.
pub fn open_service_sockets(
    namespace: BorrowedFd<'_>,
    ports: &[ServicePort],
) -> Result<Vec<ServiceSocket>, NetworkError> {
    in_namespace(namespace, || {
        let (mut sockets, mut forwards) = (Vec::new(), Vec::new());
        for port in ports {
            let opened = bind_proxy_socket(port);
            let (socket, at) = opened.map_err(NetworkError::kernel("opening a socket for a linked service"))?;
            forwards.push(PortForward {
                protocol: convert_protocol(port.protocol),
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

fn bind_proxy_socket(port: &ServicePort) -> std::io::Result<(RelaySocket, SocketAddr)> {
    let any = SocketAddrV4::new(port.address, 0);
    match convert_protocol(port.protocol) {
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
