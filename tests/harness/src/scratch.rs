//! A place of a test's own: a temporary directory and a short name that nothing else on the host has.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use tempfile::TempDir;

/// How many /24 there are for tests.
const SUBNETS: u32 = 2048;

static COUNT: AtomicU32 = AtomicU32::new(0);

/// Ports below those that the system gives to outgoing connections: a server that is still to start, or is away for a
/// moment, must find its own free.
const FIRST_PORT: u16 = 11_000;
const PORT_COUNT: u16 = 16_000;

static NEXT_PORT: AtomicU16 = AtomicU16::new(0);

/// One for each port that this process has taken.
static RESERVED: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// A temporary directory and names for bridge, table, cgroup and subnet that no other test uses.
#[derive(Debug)]
pub struct Scratch {
    directory: TempDir,
    number: u32,
}

impl Scratch {
    /// Makes a new place.
    ///
    /// # Panics
    /// When the directory cannot be made.
    #[must_use]
    pub fn new() -> Self {
        Self::new_in(&std::env::temp_dir())
    }

    /// Makes a new place in a directory.
    ///
    /// # Panics
    /// When the directory cannot be made.
    #[must_use]
    pub fn new_in(directory: &Path) -> Self {
        let new = tempfile::Builder::new()
            .prefix("berth-test-")
            .tempdir_in(directory);
        // Tests that were killed leave their bridges.
        let number = std::iter::repeat_with(|| COUNT.fetch_add(1, Ordering::Relaxed))
            .take(SUBNETS as usize)
            .find(|number| is_free(subnet(*number)))
            .expect("a subnet that no interface has");
        Self {
            directory: new.unwrap(),
            number,
        }
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// A path below the directory.
    #[must_use]
    pub fn join(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    /// A name of at most 12 characters, fit for a bridge. No other one begins with it, so that whatever has more behind
    /// it, as an engine's further bridges have, is this place's.
    #[must_use]
    pub fn name(&self) -> String {
        format!("b{}x{}t", std::process::id() % 1_000_000, self.number)
    }

    /// A /24 of 10.213.0.0/16 … 10.220.0.0/16, by process and count; the addresses live in bridges of the test only.
    #[must_use]
    pub fn subnet(&self) -> String {
        let [first, second, third] = subnet(self.number);
        format!("{first}.{second}.{third}.0/24")
    }
}

/// The first three bytes of its addresses. No two of one process are alike, and those of another process that runs at the
/// same time hardly.
fn subnet(number: u32) -> [u8; 3] {
    let slot = (std::process::id().wrapping_mul(131) + number) % SUBNETS;
    let [.., second, third] = slot.to_be_bytes();
    [10, 213 + second, third]
}

/// Whether no interface of the host has an address there.
fn is_free(subnet: [u8; 3]) -> bool {
    let addresses = nix::ifaddrs::getifaddrs().unwrap();
    addresses
        .filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()))
        .all(|address| !address.octets().starts_with(&subnet))
}

impl Default for Scratch {
    fn default() -> Self {
        Self::new()
    }
}

/// A TCP port of 127.0.0.1 that stays free while nobody listens there.
///
/// # Panics
/// When no port can be had.
#[must_use]
pub fn free_port() -> u16 {
    let start = u16::try_from(std::process::id() * 64 % u32::from(PORT_COUNT)).unwrap();
    (0..PORT_COUNT)
        .map(|_| FIRST_PORT + (start + NEXT_PORT.fetch_add(1, Ordering::Relaxed)) % PORT_COUNT)
        .find(|port| reserve(*port) && TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("a free port")
}

/// Takes a port for this process until it ends: other test programs look for free ones at the same time.
fn reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("berth-test-port-{port}")).unwrap();
    let Ok(lock_socket) = UnixDatagram::bind_addr(&name) else {
        return false;
    };
    RESERVED
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(lock_socket);
    true
}

#[cfg(test)]
mod tests {
    use super::Scratch;

    #[test]
    fn no_scratch_name_is_a_prefix_of_another() {
        let scratches: Vec<Scratch> = (0..120).map(|_| Scratch::new()).collect();
        for scratch in &scratches {
            let name = scratch.name();
            let with_prefix = scratches.iter().filter(|other| other.name().starts_with(&name));
            assert_eq!(with_prefix.count(), 1, "{name}");
        }
    }
}
