//! The listener through which a container reaches the keys API. The engine holds it, but it is in the container's
//! network namespace and unreachable from outside it.

use std::io;
use std::net::{SocketAddrV4, TcpListener};
use std::os::fd::BorrowedFd;

use berth_wire::access::{KEYS_ADDRESS, KEYS_PORT};
use nix::sys::socket::{setsockopt, sockopt::BindToDevice};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use crate::netlink::{NetworkError, in_namespace};
use crate::nft;

/// The listener's real port, which leaves [`KEYS_PORT`] to the container. IANA has not assigned it. An ephemeral one
/// would now and then be a port that the container wants, and would need new rules after each engine restart.
const LISTENER_PORT: u16 = 812;

/// Connections that wait to be accepted. The client's kernel retries further ones.
const MAX_BACKLOG: i32 = 512;

/// Opens the non-blocking listener in a network namespace.
pub(crate) fn open_keys_socket(namespace: BorrowedFd<'_>) -> Result<TcpListener, NetworkError> {
    in_namespace(namespace, || {
        let address = SocketAddrV4::new(KEYS_ADDRESS, LISTENER_PORT);
        let failed = NetworkError::kernel(format!("listening on {address} in the container"));
        let listener = listen_on_loopback(address).map_err(failed)?;
        nft::redirect_keys(KEYS_ADDRESS, KEYS_PORT, LISTENER_PORT)?;
        Ok(listener)
    })
}

fn listen_on_loopback(address: SocketAddrV4) -> io::Result<TcpListener> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    // The previous engine's connections may still be closing.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // With `route_localnet`, neighbours could otherwise reach a loopback address.
    setsockopt(&socket, BindToDevice, &"lo".into())?;
    bind(&socket, &address)?;
    listen(&socket, MAX_BACKLOG)?;
    Ok(socket.into())
}
