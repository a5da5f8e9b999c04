//! The addresses that a deployer's downloads must not reach. The daemon fetches as root of a host, which the services
//! on its loopback and a cloud's metadata service trust.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

/// The addresses of metadata services that are not link-local: those of AWS for IPv6, and of Alibaba Cloud.
const METADATA_ADDRESSES: [&str; 2] = ["fd00:ec2::254", "100.100.100.200"];

/// The networks of the hosts and their containers, with the exceptions of the engine's settings.
#[derive(Debug, Clone, Default)]
pub struct Fence {
    /// Each has an address and the length of its prefix.
    pub networks: Vec<(IpAddr, u8)>,
    /// Whether the registries and mirrors that the engine's settings name are open, wherever they are.
    pub admits_registries: bool,
}

impl Fence {
    /// Fails if a name leads to any address inside. The caller must connect to these very addresses, since the next
    /// lookup may give others.
    pub(crate) fn check(&self, host: &str, addresses: &[SocketAddr]) -> io::Result<()> {
        if addresses.iter().any(|address| self.encloses(address.ip())) {
            return Err(io::Error::other(format!(
                "{host} is an address of a host or container, or link-local, which a deployer's downloads may not \
                 reach. An admin can open a registry there with --insecure-registry or --registry-mirror"
            )));
        }
        Ok(())
    }

    fn encloses(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let is_special = match address {
            IpAddr::V4(address) => address.is_link_local() || address.octets()[0] == 0,
            IpAddr::V6(address) => address.is_unicast_link_local() || address.is_unspecified(),
        };
        let has_address = |&(first, length)| IpNet::new(first, length).is_ok_and(|network| network.contains(&address));

        is_special
            || address.is_loopback()
            || METADATA_ADDRESSES.iter().any(|known| known.parse() == Ok(address))
            || self.networks.iter().any(has_address)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_outside_the_cluster_are_open() {
        let fence = Fence {
            networks: vec![("10.0.0.1".parse().unwrap(), 32), ("172.17.0.0".parse().unwrap(), 16)],
            admits_registries: false,
        };
        for (address, is_enclosed) in [
            ("127.0.0.2", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("0.0.0.0", true),
            ("::", true),
            ("169.254.0.1", true),
            ("fe80::1", true),
            ("10.0.0.1", true),
            ("::ffff:172.17.0.2", true),
            ("10.0.0.2", false),
            ("192.0.2.1", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(fence.encloses(address.parse().unwrap()), is_enclosed, "{address}");
        }
    }
}
