//! Asks the kernel which user has opened a TCP connection from this machine, as `SO_PEERCRED` does for a unix socket.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

use super::message::{Message, read_u32};
use super::route_lookup::{AF_INET, AF_INET6, is_local};
use super::socket::{Family, Socket};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const IPPROTO_TCP: u8 = 6;
/// Matches a socket by its addresses alone.
const ANY_COOKIE: u64 = u64::MAX;

/// The states of a client that can have sent a request: established, and the two after it has shut down its writes.
const CONNECTED_STATES: [u8; 3] = [1, 4, 5];

/// Offsets in `struct inet_diag_msg`.
const STATE_OFFSET: usize = 1;
const UID_OFFSET: usize = 64;
const INODE_OFFSET: usize = 68;

/// A connection that this process has accepted.
#[derive(Debug, Clone, Copy)]
pub struct Connection {
    local: SocketAddr,
    peer: SocketAddr,
    /// The kernel's number for the accepted socket, which it never uses again.
    cookie: u64,
}

impl Connection {
    /// Describes an accepted socket with these addresses.
    pub fn new(socket: impl AsFd, local: SocketAddr, peer: SocketAddr) -> io::Result<Self> {
        Ok(Self {
            local: without_mapping(local),
            peer: without_mapping(peer),
            cookie: rustix::net::sockopt::socket_cookie(socket)?,
        })
    }
}

/// A listener on `::` shows an IPv4 address within an IPv6 one.
fn without_mapping(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        ip @ IpAddr::V4(_) => SocketAddr::new(ip, address.port()),
        IpAddr::V6(_) => address,
    }
}

/// Who has the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// Another machine, or another network namespace.
    Remote,
    /// The user with this ID.
    User(u32),
    /// Somebody on this machine. Their socket is closed, is bound to an interface or went through a NAT, or the kernel
    /// lacks the module `tcp_diag`.
    Unknown,
}

/// Looks up owners in the network namespace of the thread that opened it. Needs no privileges.
#[derive(Debug)]
pub struct OwnerLookup {
    routes: Socket,
    sockets: Socket,
}

impl OwnerLookup {
    /// Opens the netlink sockets.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            routes: Socket::open(Family::Route)?,
            sockets: Socket::open(Family::SocketDiagnostics)?,
        })
    }

    /// The owner of the connection's other end. It may be asked at any time: an end that has gone is
    /// [`Owner::Unknown`], also if another socket has its address by now.
    pub fn owner(&mut self, connection: &Connection) -> Owner {
        let Connection { local, peer, cookie } = *connection;
        let is_surely_local = peer.ip().is_loopback() || peer.ip() == local.ip();
        if !is_surely_local && matches!(is_local(&mut self.routes, peer.ip()), Ok(false)) {
            return Owner::Remote;
        }

        let Some(uid) = self.find(peer, local, ANY_COOKIE).as_deref().and_then(user_of_client) else {
            return Owner::Unknown;
        };

        // A request outlives the reset of its connection, whose addresses a client of root may have taken since. Two
        // connections never have them at once, so the client that was found is ours if our end still exists.
        self.find(local, peer, cookie)
            .map_or(Owner::Unknown, |_| Owner::User(uid))
    }

    /// The `inet_diag_msg` of the socket at `own` that is connected to `other`.
    fn find(&mut self, own: SocketAddr, other: SocketAddr, cookie: u64) -> Option<Vec<u8>> {
        let (family, interface) = match own {
            SocketAddr::V4(_) => (AF_INET, 0),
            SocketAddr::V6(own) => (AF_INET6, own.scope_id()),
        };
        let all_states = u32::MAX;
        let cookie_halves = [cookie & u64::from(u32::MAX), cookie >> 32].map(|half| u32::try_from(half).unwrap_or(0));

        // This is `struct inet_diag_req_v2`.
        let request = [
            &[family, IPPROTO_TCP, 0, 0][..],
            &all_states.to_ne_bytes(),
            &own.port().to_be_bytes(),
            &other.port().to_be_bytes(),
            &padded_octets(own.ip()),
            &padded_octets(other.ip()),
            &interface.to_ne_bytes(),
            &cookie_halves[0].to_ne_bytes(),
            &cookie_halves[1].to_ne_bytes(),
        ];

        let message = Message::new(SOCK_DIAG_BY_FAMILY, 0).fixed_header(&request.concat());
        Some(self.sockets.get(message).ok()?.pop()?.payload)
    }
}

/// The user in an `inet_diag_msg`, if it describes a client that a process still holds.
fn user_of_client(socket: &[u8]) -> Option<u32> {
    // Without a connection the kernel returns a listener on that port. What remains of a closed socket has no inode,
    // and can have root's ID.
    let is_connected = CONNECTED_STATES.contains(socket.get(STATE_OFFSET)?);
    let is_open = read_u32(socket, INODE_OFFSET)? != 0;
    read_u32(socket, UID_OFFSET).filter(|_| is_connected && is_open)
}

fn padded_octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::time::Duration;

    use rustix::net::{AddressFamily, SocketType, sockopt};

    use super::*;

    /// Returns the accepted socket too, since the connection ends with it.
    fn accept(listener: &TcpListener) -> (Connection, TcpStream) {
        let (socket, peer) = listener.accept().unwrap();
        let connection = Connection::new(&socket, socket.local_addr().unwrap(), peer);
        (connection.unwrap(), socket)
    }

    fn own_user() -> Owner {
        Owner::User(rustix::process::geteuid().as_raw())
    }

    #[test]
    fn client_is_known_until_it_closes_its_socket() {
        let mut lookup = OwnerLookup::open().unwrap();
        for (listens, connects) in [
            ("127.0.0.1", "127.0.0.1"),
            ("0.0.0.0", "127.0.0.7"),
            ("::", "127.0.0.1"),
            ("::1", "::1"),
            ("127.0.0.1", "::ffff:127.0.0.1"),
        ] {
            let listener = TcpListener::bind((listens, 0)).unwrap();
            let client = TcpStream::connect((connects, listener.local_addr().unwrap().port())).unwrap();
            let (connection, _socket) = accept(&listener);
            assert_eq!(lookup.owner(&connection), own_user(), "{connects} to {listens}");

            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(lookup.owner(&connection), own_user(), "{connects} to {listens}");

            drop(client);
            assert_eq!(lookup.owner(&connection), Owner::Unknown, "{connects} to {listens}");
        }
    }

    #[test]
    fn reset_connection_does_not_get_the_user_of_its_successor() {
        let mut lookup = OwnerLookup::open().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let first = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (reset, _reset_socket) = accept(&listener);
        sockopt::set_socket_linger(&first, Some(Duration::ZERO)).unwrap();
        drop(first);

        let second = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        rustix::net::bind(&second, &reset.peer).unwrap();
        rustix::net::connect(&second, &reset.local).unwrap();
        let (successor, _socket) = accept(&listener);

        assert_eq!(lookup.owner(&reset), Owner::Unknown);
        assert_eq!(lookup.owner(&successor), own_user());
    }

    #[test]
    fn only_an_address_of_another_machine_is_remote() {
        let mut lookup = OwnerLookup::open().unwrap();
        for (peer, is_own) in [
            ("127.0.0.9", true),
            ("::1", true),
            ("198.51.100.7", false),
            ("2001:db8::7", false),
        ] {
            assert_eq!(
                is_local(&mut lookup.routes, peer.parse().unwrap()).unwrap(),
                is_own,
                "{peer}"
            );
        }
    }
}
