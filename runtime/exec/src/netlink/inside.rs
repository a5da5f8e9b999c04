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
use super::setting::Settings;
use super::socket::{Family, Socket};
use super::{
    Endpoint, Link, add_port, bridged_packets_are_translated, check_interface, index, named, route, route6,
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
    let place = ContainerEnd::on_host(endpoint)?;
    let joined = in_namespace(namespace, || place.plug(namespace));
    joined.inspect_err(|_| {
        // What it came to is of no use; that it may not be there at all is no further error.
        drop(super::disconnect(&endpoint.host_interface));
    })
}

/// Leads everything that has no better route to the gateway of this place.
///
/// # Errors
/// When the kernel refuses.
pub fn reroute(namespace: BorrowedFd<'_>, endpoint: &Endpoint) -> Result<(), NetworkError> {
    in_namespace(namespace, || {
        let failed = || NetworkError::kernel("changing the default route of the container");
        let mut inside = Socket::open(Family::Route).map_err(failed())?;
        let interface = index(&mut inside, &endpoint.interface)?;
        carry_out(&mut inside, led(endpoint, interface))
    })
}

/// The kernel has one lock for all changes of networks, and who writes a setting of IPv6 does not wait for it but tries
/// again and again. So the threads of an engine take turns.
static TURN: Mutex<()> = Mutex::new(());

/// Waits for the calling thread's turn, which lasts as long as what is returned.
pub(super) fn turn() -> MutexGuard<'static, ()> {
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn connecting() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::kernel("connecting the container to its bridge")
}

/// Where a container is to be plugged in.
pub(super) struct ContainerEnd<'a> {
    endpoint: &'a Endpoint,
    /// In the host's network.
    host: Socket,
    bridge: Link,
    hairpin: bool,
}

impl<'a> ContainerEnd<'a> {
    /// The calling thread is in the host's network.
    pub(super) fn on_host(endpoint: &'a Endpoint) -> Result<Self, NetworkError> {
        check_interface(&endpoint.bridge)?;
        check_interface(&endpoint.host_interface)?;
        check_interface(&endpoint.interface)?;
        let mut host = Socket::open(Family::Route).map_err(connecting())?;
        Ok(Self {
            bridge: named(&mut host, &endpoint.bridge)?,
            hairpin: bridged_packets_are_translated()?,
            endpoint,
            host,
        })
    }

    /// Makes the pair, and the inner end ready. The calling thread is in the namespace.
    pub(super) fn plug(mut self, namespace: BorrowedFd<'_>) -> Result<(), NetworkError> {
        let inside = &mut Socket::open(Family::Route).map_err(connecting())?;
        let turn = turn();
        let endpoint = self.endpoint;
        let host = &mut self.host;
        let name = &endpoint.interface;
        let (port, interface) = match add_port(host, endpoint, &self.bridge, namespace)? {
            Some(indices) => indices,
            None => (index(host, &endpoint.host_interface)?, index(inside, name)?),
        };
        // A kernel without IPv6 does not know what is meant.
        drop(route::without_own_address(host, port));
        route::enslave(host, port, self.bridge.index).map_err(connecting())?;
        ready_port(host, port, endpoint, self.hairpin)?;
        let settings = Settings::of_new();
        if endpoint.ipv6.is_some() {
            settings.set(&format!("net/ipv6/conf/{name}/accept_ra"), "0")?;
            for on in ["lo", name] {
                settings.set(&format!("net/ipv6/conf/{on}/disable_ipv6"), "0")?;
            }
        } else {
            settings.set_if_there(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1")?;
        }
        let routes = endpoint.routed.then(|| led(endpoint, interface));
        carry_out(
            inside,
            ready(endpoint, interface).chain(routes.into_iter().flatten()),
        )?;
        drop(turn);
        // What the container sends first arrives.
        carrier::wait_for(host, &[port, self.bridge.index]);
        carrier::wait_for(inside, &[interface]);
        Ok(())
    }
}

/// Makes a new port of a bridge what its container needs.
pub(super) fn ready_port(
    host: &mut Socket,
    port: u32,
    endpoint: &Endpoint,
    hairpin: bool,
) -> Result<(), NetworkError> {
    route::learn(host, port, endpoint.mac).map_err(connecting())?;
    if hairpin || endpoint.isolated {
        route::set_port(host, port, hairpin, endpoint.isolated).map_err(connecting())?;
    }
    Ok(())
}

/// The prefixes of addresses that reach no further than their link.
const LOCAL_PREFIX: u8 = 16;
const LOCAL_PREFIX6: u8 = 64;

/// A message, and what it does.
type Step = (&'static str, Message);

/// Gives the interface its addresses and brings it up.
fn ready(endpoint: &Endpoint, interface: u32) -> impl Iterator<Item = Step> {
    let address = route::address_of(interface, endpoint.address, endpoint.prefix_len);
    let ipv6 = endpoint.ipv6.as_ref().map(|ipv6| {
        let address = route6::address_of(interface, ipv6.address, ipv6.prefix_len);
        ("giving the container its IPv6 address", address)
    });
    // Those of IPv6 only where that is on.
    let local = endpoint.link_local.iter().filter_map(move |address| {
        let message = match address {
            IpAddr::V4(address) => route::address_of(interface, *address, LOCAL_PREFIX),
            IpAddr::V6(address) => {
                endpoint.ipv6.as_ref()?;
                route6::address_of(interface, *address, LOCAL_PREFIX6)
            }
        };
        Some(("giving the container a link-local address", message))
    });
    // An address that always has the same hardware address needs no word to a thousand neighbours.
    let [a, b, c, d] = endpoint.address.octets();
    let announced = (endpoint.mac != [0x02, 0x42, a, b, c, d])
        .then(|| ("having the container announced", route::announced(interface)));
    let steps = [
        ("giving the container its address", address),
        ("bringing up the container's interface", route::up(interface)),
    ];
    announced.into_iter().chain(steps).chain(ipv6).chain(local)
}

fn led(endpoint: &Endpoint, interface: u32) -> impl Iterator<Item = Step> {
    const DOING: &str = "changing the default route of the container";
    let ipv6 = endpoint.ipv6.as_ref();
    let ipv6 = ipv6.map(|ipv6| (DOING, route6::default_route(ipv6.gateway, interface)));
    [(DOING, route::default_route(endpoint.gateway, interface))]
        .into_iter()
        .chain(ipv6)
}

/// Sends them in one go.
fn carry_out(inside: &mut Socket, steps: impl Iterator<Item = Step>) -> Result<(), NetworkError> {
    let (doing, messages): (Vec<_>, Vec<_>) = steps.unzip();
    inside
        .requests(messages)
        .map_err(|(place, error)| NetworkError::kernel(doing[place])(error))
}

/// A thread of its own enters the namespace and ends: no other thread of the process ever leaves the host's.
pub(crate) fn in_namespace<T: Send>(
    namespace: BorrowedFd<'_>,
    act: impl FnOnce() -> Result<T, NetworkError> + Send,
) -> Result<T, NetworkError> {
    let failed = || NetworkError::kernel("entering a network namespace");
    apart(|| {
        setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET).map_err(|errno| failed()(errno.into()))?;
        act()
    })
}

/// Does what changes the network namespace of its thread, which ends with it.
pub(super) fn apart<T: Send>(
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
