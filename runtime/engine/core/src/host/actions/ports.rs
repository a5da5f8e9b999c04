//! Allocates ephemeral host ports, so that concurrent launches never get the same one.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

/// Maximum attempts to find a host port that no concurrent container start has picked. Collisions are rare:
/// there are tens of thousands of ports and at most one start per thread.
const MAX_ATTEMPTS: u32 = 256;

/// Tracks the host ports picked for containers that are still starting. They are not reserved yet, so the
/// kernel could offer them to another container.
#[derive(Debug, Default)]
pub(crate) struct PortAllocator(Arc<Mutex<BTreeSet<u16>>>);

/// Whether a protocol, address and port are in use even though no socket is bound.
type PortInUseCheck = Box<dyn Fn(&str, IpAddr, u16) -> bool>;

/// Host ports claimed for one container start, so that concurrent starts do not pick them. Released on drop,
/// when the container either holds them or no longer needs them.
pub(super) struct PortAllocation {
    all: Arc<Mutex<BTreeSet<u16>>>,
    own: Vec<u16>,
    is_taken: PortInUseCheck,
}

impl PortAllocator {
    /// Starts allocating host ports for one container start.
    pub(super) fn begin(&self, is_taken: impl Fn(&str, IpAddr, u16) -> bool + 'static) -> PortAllocation {
        PortAllocation {
            all: Arc::clone(&self.0),
            own: Vec::new(),
            is_taken: Box::new(is_taken),
        }
    }
}

impl PortAllocation {
    /// Picks a free host port from `ports`, or any port if the range starts at 0. Skips ports claimed by
    /// concurrent container starts.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub(super) fn pick_free_port(
        &mut self,
        protocol: &str,
        address: IpAddr,
        ports: RangeInclusive<u16>,
    ) -> io::Result<u16> {
        if *ports.start() > 0 {
            let free = ports
                .into_iter()
                .find(|port| self.try_claim_port(protocol, address, *port).is_ok());
            return free.ok_or_else(|| io::ErrorKind::AddrInUse.into());
        }
        for _ in 0..MAX_ATTEMPTS {
            match self.try_claim_port(protocol, address, 0) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                taken => return taken,
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }

    fn try_claim_port(&mut self, protocol: &str, address: IpAddr, port: u16) -> io::Result<u16> {
        let requested = SocketAddr::new(address, port);
        let bound = if protocol == "udp" {
            UdpSocket::bind(requested)?.local_addr()?
        } else {
            TcpListener::bind(requested)?.local_addr()?
        };
        if (self.is_taken)(protocol, address, bound.port()) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        // Ignore mutex poisoning: a panic cannot leave the port set half-updated.
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        if !all.insert(bound.port()) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.own.push(bound.port());
        Ok(bound.port())
    }
}

impl Drop for PortAllocation {
    fn drop(&mut self) {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        for port in &self.own {
            all.remove(port);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_launches_get_distinct_ports() {
        let chosen = PortAllocator::default();
        let mut choices: Vec<PortAllocation> = (0..4).map(|_| chosen.begin(|_, _, port| port % 2 == 0)).collect();
        let mut seen = BTreeSet::new();
        for round in 0..200 {
            let choice = &mut choices[round % 4];
            let port = choice
                .pick_free_port("tcp", std::net::Ipv4Addr::LOCALHOST.into(), 0..=0)
                .unwrap();
            assert!(port % 2 == 1 && seen.insert(port));
        }
        drop(choices);
        assert!(chosen.0.lock().unwrap().is_empty());
    }
}
