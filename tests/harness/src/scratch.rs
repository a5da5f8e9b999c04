//! Per-test resources: a temporary directory and a short name that is unique on the host.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use tempfile::TempDir;

/// Number of /24 subnets available to tests.
const SUBNET_COUNT: u32 = 2048;

static SCRATCH_COUNTER: AtomicU32 = AtomicU32::new(0);

/// Test ports lie below the ephemeral range, so outgoing connections cannot take the port of a server that is
/// starting or restarting.
const FIRST_PORT: u16 = 11_000;
const PORT_COUNT: u16 = 16_000;

static NEXT_PORT: AtomicU16 = AtomicU16::new(0);

/// One abstract Unix socket, held as a lock, per port that this process has reserved.
static PORT_LOCKS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// A temporary directory and names for bridge, table, cgroup and subnet that no other test uses.
#[derive(Debug)]
pub struct Scratch {
    directory: TempDir,
    number: u32,
}

impl Scratch {
    /// Creates a scratch directory in the system's temporary directory.
    ///
    /// # Panics
    /// If the directory cannot be created.
    #[must_use]
    pub fn new() -> Self {
        Self::new_in(&std::env::temp_dir())
    }

    /// Creates a scratch directory inside `directory`.
    ///
    /// # Panics
    /// If the directory cannot be created.
    #[must_use]
    pub fn new_in(directory: &Path) -> Self {
        let new = tempfile::Builder::new().prefix("berth-test-").tempdir_in(directory);
        // Skip subnets that are in use: killed tests leave their bridges behind.
        let number = std::iter::repeat_with(|| SCRATCH_COUNTER.fetch_add(1, Ordering::Relaxed))
            .take(SUBNET_COUNT as usize)
            .find(|number| is_subnet_unused(subnet_prefix(*number)))
            .expect("an unused subnet");
        Self {
            directory: new.unwrap(),
            number,
        }
    }

    /// The path of the scratch directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// A path inside the scratch directory.
    #[must_use]
    pub fn join(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    /// A unique name of at most 12 characters, usable for a bridge. No name is a prefix of another, so
    /// anything that starts with it, such as an engine's additional bridges, belongs to this test.
    #[must_use]
    pub fn name(&self) -> String {
        format!("b{}x{}t", std::process::id() % 1_000_000, self.number)
    }

    /// A /24 within 10.213.0.0/16 … 10.220.0.0/16, derived from the PID and a counter. Only the test's bridges use it.
    #[must_use]
    pub fn subnet(&self) -> String {
        let [first, second, third] = subnet_prefix(self.number);
        format!("{first}.{second}.{third}.0/24")
    }
}

/// The first three octets of a test subnet. Unique within a process, and unlikely to collide with concurrent processes.
fn subnet_prefix(number: u32) -> [u8; 3] {
    let slot = (std::process::id().wrapping_mul(131) + number) % SUBNET_COUNT;
    let [.., second, third] = slot.to_be_bytes();
    [10, 213 + second, third]
}

/// Whether no host interface has an address in the subnet.
fn is_subnet_unused(subnet: [u8; 3]) -> bool {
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

/// Reserves a free TCP port on 127.0.0.1, which stays available even while nothing listens on it.
///
/// # Panics
/// If no port is free.
#[must_use]
pub fn free_port() -> u16 {
    let start = u16::try_from(std::process::id() * 64 % u32::from(PORT_COUNT)).unwrap();
    (0..PORT_COUNT)
        .map(|_| FIRST_PORT + (start + NEXT_PORT.fetch_add(1, Ordering::Relaxed)) % PORT_COUNT)
        .find(|port| try_reserve_port(*port) && TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("a free port")
}

/// Reserves a port until this process exits, so that concurrent test binaries do not pick it.
fn try_reserve_port(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("berth-test-port-{port}")).unwrap();
    let Ok(lock_socket) = UnixDatagram::bind_addr(&name) else {
        return false;
    };
    PORT_LOCKS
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
