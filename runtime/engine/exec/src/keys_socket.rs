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

/// Connections that wait to be accepted. The client's kernel retries further ones.
const MAX_BACKLOG: i32 = 512;

/// Opens the non-blocking listener in a network namespace. Its real port is ephemeral, since the container may want
/// any fixed one.
pub(crate) fn open_keys_socket(namespace: BorrowedFd<'_>) -> Result<TcpListener, NetworkError> {
    in_namespace(namespace, || {
        let listen = |port| listen_on_loopback(SocketAddrV4::new(KEYS_ADDRESS, port));
        // Replacing an earlier engine's rules would take an RCU grace period for each container.
        if let Some(Ok(listener)) = nft::redirected_keys_port()?.map(listen) {
            return Ok(listener);
        }
        let failed = || NetworkError::kernel(format!("listening on {KEYS_ADDRESS} in the container"));
        let listener = listen(0).map_err(failed())?;
        let port = listener.local_addr().map_err(failed())?.port();
        nft::redirect_keys(KEYS_ADDRESS, KEYS_PORT, port)?;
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
