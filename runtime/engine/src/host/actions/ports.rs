//! Host ports that nobody asked for by number: each goes to one launch only.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

/// How often another port is asked for when a launch under way has that one already. There are some ten thousand, and
/// no more launches at a time than there are threads for them.
const MAX_ATTEMPTS: u32 = 256;

/// The ports of launches under way: between the choice and the reservation the kernel would give them away again.
#[derive(Debug, Default)]
pub(crate) struct PortAllocator(Arc<Mutex<BTreeSet<u16>>>);

/// Says whether a port is somebody's though no socket has it, by protocol, address and number.
type IsTaken = Box<dyn Fn(&str, IpAddr, u16) -> bool>;

/// The ports of one launch. They may be chosen again when it is dropped; by then they are reserved, or not needed.
pub(super) struct PortAllocation {
    all: Arc<Mutex<BTreeSet<u16>>>,
    own: Vec<u16>,
    is_taken: IsTaken,
}

impl PortAllocator {
    /// Begins the choice of a launch.
    pub(super) fn begin(&self, is_taken: impl Fn(&str, IpAddr, u16) -> bool + 'static) -> PortAllocation {
        PortAllocation {
            all: Arc::clone(&self.0),
            own: Vec::new(),
            is_taken: Box::new(is_taken),
        }
    }
}

impl PortAllocation {
    /// A port that is free now and that no other launch has chosen: one of these, or any if they begin with 0.
    ///
    /// # Errors
    /// When the kernel has none.
    pub(super) fn free_port(
        &mut self,
        protocol: &str,
        address: IpAddr,
        ports: RangeInclusive<u16>,
    ) -> io::Result<u16> {
        if *ports.start() > 0 {
            let free = ports
                .into_iter()
                .find(|port| self.take(protocol, address, *port).is_ok());
            return free.ok_or_else(|| io::ErrorKind::AddrInUse.into());
        }
        for _ in 0..MAX_ATTEMPTS {
            match self.take(protocol, address, 0) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                taken => return taken,
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }

    fn take(&mut self, protocol: &str, address: IpAddr, port: u16) -> io::Result<u16> {
        let requested = SocketAddr::new(address, port);
        let bound = if protocol == "udp" {
            UdpSocket::bind(requested)?.local_addr()?
        } else {
            TcpListener::bind(requested)?.local_addr()?
        };
        if (self.is_taken)(protocol, address, bound.port()) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        // A panic elsewhere has left nothing half-done here: every change is one insertion or removal.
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
        let mut choices: Vec<PortAllocation> =
            (0..4).map(|_| chosen.begin(|_, _, port| port % 2 == 0)).collect();
        let mut seen = BTreeSet::new();
        for round in 0..200 {
            let choice = &mut choices[round % 4];
            let port = choice
                .free_port("tcp", std::net::Ipv4Addr::LOCALHOST.into(), 0..=0)
                .unwrap();
            assert!(port % 2 == 1 && seen.insert(port));
        }
        drop(choices);
        assert!(chosen.0.lock().unwrap().is_empty());
    }
}
