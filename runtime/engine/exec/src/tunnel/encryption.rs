//! The WireGuard device, in the network namespace of the tunnel process.
//!
//! WireGuard's UDP socket is on the host and VXLAN's is inside. So only authenticated peers can send VXLAN frames,
//! and frames have no way out but WireGuard, whatever happens to the host's firewall rules.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use berth_wire::maps::CollectMap as _;
use berth_wire::network::{Backend, HostNetwork, host_mac};
use hex::FromHex as _;
use rustix::fs::{Mode, OFlags};

use super::key::{self, Key};
use super::process::Process;
use super::protocol::{PeerConfig, Peers, Request, inner_address};
use super::{TunnelConfig, datagrams, links, name_hash, open_socket, wireguard};
use crate::error::ExecError;
use crate::netlink::{Family, NetworkError, Socket, in_namespace, init_namespace, route};
use crate::sys;

/// VXLAN's port inside the namespace.
const VXLAN_PORT: u16 = 4789;

/// The IPv4, UDP, VXLAN and Ethernet headers around a packet.
const VXLAN_OVERHEAD_BYTES: u32 = 50;

/// Packets that wait for the tunnel process: about 20 ms of its work. Further ones are dropped.
const MAX_QUEUED_PACKETS: u32 = 2048;

/// The tunnel process and its namespace.
#[derive(Debug)]
pub(super) struct Encryption {
    process: Process,
    inside: Namespace,
    device: String,
    public_key: Key,
    backend: Backend,
    /// The peers as last configured, by this engine or an earlier one.
    peers: Peers,
}

#[derive(Debug)]
struct Namespace {
    file: File,
    route: Socket,
    generic: Socket,
}

impl Namespace {
    fn open(process: &Process) -> Result<Self, NetworkError> {
        let failed = || NetworkError::kernel("opening the network namespace of the tunnel");
        let file = process.namespace().map_err(failed())?;
        let open = |family| Socket::open(family).map_err(failed());
        let (route, generic) = in_namespace(file.as_fd(), || Ok((open(Family::Route)?, open(Family::Generic)?)))?;
        Ok(Self { file, route, generic })
    }
}

impl Encryption {
    fn new(config: &TunnelConfig, process: Process, inside: Namespace, private_key: &Key) -> Self {
        Self {
            process,
            inside,
            device: format!("bw{:08x}", name_hash(&config.bridge)),
            public_key: key::public_key(private_key),
            backend: Backend::None,
            peers: Peers::new(),
        }
    }

    /// Finds the process of an earlier engine. [`Self::check`] decides whether it is of use.
    pub(super) fn adopt(config: &TunnelConfig, private_key: &Key) -> Result<Option<Self>, ExecError> {
        let Some(process) = Process::find(config)? else {
            return Ok(None);
        };
        let inside = Namespace::open(&process)?;
        Ok(Some(Self::new(config, process, inside, private_key)))
    }

    /// Starts a process with a device that has no peers yet. A failure leaves no process behind.
    pub(super) fn start(
        config: &TunnelConfig,
        network: &HostNetwork,
        private_key: &Key,
        alias: &str,
    ) -> Result<Self, ExecError> {
        // Bind first with either backend, so that retries start no process while the port is taken.
        let port = network.endpoint.port();
        let udp = datagrams::open_port(port, || datagrams::bind(port))?;
        let process = Process::start(config)?;
        let inside = Namespace::open(&process).inspect_err(|_| drop(process.stop()))?;
        let mut encryption = Self::new(config, process, inside, private_key);
        let created = encryption.create_device(private_key, udp, port);
        match created.and_then(|()| encryption.finish_device(network, alias)) {
            Ok(()) => Ok(encryption),
            Err(error) => {
                drop(encryption.stop());
                Err(error)
            }
        }
    }

    fn create_device(&mut self, private_key: &Key, udp: OwnedFd, port: u16) -> Result<(), ExecError> {
        let failed = || ExecError::io("creating the WireGuard interface");
        let (namespace, name) = (self.inside.file.as_fd(), self.device.as_str());
        self.process.request(&Request::Status, &[]).map_err(failed())?;
        in_namespace(namespace, init_namespace)?;
        let created = links::create_in(&mut open_socket()?, links::wireguard_request(name), namespace);
        if links::ignore(libc::EOPNOTSUPP, created).map_err(failed())?.is_some() {
            self.backend = Backend::Kernel;
            return wireguard::set_identity(&mut self.inside.generic, name, private_key, port).map_err(failed());
        }
        self.backend = Backend::Userspace;
        let tun = in_namespace(namespace, || {
            create_tun(name).map_err(NetworkError::kernel(
                "opening /dev/net/tun, since the kernel lacks WireGuard",
            ))
        })?;
        links::set_queue_length(&mut self.inside.route, name, MAX_QUEUED_PACKETS).map_err(failed())?;
        let request = Request::Encrypt {
            private_key: *private_key,
        };
        self.process
            .request(&request, &[tun.as_fd(), udp.as_fd()])
            .map(drop)
            .map_err(failed())
    }

    fn finish_device(&mut self, network: &HostNetwork, alias: &str) -> Result<(), ExecError> {
        let failed = || ExecError::io("creating the WireGuard interface");
        let socket = &mut self.inside.route;
        let index = links::get(socket, &self.device).map_err(failed())?.index;
        links::add_address(socket, index, inner_address(network.number), 24).map_err(failed())?;
        datagrams::open_port(network.endpoint.port(), || route::set_link_up(socket, index))?;
        // Last, so that no engine adopts a device that a crash left half built.
        links::set_alias(socket, index, alias).map_err(failed())
    }

    /// Reads the state. Returns whether the process responds, and its device is up and was built for this alias.
    pub(super) fn check(&mut self, alias: &str) -> bool {
        match self.process.request(&Request::Status, &[]) {
            Ok(peers) => self.peers = peers,
            Err(error) => {
                tracing::warn!(%error, "replacing the tunnel process");
                return false;
            }
        }
        let Ok(Some((link, found))) = links::find(&mut self.inside.route, &self.device) else {
            return false;
        };
        self.backend = if link.kind == "wireguard" {
            Backend::Kernel
        } else {
            Backend::Userspace
        };
        link.is_up && found == alias
    }

    pub(super) fn backend(&self) -> Backend {
        self.backend
    }

    /// Creates the VXLAN device in the `host` namespace, with its socket in this one.
    pub(super) fn create_vxlan(&mut self, name: &str, number: u8, host: BorrowedFd<'_>) -> io::Result<()> {
        let request = links::vxlan_request(name, host_mac(number), (inner_address(number), VXLAN_PORT).into());
        links::create_in(&mut self.inside.route, request, host)
    }

    /// Sets the MTU and the peers. Returns whether anything differed.
    pub(super) fn configure(&mut self, network: &HostNetwork) -> io::Result<bool> {
        let link = links::get(&mut self.inside.route, &self.device)?;
        // WireGuard pads packets up to its MTU, so a larger one would overflow the path.
        let mtu = network.mtu + VXLAN_OVERHEAD_BYTES;
        let mut changed = link.mtu != mtu;
        if changed {
            route::set_mtu(&mut self.inside.route, link.index, mtu)?;
        }
        let wanted = self.usable_peers(network);
        if self.backend == Backend::Kernel {
            changed |= wireguard::set_peers(&mut self.inside.generic, &self.device, &self.peers, &wanted)?;
        }
        if wanted != self.peers {
            self.peers = self.process.request(&Request::SetPeers(wanted), &[])?;
            changed = true;
        }
        Ok(changed)
    }

    /// Omits peers with a malformed or duplicate key, so that only they are unreachable.
    fn usable_peers(&self, network: &HostNetwork) -> Peers {
        let mut seen = BTreeSet::from([self.public_key, Key::default()]);
        let peers = network.peers.iter().filter_map(|(number, peer)| {
            let (key, endpoint) = (Key::from_hex(&peer.public_key).ok()?, peer.endpoint);
            seen.insert(key).then_some((*number, PeerConfig { key, endpoint }))
        });
        peers.collect_map()
    }

    /// Stops the process and frees the UDP port.
    pub(super) fn stop(mut self) -> Result<(), ExecError> {
        // If this fails, the device goes a little later, with the namespace.
        drop(links::delete(&mut self.inside.route, &self.device));
        self.process.stop()
    }
}

fn create_tun(name: &str) -> io::Result<OwnedFd> {
    let file = rustix::fs::open(
        c"/dev/net/tun",
        OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    sys::attach_tun(file.as_fd(), name)?;
    Ok(file)
}
