//! Ports of the host that belong to containers: a bound socket keeps everybody else away.
//!
//! Of IPv4 the kernel leads every port to its container, and the socket never listens. Of IPv6 it cannot do that for `::1`,
//! nor for a container without an IPv6 address: those sockets are ready to be served by whoever takes them.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketAddrAny, SocketFlags, SocketType, bind, getsockname, listen, socket_with, sockopt,
};

use crate::netlink::{NetworkError, Protocol};

/// Connections that wait to be taken, before the container runs for example, if the host allows as many
/// (`net.core.somaxconn`). The kernel lets further ones try again.
const BACKLOG: i32 = 4096;

/// A reserved port; it is free again when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    socket: OwnedFd,
    protocol: Protocol,
    address: SocketAddr,
}

/// The socket of a reserved port that the kernel leads nowhere: what comes is for a relay.
#[derive(Debug)]
pub enum RelaySocket {
    /// TCP; it listens.
    Tcp(TcpListener),
    /// UDP
    Udp(UdpSocket),
}

impl Reservation {
    /// The port, also when any port was asked for.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// The address of the host, `0.0.0.0` or `::` for all of the family.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        self.address.ip()
    }

    /// The protocol.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// The socket, for whoever serves it; the port is free again when that is dropped.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn into_relay(self) -> io::Result<(SocketAddr, RelaySocket)> {
        let socket = match self.protocol {
            Protocol::Tcp => {
                let listener = TcpListener::from(self.socket);
                listener.set_nonblocking(true)?;
                RelaySocket::Tcp(listener)
            }
            Protocol::Udp => {
                let socket = UdpSocket::from(self.socket);
                socket.set_nonblocking(true)?;
                RelaySocket::Udp(socket)
            }
        };
        Ok((self.address, socket))
    }
}

/// Reserves a port of the host; 0 takes any free one of the local range. The families have nothing to do with each other:
/// a port of `::` is not one of `0.0.0.0`.
///
/// # Errors
/// [`NetworkError::PortTaken`] when somebody has it; [`NetworkError::Port`] for an address that is not the host's.
pub fn reserve(protocol: Protocol, address: IpAddr, port: u16) -> Result<Reservation, NetworkError> {
    let failed = |errno: Errno| match errno {
        Errno::ADDRINUSE => NetworkError::PortTaken { address, port },
        errno => NetworkError::Port {
            address,
            port,
            protocol,
            source: errno.into(),
        },
    };
    let (socket, bound) = open(protocol, SocketAddr::new(address, port)).map_err(failed)?;
    let address = SocketAddr::try_from(bound).map_err(|_| failed(Errno::AFNOSUPPORT))?;
    Ok(Reservation {
        socket,
        protocol,
        address,
    })
}

fn open(protocol: Protocol, address: SocketAddr) -> Result<(OwnedFd, SocketAddrAny), Errno> {
    let kind = match protocol {
        Protocol::Tcp => SocketType::STREAM,
        Protocol::Udp => SocketType::DGRAM,
    };
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    let listens = address.is_ipv6() && protocol == Protocol::Tcp;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    if listens {
        // Connections of the last owner that are just ending do not keep the port; one that listens does.
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    // Without SO_REUSEADDR on purpose where nobody listens: with it two such sockets could have the same port.
    bind(&socket, &address)?;
    if listens {
        listen(&socket, BACKLOG)?;
    }
    let bound = getsockname(&socket)?;
    Ok((socket, bound))
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};

    use super::{RelaySocket, Reservation};
    use crate::netlink::{NetworkError, Protocol};

    fn reserve(
        protocol: Protocol,
        address: impl Into<IpAddr>,
        port: u16,
    ) -> Result<Reservation, NetworkError> {
        super::reserve(protocol, address.into(), port)
    }

    #[test]
    fn ipv4_and_ipv6_ports_are_independent() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let six = reserve(protocol, Ipv6Addr::UNSPECIFIED, 0).unwrap();
            let port = six.port();
            let four = reserve(protocol, Ipv4Addr::UNSPECIFIED, port).unwrap();
            assert_eq!(four.address(), IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            let error = reserve(protocol, Ipv6Addr::LOCALHOST, port).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("Bind for [::1]:{port} failed: port is already allocated")
            );
            let (address, socket) = six.into_relay().unwrap();
            assert_eq!(address.port(), port);
            assert_eq!(protocol == Protocol::Tcp, matches!(socket, RelaySocket::Tcp(_)));
            reserve(protocol, Ipv6Addr::LOCALHOST, port).unwrap_err();
            drop(socket);
            reserve(protocol, Ipv6Addr::LOCALHOST, port).unwrap();
        }
    }

    #[test]
    fn reserved_port_is_exclusive() {
        let first = reserve(Protocol::Tcp, Ipv4Addr::LOCALHOST, 0).unwrap();
        assert_ne!(first.port(), 0);
        let second = reserve(Protocol::Tcp, Ipv4Addr::UNSPECIFIED, first.port()).unwrap_err();
        assert_eq!(
            second.to_string(),
            format!(
                "Bind for 0.0.0.0:{} failed: port is already allocated",
                first.port()
            )
        );
        assert!(matches!(second, NetworkError::PortTaken { .. }));
        TcpListener::bind((Ipv4Addr::LOCALHOST, first.port())).unwrap_err();
        let port = first.port();
        drop(first);
        reserve(Protocol::Tcp, Ipv4Addr::LOCALHOST, port).unwrap();
    }

    #[test]
    fn port_bound_by_another_program_is_taken() {
        let program = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = program.local_addr().unwrap().port();
        let error = reserve(Protocol::Tcp, Ipv4Addr::UNSPECIFIED, port).unwrap_err();
        assert!(matches!(error, NetworkError::PortTaken { .. }));
        let program = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = program.local_addr().unwrap().port();
        let error = reserve(Protocol::Udp, Ipv4Addr::LOCALHOST, port).unwrap_err();
        assert!(matches!(error, NetworkError::PortTaken { .. }));
    }

    #[test]
    fn non_local_address_is_an_error() {
        let error = reserve(Protocol::Tcp, Ipv4Addr::new(203, 0, 113, 9), 0).unwrap_err();
        assert!(matches!(error, NetworkError::Port { .. }), "{error}");
    }
}
