//! Services elsewhere that containers can be linked to. The engine does not know how they are found.

use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::pin::Pin;

use berth_exec::RelaySocket;
use berth_plan::{Protocol, ServicePort};
use berth_relay::SlotPool;
use serde::{Deserialize, Serialize};

use crate::model::network_failure::NetworkFailure;

/// Services that one container may be linked to; more are refused. Each has an address of its own.
const MAX_SERVICES: u8 = 64;

/// Ports of a linked service, each with a socket of the engine; a service with more is refused.
const MAX_PORTS: usize = 64;

/// Whoever knows where services run.
pub trait Services: Debug + Send + Sync {
    /// Waits until it is known which there are, but not for long.
    fn wait_until_loaded(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// The ports of a service, as its containers number them; none if there is no such service.
    fn ports(&self, service: &str) -> Vec<(u16, Protocol)>;

    /// Leads what comes on a socket to the service, until the future is dropped; each client takes one of the places. It is called in
    /// the context of a Tokio runtime.
    fn proxy(
        &self,
        port: ServicePort,
        socket: RelaySocket,
        slots: SlotPool,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// A service that a container is linked to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkedService {
    /// Where the container finds it: an address of its own loopback interface.
    pub address: Ipv4Addr,
    /// The ports that it had when the container was made.
    pub ports: Vec<(u16, Protocol)>,
}

impl LinkedService {
    /// One of several that a container is linked to, which are numbered from 0.
    pub(crate) fn new(number: usize, mut ports: Vec<(u16, Protocol)>) -> Result<Self, NetworkFailure> {
        let octet = u8::try_from(number + 1)
            .ok()
            .filter(|octet| *octet <= MAX_SERVICES);
        let octet = octet.ok_or(NetworkFailure::Refused(
            "too many links to services of other hosts: the limit is 64",
        ))?;
        ports.sort_unstable();
        ports.dedup();
        if ports.len() > MAX_PORTS {
            return Err(NetworkFailure::Refused(
                "the linked service has too many ports: the limit is 64",
            ));
        }
        Ok(Self {
            address: Ipv4Addr::new(127, 0, 12, octet),
            ports,
        })
    }

    /// Those that it had, and those that it has now.
    pub(crate) fn all_ports(&self, now: Vec<(u16, Protocol)>) -> Vec<(u16, Protocol)> {
        let mut ports = now;
        ports.extend(&self.ports);
        ports.sort_unstable();
        ports.dedup();
        ports.truncate(MAX_PORTS);
        ports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_and_port_limits_are_enforced() {
        let ports = |count: u16| (1..=count).map(|port| (port, Protocol::Tcp)).collect();
        let linked = LinkedService::new(63, ports(64)).expect("the last one");
        assert_eq!(linked.address, Ipv4Addr::new(127, 0, 12, 64));
        assert_eq!(
            linked
                .all_ports(vec![(1, Protocol::Tcp), (1, Protocol::Udp)])
                .len(),
            64
        );
        assert!(LinkedService::new(64, ports(1)).is_err());
        assert!(LinkedService::new(0, ports(65)).is_err());
    }
}
