//! The data path between hosts: routes over one VXLAN device, optionally inside WireGuard.
//!
//! Everything here outlives the engine. Each device's alias records the settings that it was built for, so the
//! next engine adopts it without losing a packet.

mod datagrams;
mod encryption;
mod key;
mod links;
mod neighbours;
mod policy;
mod probe;
mod process;
mod protocol;
mod routes;
mod server;
mod userspace;
mod wireguard;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_wire::network::{Backend, HostNetwork, Mode, host_mac};

use crate::error::ExecError;
use crate::netlink::route::{self, Link};
use crate::netlink::{Family, InterfaceMonitor, Message, NetworkError, Socket, is_tunnel_device, sysctl};
use encryption::Encryption;
use key::KeyFile;
pub use probe::{Arrivals, ProbeSocket};
pub use server::run;
#[cfg(any(test, fuzzing))]
pub(crate) use userspace::fuzz;

/// Netlink requests per write, so that their acknowledgements fit into the default receive buffer.
const MAX_BATCH_REQUESTS: usize = 128;

/// For each full twenty peers, a repair relies this long on the neighbour tables, which only a person changes.
const NEIGHBOUR_TRUST_STEP: Duration = Duration::from_secs(12);
const PEERS_PER_TRUST_STEP: usize = 20;

/// The word in the alias of an encrypted device.
const ENCRYPTED: &str = "encrypted";

/// `NLM_F_CREATE | NLM_F_REPLACE`.
const CREATE_OR_REPLACE: u16 = 0x500;
/// `NLM_F_CREATE | NLM_F_EXCL`.
const CREATE_NEW: u16 = 0x600;
const AF_INET: u8 = 2;

/// The names and paths of an engine's tunnel.
#[derive(Debug, Clone)]
pub struct TunnelConfig {
    /// The engine's default bridge, from which the device names derive.
    pub bridge: String,
    /// The keeper's directory, which also holds the socket of the tunnel process.
    pub run_dir: PathBuf,
    /// The file with the host's private key.
    pub key_file: PathBuf,
    /// `EXECUTABLE __tunnel` must call [`run`].
    pub executable: PathBuf,
    /// The engine's own directory in each cgroup hierarchy.
    pub cgroup_parent: String,
}

/// One host's end of the cluster network. All calls block. Dropping it leaves the network running.
#[derive(Debug)]
pub struct Tunnel {
    config: TunnelConfig,
    device: String,
    key: KeyFile,
    state: Mutex<State>,
    /// Apart from `state`, so that reading it never waits for a rebuild.
    backend: Mutex<Backend>,
}

#[derive(Debug, Default)]
struct State {
    wanted: Option<Arc<HostNetwork>>,
    /// Set if the last attempt to apply `wanted` succeeded.
    applied: Option<Applied>,
    encryption: Option<Encryption>,
}

#[derive(Debug)]
struct Applied {
    device: u32,
    /// Saves reading all routes of a host on which nothing has changed.
    changes: InterfaceMonitor,
    /// Whether a notification that was taken from `changes` may have had another cause than [`Self::update`].
    may_differ: bool,
    /// When the neighbour tables must be read again, even without a notification.
    neighbours_due: Instant,
}

impl Applied {
    /// Changes single routes and takes their notifications, so that they do not make a repair read all routes.
    fn update(&mut self, old: &HostNetwork, new: &HostNetwork) -> io::Result<()> {
        self.may_differ |= self.changes.has_changes();
        let count = routes::update(self.device, old, new)?;
        self.may_differ |= self
            .changes
            .take_notifications()
            .is_none_or(|notifications| notifications.len() != count);
        Ok(())
    }
}

/// The name of the VXLAN device of the engine with this default bridge.
#[must_use]
pub fn device_name(bridge: &str) -> String {
    format!("bx{:08x}", name_hash(bridge))
}

/// FNV-1a, which unlike the standard hasher is the same in every release.
fn name_hash(name: &str) -> u32 {
    name.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

/// The host's addresses, except loopback and link-local ones and those of the tunnel and the given interfaces.
///
/// # Errors
/// When a netlink request fails.
pub fn host_addresses(except_interfaces: &[String]) -> Result<BTreeSet<IpAddr>, ExecError> {
    let is_wanted = |name: &str| !is_tunnel_device(name) && !except_interfaces.iter().any(|other| other == name);
    links::routable_addresses(&mut open_socket()?, is_wanted)
        .map_err(ExecError::io("listing the addresses of the host"))
}

impl Tunnel {
    /// Does no I/O.
    #[must_use]
    pub fn new(config: TunnelConfig) -> Self {
        Self {
            device: device_name(&config.bridge),
            key: KeyFile::new(config.key_file.clone()),
            config,
            state: Mutex::default(),
            backend: Mutex::default(),
        }
    }

    /// The host's WireGuard key as 64 hexadecimal digits. Creates the key file if there is none.
    ///
    /// # Errors
    /// When the file is damaged or cannot be read or written.
    pub fn public_key(&self) -> Result<String, ExecError> {
        Ok(hex::encode(key::public_key(&self.key.load()?)))
    }

    /// What encrypts the traffic.
    #[must_use]
    pub fn backend(&self) -> Backend {
        *lock(&self.backend)
    }

    /// Checks that no other engine has a tunnel in this network namespace, whose routing tables they would share.
    ///
    /// # Errors
    /// [`ExecError::TunnelTaken`], or when a netlink request fails.
    pub fn check_exclusive(&self) -> Result<(), ExecError> {
        let names = links::vxlan_names(&mut open_socket()?).map_err(ExecError::io("listing VXLAN interfaces"))?;
        let other = names
            .into_iter()
            .find(|name| is_tunnel_device(name) && *name != self.device);
        other.map_or(Ok(()), |device| Err(ExecError::TunnelTaken { device }))
    }

    /// Adopts what exists, and changes what differs from `network`.
    ///
    /// # Errors
    /// When the UDP port is taken or the kernel refuses a step. [`Self::repair`] then tries again.
    pub fn apply(&self, network: &Arc<HostNetwork>) -> Result<(), ExecError> {
        let mut state = lock(&self.state);
        let previous = state.wanted.replace(Arc::clone(network));
        if let (Some(previous), Some(mut applied)) = (previous, state.applied.take())
            && has_same_settings(&previous, network)
            && applied.update(&previous, network).is_ok()
        {
            let applied = state.applied.insert(applied);
            if previous.peers == network.peers {
                return Ok(());
            }
            applied.neighbours_due = Instant::now();
        }
        self.reconcile(&mut state, network).map(drop)
    }

    /// Restores the network of the last [`Self::apply`], even of a failed one. Returns whether anything differed.
    ///
    /// # Errors
    /// As for [`Self::apply`].
    pub fn repair(&self) -> Result<bool, ExecError> {
        let mut state = lock(&self.state);
        let wanted = state.wanted.clone();
        wanted.map_or(Ok(false), |network| self.reconcile(&mut state, &network))
    }

    /// Removes this engine's devices, process, routes and policy rules, also those of an earlier run.
    ///
    /// # Errors
    /// The first step that failed; the others are still tried.
    pub fn remove(&self) -> Result<(), ExecError> {
        let mut state = lock(&self.state);
        state.wanted = None;
        state.applied = None;
        let mut socket = open_socket()?;
        let devices = self.remove_device(&mut socket).and(self.stop_encryption(&mut state));
        let routing = match self.check_exclusive() {
            Err(ExecError::TunnelTaken { .. }) => Ok(()),
            checked => checked.and_then(|()| {
                let removed = policy::remove(&mut socket).and(routes::remove(&mut socket));
                removed.map_err(ExecError::io("removing the routes of the cluster network"))
            }),
        };
        devices.and(routing)
    }

    /// Makes the device, its neighbours, the routes, the policy rules and WireGuard match `network`. Returns whether
    /// anything differed.
    fn reconcile(&self, state: &mut State, network: &HostNetwork) -> Result<bool, ExecError> {
        // This stays `None` if a step fails, so that the next attempt compares all routes.
        let applied = state.applied.take();
        let socket = &mut open_socket()?;

        let link = match network.mode {
            Mode::Plain => self.ensure_plain_device(socket, state, network)?,
            Mode::Encrypted | Mode::Off => self.ensure_encrypted_device(socket, state, network)?,
        };
        let mut changed = self.configure_device(socket, &link, network)?;

        let failed = || ExecError::io("setting the routes of the cluster network");

        // Reading all routes and neighbours is skipped if no notification has arrived since they were last set.
        let now = Instant::now();
        let (may_differ, changes, mut neighbours_due) = match applied {
            Some(mut applied) => {
                let may_differ = applied.changes.has_changes() || applied.may_differ;
                (may_differ, applied.changes, applied.neighbours_due)
            }
            None => (true, InterfaceMonitor::subscribe_with_routes().map_err(failed())?, now),
        };
        if may_differ || neighbours_due <= now {
            changed |= neighbours::reconcile(socket, link.index, network).map_err(failed())?;
            let steps = u32::try_from(network.peers.len() / PEERS_PER_TRUST_STEP).unwrap_or_default();
            neighbours_due = now + NEIGHBOUR_TRUST_STEP * steps;
        }
        if may_differ {
            changed |= routes::reconcile(socket, link.index, network).map_err(failed())?;
        }
        changed |= policy::reconcile(socket, network).map_err(failed())?;

        // Last, because a new peer sends what it has queued as soon as the handshake is done.
        if let Some(encryption) = &mut state.encryption {
            changed |= encryption
                .configure(network)
                .map_err(ExecError::io("configuring WireGuard"))?;
        }

        state.applied = Some(Applied {
            device: link.index,
            changes,
            may_differ: false,
            neighbours_due,
        });
        Ok(changed)
    }

    fn ensure_plain_device(
        &self,
        socket: &mut Socket,
        state: &mut State,
        network: &HostNetwork,
    ) -> Result<Link, ExecError> {
        let source = links::source_address(socket, network.endpoint.ip()).map_err(self.failed("creating"))?;
        let alias = format!("{} plain {source}", identity(network));
        if let Some(link) = self.adopt_device(socket, network, &alias)? {
            return Ok(link);
        }
        self.disconnect(socket, network)?;
        self.stop_encryption(state)?;
        let local = SocketAddr::new(source, network.endpoint.port());
        let request = links::vxlan_request(&self.device, host_mac(network.number), local);
        socket.request(request).map_err(self.failed("creating"))?;
        self.finish_device(socket, &alias)
    }

    /// Returns the VXLAN device that runs inside WireGuard. The device and the encryption are each adopted if they were
    /// built for the same settings and key, and replaced otherwise.
    fn ensure_encrypted_device(
        &self,
        socket: &mut Socket,
        state: &mut State,
        network: &HostNetwork,
    ) -> Result<Link, ExecError> {
        // Whatever fails below, traffic must take neither a plain device nor the default route.
        let existing = links::find(socket, &self.device).map_err(self.failed("looking up"))?;
        if existing.is_none_or(|(_, alias)| !alias.contains(ENCRYPTED)) {
            self.disconnect(socket, network)?;
        }

        let key = self.key.load()?;
        let alias = format!(
            "{} {ENCRYPTED} {}",
            identity(network),
            hex::encode(key::public_key(&key))
        );

        if state.encryption.is_none() {
            state.encryption = Encryption::adopt(&self.config, &key)?;
        }
        let encryption = match state.encryption.take_if(|encryption| encryption.check(&alias)) {
            Some(encryption) => encryption,
            None => {
                self.disconnect(socket, network)?;
                self.stop_encryption(state)?;
                Encryption::start(&self.config, network, &key, &alias)?
            }
        };
        *lock(&self.backend) = encryption.backend();
        let encryption = state.encryption.insert(encryption);

        if let Some(link) = self.adopt_device(socket, network, &alias)? {
            return Ok(link);
        }
        self.remove_device(socket)?;
        let host = File::open("/proc/thread-self/ns/net").map_err(self.failed("creating"))?;
        encryption
            .create_vxlan(&self.device, network.number, host.as_fd())
            .map_err(self.failed("creating"))?;
        self.finish_device(socket, &alias)
    }

    fn adopt_device(&self, socket: &mut Socket, network: &HostNetwork, alias: &str) -> Result<Option<Link>, ExecError> {
        let Some((link, existing_alias)) = links::find(socket, &self.device).map_err(self.failed("looking up"))? else {
            return Ok(None);
        };

        let is_current = existing_alias == alias && link.mac == host_mac(network.number);
        Ok(is_current.then_some(link))
    }

    /// Removes the VXLAN device. Until there is a new one, container traffic must not follow the default route.
    fn disconnect(&self, socket: &mut Socket, network: &HostNetwork) -> Result<(), ExecError> {
        let guarded = self.check_exclusive().and_then(|()| {
            routes::add_unreachable(socket, network).map_err(ExecError::io("setting the routes of the cluster network"))
        });
        guarded.and(self.remove_device(socket))
    }

    fn finish_device(&self, socket: &mut Socket, alias: &str) -> Result<Link, ExecError> {
        // Two engines may both have found the namespace free.
        if let Err(error) = self.check_exclusive() {
            self.remove_device(socket)?;
            return Err(error);
        }
        let link = links::get(socket, &self.device).map_err(self.failed("creating"))?;
        links::set_alias(socket, link.index, alias).map_err(self.failed("creating"))?;
        Ok(link)
    }

    fn configure_device(&self, socket: &mut Socket, link: &Link, network: &HostNetwork) -> Result<bool, ExecError> {
        let name = &self.device;
        if link.mtu != network.mtu {
            route::set_mtu(socket, link.index, network.mtu).map_err(self.failed("setting the MTU of"))?;
        }
        // After the MTU: the kernel forgets a device's IPv6 settings while that is below 1280.
        sysctl::set_if_exists(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1")?;
        // Clients of the routing mesh have any address, 127.0.0.1 included.
        sysctl::set(&format!("net/ipv4/conf/{name}/rp_filter"), "2")?;
        sysctl::set(&format!("net/ipv4/conf/{name}/route_localnet"), "1")?;
        let address = network.range.nth(network.number.into());
        let is_new = links::add_address(socket, link.index, address, 32).map_err(self.failed("configuring"))?;
        if !link.is_up {
            datagrams::open_port(network.endpoint.port(), || route::set_link_up(socket, link.index))?;
        }
        Ok(is_new || !link.is_up || link.mtu != network.mtu)
    }

    fn stop_encryption(&self, state: &mut State) -> Result<(), ExecError> {
        *lock(&self.backend) = Backend::None;
        let known = state.encryption.take().map_or(Ok(()), Encryption::stop);
        known.and(process::stop_all(&self.config))
    }

    fn remove_device(&self, socket: &mut Socket) -> Result<(), ExecError> {
        match route::link_by_name(socket, &self.device).map_err(self.failed("looking up"))? {
            Some(link) if link.kind == "vxlan" => links::delete(socket, &link.name).map_err(self.failed("removing")),
            Some(Link { name, .. }) => Err(NetworkError::WrongKind { name, wanted: "vxlan" }.into()),
            None => Ok(()),
        }
    }

    fn failed(&self, doing: &'static str) -> impl FnOnce(io::Error) -> ExecError {
        ExecError::io(format!("{doing} the VXLAN interface {:?}", self.device))
    }
}

/// The settings that, like the mode, cannot change without new devices.
fn identity(network: &HostNetwork) -> String {
    format!("berth {} {} {}", network.range, network.number, network.endpoint)
}

/// Whether the tunnels of two networks differ at most in their peers and the routes to single addresses.
fn has_same_settings(old: &HostNetwork, new: &HostNetwork) -> bool {
    let settings = |network: &HostNetwork| (network.mode, identity(network), network.mtu);
    settings(old) == settings(new)
        && (old.overlays == new.overlays || routes::unreachable(old).eq(routes::unreachable(new)))
}

fn open_socket() -> Result<Socket, ExecError> {
    Socket::open(Family::Route).map_err(ExecError::io("opening a netlink socket"))
}

/// Sends all requests, even if some fail. Returns whether there were any, or the first error.
fn send_all(socket: &mut Socket, requests: impl Iterator<Item = Message>) -> io::Result<bool> {
    let mut requests = requests.peekable();
    let mut outcome = Ok(false);
    while requests.peek().is_some() {
        let sent = socket.send_requests(requests.by_ref().take(MAX_BATCH_REQUESTS).collect());
        outcome = outcome.and(sent.map(|()| true).map_err(|(_, error)| error));
    }
    outcome
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #[test]
    fn device_name_is_stable() {
        assert_eq!(super::device_name("foobar"), "bxbf9cf968");
        assert!(super::is_tunnel_device(&super::device_name("berth0")));
    }
}
