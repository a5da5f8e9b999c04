//! The interface to remote services that containers can link to. Discovery is implemented outside the engine.

use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::pin::Pin;

use berth_exec::RelaySocket;
use berth_plan::{Protocol, ServicePort};
use berth_relay::SlotPool;
use serde::{Deserialize, Serialize};

use crate::model::network_failure::NetworkFailure;

/// Limit on service links per container; each gets its own loopback address.
const MAX_SERVICES: u8 = 64;

/// Limit on a linked service's ports, since each needs a socket in the engine.
const MAX_PORTS: usize = 64;

/// Discovers and proxies remote services.
pub trait RemoteServices: Debug + Send + Sync {
    /// Waits briefly for the list of services to load.
    fn wait_until_loaded(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// A service's container ports; empty if there is no such service.
    fn ports(&self, service: &str) -> Vec<(u16, Protocol)>;

    /// Returns a future that proxies a container's `socket` to a remote service until dropped. `slots` limits the
    /// concurrent clients. Called within a Tokio runtime.
    fn proxy(
        &self,
        container: &str,
        port: ServicePort,
        socket: RelaySocket,
        slots: SlotPool,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// A service that a container is linked to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkedService {
    /// The service's address on the container's loopback interface.
    pub address: Ipv4Addr,
    /// The ports that the linked service had when the linking container was created.
    pub ports: Vec<(u16, Protocol)>,
}

impl LinkedService {
    /// Creates a link to a service on another host. `number` is its zero-based index among the container's
    /// service links.
    pub(crate) fn new(number: usize, mut ports: Vec<(u16, Protocol)>) -> Result<Self, NetworkFailure> {
        let octet = u8::try_from(number + 1).ok().filter(|octet| *octet <= MAX_SERVICES);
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

    /// Merges the ports saved with this link and the service's current ports, `now`.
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
        assert_eq!(linked.all_ports(vec![(1, Protocol::Tcp), (1, Protocol::Udp)]).len(), 64);
        assert!(LinkedService::new(64, ports(1)).is_err());
        assert!(LinkedService::new(0, ports(65)).is_err());
    }
}
