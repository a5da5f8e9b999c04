//! Host port reservations for containers: a bound socket keeps other programs from using the port.
//!
//! For IPv4, DNAT forwards all traffic to the container and the socket never listens. For IPv6, DNAT cannot
//! handle `::1` or containers without an IPv6 address, so those sockets can be handed to a userspace relay.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketAddrAny, SocketFlags, SocketType, bind, getsockname, listen, socket_with, sockopt,
};

use crate::netlink::{NetworkError, Protocol};

/// The listen backlog, for example for connections that arrive before the container runs. Capped by
/// `net.core.somaxconn`; clients beyond it retransmit.
const BACKLOG: i32 = 4096;

/// A reserved port; it is free again when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    socket: OwnedFd,
    protocol: Protocol,
    address: SocketAddr,
}

/// The socket of a reserved port whose traffic is not DNATed and must be relayed in userspace.
#[derive(Debug)]
pub enum RelaySocket {
    /// A TCP listener.
    Tcp(TcpListener),
    /// A bound UDP socket.
    Udp(UdpSocket),
}

impl Reservation {
    /// The bound port, which the kernel chose if 0 was requested.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// The host address, or the wildcard `0.0.0.0` or `::`.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        self.address.ip()
    }

    /// The reserved port's protocol, TCP or UDP.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Converts the port reservation into a socket for the userland proxy. Dropping that socket frees the port.
    ///
    /// # Errors
    /// When the socket cannot be made non-blocking.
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

/// Reserves a host port; 0 picks a free ephemeral port. IPv4 and IPv6 ports are independent: `::` does not
/// cover `0.0.0.0`.
///
/// # Errors
/// [`NetworkError::PortTaken`] if the port is in use; [`NetworkError::Port`] if the address is not local.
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
    let (socket, bound) = bind_reservation_socket(protocol, SocketAddr::new(address, port)).map_err(failed)?;
    let address = SocketAddr::try_from(bound).map_err(|_| failed(Errno::AFNOSUPPORT))?;
    Ok(Reservation {
        socket,
        protocol,
        address,
    })
}

fn bind_reservation_socket(protocol: Protocol, address: SocketAddr) -> Result<(OwnedFd, SocketAddrAny), Errno> {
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
        // `SO_REUSEADDR` allows binding despite old `TIME_WAIT` connections on the port. Another listener
        // still conflicts.
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    // Non-listening sockets deliberately omit `SO_REUSEADDR`, which would let two of them bind the same port.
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

    fn reserve(protocol: Protocol, address: impl Into<IpAddr>, port: u16) -> Result<Reservation, NetworkError> {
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
            format!("Bind for 0.0.0.0:{} failed: port is already allocated", first.port())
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
