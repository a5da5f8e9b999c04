//! Resolves a host's listen and advertise addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use nix::ifaddrs::getifaddrs;
use tokio::net::lookup_host;

use crate::error::ClusterError;
use crate::membership::join::{DEFAULT_CLUSTER_PORT, source_address_for};

/// Name prefixes of loopback and container interfaces, which other hosts cannot reach.
const INTERNAL_INTERFACE_PREFIXES: [&str; 6] = ["lo", "berth", "docker", "br-", "veth", "virbr"];
/// A host's listen address, and its advertised address and port.
pub(super) struct HostAddresses {
    pub(super) listen: SocketAddr,
    pub(super) address: String,
    pub(super) port: u16,
}

pub(super) fn with_default_port(text: &str, port: u16) -> String {
    let has_port = text
        .rsplit_once(':')
        .is_some_and(|(host, port)| port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']')));
    if has_port {
        text.to_owned()
    } else {
        crate::state::view::host_port(text.trim_start_matches('[').trim_end_matches(']'), port)
    }
}

pub(super) async fn resolve_first_address(endpoints: &[String]) -> Option<SocketAddr> {
    for endpoint in endpoints {
        if let Ok(mut found) = lookup_host(endpoint).await
            && let Some(found) = found.next()
        {
            return Some(found);
        }
    }
    None
}

/// Resolves the listen and advertise addresses. The latter is verified by a connection from another host, not
/// against local interfaces, because it may be behind NAT.
pub(super) async fn resolve(
    listen: &str,
    advertise: &str,
    other: Option<SocketAddr>,
    bridge: &str,
) -> Result<HostAddresses, ClusterError> {
    let interfaces = interfaces();
    let bind_ip: IpAddr = if Path::new("/proc/net/if_inet6").exists() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let split = |text: &str, port: u16| {
        let whole = with_default_port(text, port);
        let (host, port) = whole.rsplit_once(':').unwrap_or((&whole, ""));
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        (host, port.parse::<u16>().unwrap_or(DEFAULT_CLUSTER_PORT))
    };
    let of_interface = |name: &str| {
        interfaces
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, address)| *address)
    };
    let (host, port) = split(listen, DEFAULT_CLUSTER_PORT);
    let address = match host.as_str() {
        // Treat a wildcard address as unset, because the Docker CLI sends one by default.
        "" | "0.0.0.0" | "::" => bind_ip,
        name => of_interface(name).or_else(|| name.parse().ok()).ok_or_else(|| {
            ClusterError::bad_request(format!("--listen-addr {listen:?}: it must be an address of this host"))
        })?,
    };
    let listen = SocketAddr::new(address, port);
    let (host, port) = split(advertise, port);
    if !host.is_empty() {
        let address = of_interface(&host).map_or(host, |address| address.to_string());
        return Ok(HostAddresses { listen, address, port });
    }
    let address = if listen.ip().is_unspecified() {
        detect_advertise_address(other, bridge)?
    } else {
        listen.ip()
    };
    Ok(HostAddresses {
        listen,
        address: address.to_string(),
        port,
    })
}

fn interfaces() -> Vec<(String, IpAddr)> {
    let found = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let address = address
            .as_sockaddr_in()
            .map(|address| IpAddr::V4(address.ip()))
            .or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))?;
        Some((interface.interface_name, address))
    });
    found.collect()
}

/// Whether a local interface has this address. A test bind would not work: with `ip_nonlocal_bind` it always succeeds.
pub(super) fn is_local_address(address: &str) -> bool {
    address
        .parse::<IpAddr>()
        .is_ok_and(|address| address.is_loopback() || interfaces().iter().any(|(_, own)| *own == address))
}

/// The source address of the route to `other`. Without `other`, that of the default route, or else the first
/// external IPv4 address.
pub(super) fn detect_advertise_address(other: Option<SocketAddr>, bridge: &str) -> Result<IpAddr, ClusterError> {
    if let Some(other) = other {
        // Fail if there is no route to `other`, rather than advertise a guessed address to the other hosts.
        return source_address_for(other)
            .map_err(|error| ClusterError::unavailable(format!("this host has no route to {}: {error}", other.ip())));
    }
    let is_internal = |name: &str| {
        name.starts_with(bridge) || INTERNAL_INTERFACE_PREFIXES.iter().any(|inner| name.starts_with(inner))
    };
    let external = interfaces().into_iter().filter(|(name, _)| !is_internal(name));
    let external: Vec<IpAddr> = external.map(|(_, address)| address).collect();
    // Find the source address of the default route by looking up a route to an IP address reserved for
    // documentation. No packet is sent.
    let routed = source_address_for(SocketAddr::from(([203, 0, 113, 1], DEFAULT_CLUSTER_PORT))).ok();
    let found = routed
        .filter(|address| external.contains(address))
        .or_else(|| external.into_iter().find(IpAddr::is_ipv4));
    found.ok_or_else(|| {
        ClusterError::bad_request(
            "this host has no address by which others could reach it: name one with --advertise-addr",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_port_is_added_when_missing() {
        for (text, wanted) in [
            ("192.0.2.1", "192.0.2.1:2377"),
            ("192.0.2.1:5", "192.0.2.1:5"),
            ("2001:db8::1", "[2001:db8::1]:2377"),
            ("[2001:db8::1]", "[2001:db8::1]:2377"),
            ("[2001:db8::1]:5", "[2001:db8::1]:5"),
            ("host", "host:2377"),
        ] {
            assert_eq!(with_default_port(text, DEFAULT_CLUSTER_PORT), wanted);
        }
    }

    #[tokio::test]
    async fn the_advertised_address_need_not_be_on_an_interface() {
        let resolved = |listen, advertise| async move {
            let resolve = resolve(listen, advertise, None, "berth0").await?;
            Ok::<_, ClusterError>((resolve.listen.port(), resolve.address, resolve.port))
        };
        let wanted = |listen, address: &str, port| Ok((listen, address.to_owned(), port));
        assert_eq!(
            resolved("0.0.0.0:2377", "198.51.100.7").await,
            wanted(2377, "198.51.100.7", 2377)
        );
        assert_eq!(
            resolved("127.0.0.1:9", "198.51.100.7:10").await,
            wanted(9, "198.51.100.7", 10)
        );
        assert_eq!(resolved("127.0.0.1:9", "").await, wanted(9, "127.0.0.1", 9));
        assert_eq!(resolved("", "lo").await, wanted(2377, "127.0.0.1", 2377));
        assert!(resolved("nonsense", "").await.is_err());
    }
}
