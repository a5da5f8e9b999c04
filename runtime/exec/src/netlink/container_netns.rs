//! The inside of a container's network namespace: its interfaces, also those that come while it runs.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use nix::sched::{CloneFlags, setns};

use super::carrier;
use super::error::NetworkError;
use super::message::Message;
use super::socket::{Family, Socket};
use super::sysctl::Sysctls;
use super::{
    Endpoint, Link, add_port, bridge_netfilter_enabled, check_interface, index, link_by_name, route, route6,
};

/// The network namespace of a process that has one of its own.
///
/// # Errors
/// When there is no such process, or its network is the host's.
pub fn namespace_of(pid: u32) -> Result<OwnedFd, NetworkError> {
    let failed = || NetworkError::kernel(format!("opening the network namespace of process {pid}"));
    let file = File::open(format!("/proc/{pid}/ns/net")).map_err(failed())?;
    let found = file.metadata().map_err(failed())?;
    let own = fs::metadata("/proc/self/ns/net").map_err(failed())?;
    if (found.dev(), found.ino()) == (own.dev(), own.ino()) {
        return Err(failed()(io::Error::other("it is the host's")));
    }
    Ok(file.into())
}

/// Gives a network namespace one more interface, a port of a bridge.
///
/// # Errors
/// When the bridge is not there or the kernel refuses; nothing is left behind then.
pub fn join(namespace: BorrowedFd<'_>, endpoint: &Endpoint) -> Result<(), NetworkError> {
    let veth = VethSetup::on_host(endpoint)?;
    let joined = in_namespace(namespace, || veth.attach(namespace));
    joined.inspect_err(|_| {
        // What it came to is of no use; that it may not be there at all is no further error.
        drop(super::disconnect(&endpoint.host_interface));
    })
}

/// Leads everything that has no better route to the gateway of this place.
///
/// # Errors
/// When the kernel refuses.
pub fn set_default_route(namespace: BorrowedFd<'_>, endpoint: &Endpoint) -> Result<(), NetworkError> {
    in_namespace(namespace, || {
        let failed = || NetworkError::kernel("changing the default route of the container");
        let mut inside = Socket::open(Family::Route).map_err(failed())?;
        let interface = index(&mut inside, &endpoint.interface)?;
        send_steps(&mut inside, default_route_steps(endpoint, interface))
    })
}

/// The kernel has one lock for all changes of networks, and who writes a setting of IPv6 does not wait for it but tries
/// again and again. So the threads of an engine take turns.
static CONFIG_LOCK: Mutex<()> = Mutex::new(());

/// Waits for the calling thread's turn, which lasts as long as what is returned.
pub(super) fn lock_config() -> MutexGuard<'static, ()> {
    CONFIG_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn connect_error() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::kernel("connecting the container to its bridge")
}

/// Where a container is to be plugged in.
pub(super) struct VethSetup<'a> {
    endpoint: &'a Endpoint,
    /// In the host's network.
    host: Socket,
    bridge: Link,
    hairpin: bool,
}

impl<'a> VethSetup<'a> {
    /// The calling thread is in the host's network.
    pub(super) fn on_host(endpoint: &'a Endpoint) -> Result<Self, NetworkError> {
        check_interface(&endpoint.bridge)?;
        check_interface(&endpoint.host_interface)?;
        check_interface(&endpoint.interface)?;
        let mut host = Socket::open(Family::Route).map_err(connect_error())?;
        Ok(Self {
            bridge: link_by_name(&mut host, &endpoint.bridge)?,
            hairpin: bridge_netfilter_enabled()?,
            endpoint,
            host,
        })
    }

    /// Makes the pair, and the inner end ready. The calling thread is in the namespace.
    pub(super) fn attach(mut self, namespace: BorrowedFd<'_>) -> Result<(), NetworkError> {
        let inside = &mut Socket::open(Family::Route).map_err(connect_error())?;
        let guard = lock_config();
        let endpoint = self.endpoint;
        let host = &mut self.host;
        let name = &endpoint.interface;
        let (port, interface) = match add_port(host, endpoint, &self.bridge, namespace)? {
            Some(indices) => indices,
            None => (index(host, &endpoint.host_interface)?, index(inside, name)?),
        };
        // A kernel without IPv6 does not know what is meant.
        drop(route::disable_ipv6_addr_gen(host, port));
        route::enslave(host, port, self.bridge.index).map_err(connect_error())?;
        configure_port(host, port, endpoint, self.hairpin)?;
        let settings = Sysctls::for_new_namespace();
        if endpoint.ipv6.is_some() {
            settings.set(&format!("net/ipv6/conf/{name}/accept_ra"), "0")?;
            for on in ["lo", name] {
                settings.set(&format!("net/ipv6/conf/{on}/disable_ipv6"), "0")?;
            }
        } else {
            settings.set_if_exists(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1")?;
        }
        let routes = endpoint.routed.then(|| default_route_steps(endpoint, interface));
        send_steps(
            inside,
            interface_steps(endpoint, interface).chain(routes.into_iter().flatten()),
        )?;
        drop(guard);
        // What the container sends first arrives.
        carrier::wait_for(host, &[port, self.bridge.index]);
        carrier::wait_for(inside, &[interface]);
        Ok(())
    }
}

/// Makes a new port of a bridge what its container needs.
pub(super) fn configure_port(
    host: &mut Socket,
    port: u32,
    endpoint: &Endpoint,
    hairpin: bool,
) -> Result<(), NetworkError> {
    route::add_fdb_entry(host, port, endpoint.mac).map_err(connect_error())?;
    if hairpin || endpoint.isolated {
        route::set_port(host, port, hairpin, endpoint.isolated).map_err(connect_error())?;
    }
    Ok(())
}

/// The prefixes of addresses that reach no further than their link.
const LINK_LOCAL_PREFIX: u8 = 16;
const LINK_LOCAL_PREFIX6: u8 = 64;

/// A message, and what it does.
type Step = (&'static str, Message);

/// Gives the interface its addresses and brings it up.
fn interface_steps(endpoint: &Endpoint, interface: u32) -> impl Iterator<Item = Step> {
    let address = route::add_address_message(interface, endpoint.address, endpoint.prefix_len);
    let ipv6 = endpoint.ipv6.as_ref().map(|ipv6| {
        let address = route6::add_address_message(interface, ipv6.address, ipv6.prefix_len);
        ("giving the container its IPv6 address", address)
    });
    // Those of IPv6 only where that is on.
    let local = endpoint.link_local.iter().filter_map(move |address| {
        let message = match address {
            IpAddr::V4(address) => route::add_address_message(interface, *address, LINK_LOCAL_PREFIX),
            IpAddr::V6(address) => {
                endpoint.ipv6.as_ref()?;
                route6::add_address_message(interface, *address, LINK_LOCAL_PREFIX6)
            }
        };
        Some(("giving the container a link-local address", message))
    });
    // An address that always has the same hardware address needs no word to a thousand neighbours.
    let [a, b, c, d] = endpoint.address.octets();
    let announced = (endpoint.mac != [0x02, 0x42, a, b, c, d]).then(|| {
        (
            "having the container announced",
            route::arp_notify_message(interface),
        )
    });
    let steps = [
        ("giving the container its address", address),
        ("bringing up the container's interface", route::up(interface)),
    ];
    announced.into_iter().chain(steps).chain(ipv6).chain(local)
}

fn default_route_steps(endpoint: &Endpoint, interface: u32) -> impl Iterator<Item = Step> {
    const OPERATION: &str = "changing the default route of the container";
    let ipv6 = endpoint.ipv6.as_ref();
    let ipv6 = ipv6.map(|ipv6| (OPERATION, route6::default_route(ipv6.gateway, interface)));
    [(OPERATION, route::default_route(endpoint.gateway, interface))]
        .into_iter()
        .chain(ipv6)
}

/// Sends them in one go.
fn send_steps(inside: &mut Socket, steps: impl Iterator<Item = Step>) -> Result<(), NetworkError> {
    let (doing, messages): (Vec<_>, Vec<_>) = steps.unzip();
    inside
        .requests(messages)
        .map_err(|(index, error)| NetworkError::kernel(doing[index])(error))
}

/// A thread of its own enters the namespace and ends: no other thread of the process ever leaves the host's.
pub(crate) fn in_namespace<T: Send>(
    namespace: BorrowedFd<'_>,
    act: impl FnOnce() -> Result<T, NetworkError> + Send,
) -> Result<T, NetworkError> {
    let failed = || NetworkError::kernel("entering a network namespace");
    on_temporary_thread(|| {
        setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET).map_err(|errno| failed()(errno.into()))?;
        act()
    })
}

/// Does what changes the network namespace of its thread, which ends with it.
pub(super) fn on_temporary_thread<T: Send>(
    work: impl FnOnce() -> Result<T, NetworkError> + Send,
) -> Result<T, NetworkError> {
    let failed = || NetworkError::kernel("working in a network namespace");
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("namespace".to_owned());
        let worker = builder.spawn_scoped(scope, work).map_err(failed())?;
        let outcome = worker.join();
        outcome.unwrap_or_else(|_| Err(failed()(io::Error::other("the thread panicked"))))
    })
}
