//! Opens the sockets for containers' DNS and keys API, or takes those that the keeper has held since the last daemon.

use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use berth_plan::Endpoint;

use super::Launcher;
use crate::dns_sockets::{DnsSockets, open_dns_sockets, open_on_bridge};
use crate::endpoint_registry::NetnsOwner;
use crate::error::ExecError;
use crate::keys_socket::open_keys_socket;
use crate::netlink;
use crate::protocol::{HeldKind, KeeperCommand};

impl Launcher {
    /// Whether lookups wait for the next daemon. A keeper that an older version has started holds no sockets.
    pub fn holds_sockets(&self) -> bool {
        self.connection().is_ok_and(|connection| connection.features.sockets)
    }

    /// A socket that the keeper does not get still works until this daemon ends.
    pub(super) fn hold(&self, owner: Option<&str>, kind: HeldKind, descriptor: BorrowedFd<'_>) {
        if let Some(connection) = self.connection().ok().filter(|connection| connection.features.sockets) {
            let owner = owner.map(str::to_owned);
            drop(connection.send_with(KeeperCommand::Hold { owner, kind }, &[descriptor]));
        }
    }

    pub(super) fn hold_dns(&self, owner: Option<&str>, sockets: &DnsSockets) {
        self.hold(owner, HeldKind::DnsUdp, sockets.udp.as_fd());
        self.hold(owner, HeldKind::DnsTcp, sockets.tcp.as_fd());
    }

    fn claim(&self, owner: Option<&str>, kind: HeldKind) -> Option<OwnedFd> {
        let connection = self
            .connection()
            .ok()
            .filter(|connection| connection.features.sockets)?;
        let owner = owner.map(str::to_owned);
        connection.request(KeeperCommand::Claim { owner, kind }, &[]).ok()?.1
    }

    fn claim_dns(&self, owner: Option<&str>) -> Option<DnsSockets> {
        Some(DnsSockets {
            udp: self.claim(owner, HeldKind::DnsUdp)?.into(),
            tcp: self.claim(owner, HeldKind::DnsTcp)?.into(),
        })
    }

    /// Opens the DNS sockets shared by all containers on a bridge. The resolver gets its own endpoint, like a
    /// container, so host ports and the host firewall do not interfere.
    ///
    /// # Errors
    /// When the bridge does not exist or a system call fails.
    pub fn open_bridge_resolver(&self, endpoint: &Endpoint) -> Result<DnsSockets, ExecError> {
        let is_at = |address: SocketAddr| address.ip() == endpoint.address;
        let held = nix::net::if_::if_nametoindex(endpoint.host_interface.as_str())
            .ok()
            .and_then(|_| {
                let sockets = self
                    .claim_dns(None)
                    .filter(|held| held.udp.local_addr().is_ok_and(is_at))?;
                Some((sockets, self.claim(None, HeldKind::Namespace)?))
            });
        let (sockets, namespace) = held.map_or_else(|| open_on_bridge(endpoint), Ok)?;
        self.hold_dns(None, &sockets);
        self.hold(None, HeldKind::Namespace, namespace.as_fd());
        let inside = NetnsOwner::Engine(Arc::new(namespace));
        self.endpoints
            .set(&endpoint.host_interface, inside, vec![endpoint.clone()]);
        Ok(sockets)
    }

    /// Removes the endpoint of a bridge's DNS resolver.
    ///
    /// # Errors
    /// When a netlink request fails.
    pub fn close_bridge_resolver(&self, host_interface: &str) -> Result<(), ExecError> {
        self.endpoints.remove(host_interface);
        Ok(netlink::delete_veth_pair(host_interface)?)
    }

    /// The DNS sockets of a running container, as after a daemon restart.
    ///
    /// # Errors
    /// When the container has exited or a system call fails.
    pub fn reopen_dns_sockets(&self, id: &str, pid: u32) -> Result<DnsSockets, ExecError> {
        if let Some(sockets) = self.claim_dns(Some(id)) {
            return Ok(sockets);
        }
        let sockets = open_dns_sockets(netlink::open_process_netns(pid)?.as_fd())?;
        self.hold_dns(Some(id), &sockets);
        Ok(sockets)
    }

    /// The keys socket of a running container after a daemon restart. `still_runs` is called once the namespace is
    /// open, to guard against PID reuse.
    ///
    /// # Errors
    /// When the container has exited or a system call fails.
    pub fn reopen_keys_socket(
        &self,
        id: &str,
        pid: u32,
        still_runs: impl FnOnce() -> Result<(), ExecError>,
    ) -> Result<TcpListener, ExecError> {
        if let Some(listener) = self.claim(Some(id), HeldKind::Keys) {
            return Ok(listener.into());
        }
        let namespace = netlink::open_process_netns(pid)?;
        still_runs()?;
        let listener = open_keys_socket(namespace.as_fd())?;
        self.hold(Some(id), HeldKind::Keys, listener.as_fd());
        Ok(listener)
    }
}
