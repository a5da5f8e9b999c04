//! Asks Linux's routing table about bridge addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::OnceLock;

use berth_linux::identity::{boot_id, network_namespace};
use berth_linux::netlink::route_lookup::{RouteKind, routes_to};
use berth_wire::maps::CollectMap as _;

use super::Reachability;

/// Globally unique ID of this process's network namespace, as `BOOT_ID:INODE`; empty if `/proc` is unavailable.
pub fn own_network_namespace_id() -> &'static str {
    static OWN_NAMESPACE_ID: OnceLock<String> = OnceLock::new();
    OWN_NAMESPACE_ID.get_or_init(|| match boot_id().zip(network_namespace()) {
        Some((kernel, namespace)) => format!("{}:{namespace}", kernel.trim()),
        None => String::new(),
    })
}

/// Checks whether this host can reach each address, which is on a bridge in the network namespace before it. Results are
/// in input order.
pub(crate) fn reachability_of_each(pairs: &[(&str, Ipv4Addr)]) -> Vec<Reachability> {
    let own = own_network_namespace_id();
    let is_foreign = |network: &str| !network.is_empty() && !own.is_empty() && network != own;

    // The bridges of most hosts use the same addresses.
    let foreign = pairs.iter().filter(|(network, _)| is_foreign(network));
    let routes = look_up(BTreeSet::from_iter(foreign.map(|(_, address)| *address)));

    let judge = |(network, address): &(&str, Ipv4Addr)| match routes.get(address) {
        Some(route) if is_foreign(network) => classify_route(*route, network, own),
        Some(_) | None => Reachability::Reachable,
    };
    pairs.iter().map(judge).collect()
}

/// Empty if the kernel cannot be asked.
fn look_up(addresses: BTreeSet<Ipv4Addr>) -> BTreeMap<Ipv4Addr, RouteKind> {
    if addresses.is_empty() {
        return BTreeMap::new();
    }

    let addresses = Vec::from_iter(addresses);
    let routes = routes_to(&addresses)
        .inspect_err(|error| tracing::debug!(%error, "cannot look up routes to containers on other hosts"));
    addresses.into_iter().zip(routes.unwrap_or_default()).collect_map()
}

/// Whether an address belongs to this host or to one of its container bridges.
pub fn is_local_or_bridge_address(address: Ipv4Addr) -> bool {
    routes_to(&[address]).is_ok_and(|routes| matches!(routes.as_slice(), [RouteKind::Bridge | RouteKind::Local]))
}

fn classify_route(route: RouteKind, network: &str, own: &str) -> Reachability {
    let kernel = |network: &str| network.split(':').next().map(str::to_owned);
    match route {
        RouteKind::Explicit => Reachability::Reachable,
        RouteKind::Default => Reachability::NoRoute,
        // A directly connected route on the same kernel means that this process runs in a container on the
        // target's bridge.
        RouteKind::OnLink if kernel(network) == kernel(own) => Reachability::Reachable,
        RouteKind::Local | RouteKind::Bridge | RouteKind::OnLink => Reachability::Shadowed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reachability::bridge_reachability;

    #[test]
    fn bridge_address_is_valid_only_on_its_own_host() {
        let (own, neighbour, other) = ("a:1", "a:2", "b:1");
        for (route, network, wanted) in [
            (RouteKind::Bridge, other, Reachability::Shadowed),
            (RouteKind::Bridge, neighbour, Reachability::Shadowed),
            (RouteKind::Local, other, Reachability::Shadowed),
            (RouteKind::Default, other, Reachability::NoRoute),
            (RouteKind::Explicit, other, Reachability::Reachable),
            (RouteKind::OnLink, other, Reachability::Shadowed),
            (RouteKind::OnLink, neighbour, Reachability::Reachable),
        ] {
            assert_eq!(classify_route(route, network, own), wanted, "{route:?} {network}");
        }
        let address = [Ipv4Addr::new(192, 0, 2, 1)];
        assert_eq!(
            bridge_reachability(own_network_namespace_id(), &address),
            [Reachability::Reachable]
        );
        assert_eq!(bridge_reachability("", &address), [Reachability::Reachable]);
        assert_ne!(
            bridge_reachability("b:1", &[Ipv4Addr::LOCALHOST]),
            [Reachability::Reachable]
        );
    }
}
