//! The listening sockets of ports 80 and 443.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use nix::unistd::{Uid, setfsuid};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, listen, socket_with, sockopt};
use rustix::process::{dumpable_behavior, set_dumpable_behavior};

use super::{HTTP_PORT, HTTPS_PORT, PROXY_ID};
use crate::error::ExecError;

const PORTS: [u16; 2] = [HTTP_PORT, HTTPS_PORT];

/// Holds the clients that arrive while a process is replaced. Capped by `net.core.somaxconn`; clients beyond it
/// retransmit.
const BACKLOG: i32 = 16_384;

/// At most one listener for each port.
#[derive(Debug, Default)]
pub(super) struct Listeners(BTreeMap<u16, OwnedFd>);

impl Listeners {
    /// Keeps those of the sockets that listen on the proxy's ports.
    pub(super) fn adopt(&mut self, sockets: Vec<OwnedFd>) {
        for socket in sockets {
            if let Some(port) = listening_port(&socket) {
                self.0.insert(port, socket);
            }
        }
    }

    /// Skips a socket that has stopped listening, as it does for all holders if one of them shuts it down.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u16, &OwnedFd)> {
        let sockets = self.0.values();
        sockets.filter_map(|socket| Some((listening_port(socket)?, socket)))
    }

    /// Binds the ports without a listener. Returns those that another program holds.
    pub(super) fn bind_missing(&mut self) -> Result<Vec<u16>, ExecError> {
        let mut taken = Vec::new();
        for port in PORTS {
            if self.0.get(&port).and_then(listening_port).is_some() {
                continue;
            }
            match bind_port(port) {
                Ok(socket) => drop(self.0.insert(port, socket)),
                Err(Errno::ADDRINUSE) => taken.push(port),
                Err(errno) => return Err(ExecError::io(format!("listening on port {port}"))(errno)),
            }
        }
        Ok(taken)
    }
}

/// The port, if this is a socket such as [`bind_port`] makes.
pub(super) fn listening_port(socket: &OwnedFd) -> Option<u16> {
    let address = SocketAddr::try_from(getsockname(socket).ok()?).ok()?;
    let is_ours = address.ip().is_unspecified() && PORTS.contains(&address.port());
    (is_ours && sockopt::socket_acceptconn(socket).ok()?).then_some(address.port())
}

fn bind_port(port: u16) -> Result<OwnedFd, Errno> {
    let (socket, address) = match create_as_proxy(AddressFamily::INET6) {
        Err(Errno::AFNOSUPPORT) => (create_as_proxy(AddressFamily::INET)?, Ipv4Addr::UNSPECIFIED.into()),
        created => (created?, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
    };
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &SocketAddr::new(address, port))?;
    listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// The firewall rule goes by a socket's creator, and a listener can be shut down and then connected. So one that root
/// had created would take the proxy past the rule.
fn create_as_proxy(family: AddressFamily) -> Result<OwnedFd, Errno> {
    let dumpable = dumpable_behavior()?;
    // This changes only the calling thread's user, but turns off core dumps for the whole process.
    let own = setfsuid(Uid::from_raw(PROXY_ID));
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::STREAM, flags, None);
    let creator = setfsuid(own);
    let _ = set_dumpable_behavior(dumpable);
    if creator.as_raw() == PROXY_ID {
        socket
    } else {
        Err(Errno::PERM)
    }
}
