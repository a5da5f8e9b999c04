//! Whether a container is reached from here at the address that its engine tells. That is one on a bridge, and counts only on its
//! own host: elsewhere nobody has it, or another container.

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;

use berth_netlink::ways::{Way, ways_to};

/// Another one after each start of the kernel, and the same for all that runs on it.
const KERNEL: &str = "/proc/sys/kernel/random/boot_id";

/// The network namespace of this process.
const NAMESPACE: &str = "/proc/self/ns/net";

/// Where an address leads from here.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Leads {
    /// To the instance that is registered there.
    #[default]
    ToIt,
    /// Nowhere: nobody has made a route to it.
    Nowhere,
    /// To whatever has that address here.
    ToAnother,
}

/// Names the network that this process is in among those of all hosts, as `KERNEL:NAMESPACE`; empty where there is no /proc.
pub fn own_network() -> &'static str {
    static OWN: OnceLock<String> = OnceLock::new();
    OWN.get_or_init(|| {
        let kernel = std::fs::read_to_string(KERNEL).ok();
        let namespace = std::fs::metadata(NAMESPACE).ok();
        kernel
            .zip(namespace)
            .map_or_else(String::new, |(kernel, namespace)| {
                format!("{}:{}", kernel.trim(), namespace.ino())
            })
    })
}

/// Where addresses lead that are on bridges of a network, in their order.
pub fn on_bridges_of(network: &str, addresses: &[Ipv4Addr]) -> Vec<Leads> {
    let own = own_network();
    if network.is_empty() || own.is_empty() || network == own || addresses.is_empty() {
        return vec![Leads::ToIt; addresses.len()];
    }
    match ways_to(addresses) {
        Ok(ways) => ways.into_iter().map(|way| by_way(way, network, own)).collect(),
        Err(error) => {
            tracing::debug!(%error, "the ways to containers of other hosts are unknown");
            vec![Leads::ToIt; addresses.len()]
        }
    }
}

/// Whether an address is on a bridge of this host, where its own containers are, or that of the host itself.
pub fn is_near(address: Ipv4Addr) -> bool {
    ways_to(&[address]).is_ok_and(|ways| matches!(ways.as_slice(), [Way::Bridge | Way::Own]))
}

fn by_way(way: Way, network: &str, own: &str) -> Leads {
    let kernel = |network: &str| network.split(':').next().map(str::to_owned);
    match way {
        Way::Route => Leads::ToIt,
        Way::Default => Leads::Nowhere,
        // This process is in a container, and the other one beside it.
        Way::Neighbour if kernel(network) == kernel(own) => Leads::ToIt,
        Way::Own | Way::Bridge | Way::Neighbour => Leads::ToAnother,
    }
}

/// Why an instance is not reached from here, and what helps.
pub fn why_not(host: &str, address: &str) -> String {
    let host = if host.is_empty() { "its own host" } else { host };
    format!("only {host} reaches {address}: publish the port there, and give that engine --advertise-host")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_on_a_bridge_counts_on_its_own_host() {
        let (own, neighbour, other) = ("a:1", "a:2", "b:1");
        for (way, network, wanted) in [
            (Way::Bridge, other, Leads::ToAnother),
            (Way::Bridge, neighbour, Leads::ToAnother),
            (Way::Own, other, Leads::ToAnother),
            (Way::Default, other, Leads::Nowhere),
            (Way::Route, other, Leads::ToIt),
            (Way::Neighbour, other, Leads::ToAnother),
            (Way::Neighbour, neighbour, Leads::ToIt),
        ] {
            assert_eq!(by_way(way, network, own), wanted, "{way:?} {network}");
        }
        let address = [Ipv4Addr::new(192, 0, 2, 1)];
        assert_eq!(on_bridges_of(own_network(), &address), [Leads::ToIt]);
        assert_eq!(on_bridges_of("", &address), [Leads::ToIt]);
        assert_ne!(on_bridges_of("b:1", &[Ipv4Addr::LOCALHOST]), [Leads::ToIt]);
    }
}
