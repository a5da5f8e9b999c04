//! Checks whether a container's registered address is reachable from this host. A bridge address is only
//! valid on its own host; elsewhere it may be unroutable or belong to another container.

#[cfg(target_os = "linux")]
mod routes;

use std::net::Ipv4Addr;

#[cfg(target_os = "linux")]
pub(crate) use berth_linux::identity::boot_id;
#[cfg(target_os = "linux")]
pub(crate) use routes::reachability_of_each;
#[cfg(target_os = "linux")]
pub use routes::{is_local_or_bridge_address, own_network_namespace_id};
#[cfg(not(target_os = "linux"))]
pub use without_routes::*;

/// Whether this host can connect to a service instance at its registered address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reachability {
    /// Connections from this host to the address reach the intended service instance.
    #[default]
    Reachable,
    /// There is no specific route to the address.
    NoRoute,
    /// The address also lies in one of this host's own networks, so connections to it would reach the wrong
    /// destination.
    Shadowed,
}

/// Checks whether this host can reach each of `addresses`, which are on a bridge in the network namespace
/// `network`. Results are in input order.
pub fn bridge_reachability(network: &str, addresses: &[Ipv4Addr]) -> Vec<Reachability> {
    reachability_of_each(&Vec::from_iter(addresses.iter().map(|address| (network, *address))))
}

/// Explains why an instance is unreachable from this host, and how to fix it.
pub fn unreachable_message(host: &str, address: &str) -> String {
    let host = if host.is_empty() { "its own host" } else { host };
    format!("only {host} reaches {address}: publish the port there, and give that engine --advertise-host")
}

/// Another system has no containers of its own, and its routes are not asked. That is as on Linux without `/proc`.
#[cfg(not(target_os = "linux"))]
mod without_routes {
    use std::net::Ipv4Addr;

    use super::Reachability;

    pub(crate) fn boot_id() -> Option<String> {
        None
    }

    /// Empty, as for any unknown namespace.
    pub fn own_network_namespace_id() -> &'static str {
        ""
    }

    /// Leaves it to a connection to find out.
    pub(crate) fn reachability_of_each(pairs: &[(&str, Ipv4Addr)]) -> Vec<Reachability> {
        vec![Reachability::Reachable; pairs.len()]
    }

    /// Never.
    pub fn is_local_or_bridge_address(_address: Ipv4Addr) -> bool {
        false
    }
}
