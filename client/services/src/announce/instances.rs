//! Computes the registration keys of running containers. No I/O except for detecting the host's address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use berth_wire::registration::{RegisteredPort, Registration};

use super::service_settings::{InvalidServiceName, ServiceSettings, task_service};

/// Length of a short container ID.
pub const SHORT_ID_LEN: usize = 12;

/// The supported port protocols.
const PROTOCOLS: [&str; 3] = ["tcp", "udp", "sctp"];

/// An address used to look up the default route. No packet is sent to it.
const ROUTE_PROBE_ADDRESS: &str = "192.0.2.1:9";

/// One container port, registered under either the container's name or its service name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Instance {
    /// The service's primary key, `PREFIX/NAME/PORT-PROTOCOL`.
    pub(super) key: String,
    /// This instance's own key, `PORT-PROTOCOL.ID`, used while another instance holds the service's
    /// `PORT-PROTOCOL` key.
    pub(super) secondary_key: String,
    /// The key's value: the instance's address as `ip:port`.
    pub(super) value: String,
    /// The short container ID.
    pub(super) container: String,
    /// Whether the port is registered under the container's own name rather than its service name.
    pub(super) own_name: bool,
}

impl Instance {
    pub(super) fn keys(&self) -> [&str; 2] {
        [&self.key, &self.secondary_key]
    }
}

/// Parses a key's last segment, `PORT-PROTOCOL` or `PORT-PROTOCOL.ID`; `None` for any other key.
pub fn parse_endpoint_key(name: &str) -> Option<(u16, &str, Option<&str>)> {
    let (name, id) = match name.split_once('.') {
        Some((name, id)) => (name, Some(id)),
        None => (name, None),
    };
    let (port, protocol) = name.split_once('-')?;
    let known = PROTOCOLS.contains(&protocol);
    Some((port.parse().ok().filter(|_| known)?, protocol, id))
}

/// Strips the `.ID` suffix from a `PORT-PROTOCOL.ID` key, giving the service's primary key; `None` for any other key.
pub(super) fn primary_key_of(key: &str) -> Option<&str> {
    let (_, name) = key.rsplit_once('/')?;
    let (_, _, id) = parse_endpoint_key(name)?;
    key.strip_suffix(id?)?.strip_suffix('.')
}

/// Whether a key is a service's primary key (`PORT-PROTOCOL`, without an `.ID` suffix), which passes from one
/// instance to the next.
pub(super) fn is_primary_key(key: &str) -> bool {
    let parsed = key.rsplit_once('/').and_then(|(_, name)| parse_endpoint_key(name));
    parsed.is_some_and(|(_, _, id)| id.is_none())
}

/// Whether other engines may also write the key. Only such keys use compare-and-swap: `prevValue` goes in the
/// URL, and the JSON values of other keys may be too long for it.
pub(super) fn has_multiple_writers(key: &str) -> bool {
    is_primary_key(key) || primary_key_of(key).is_some()
}

/// Lists what to register: each reachable port of each discoverable container, once under the container's
/// name (for a task, its Docker service's) and again under its service name if that differs.
pub(super) fn desired_instances(running: &[Registration], prefix: &str, advertised: Option<&str>) -> Vec<Instance> {
    let mut instances = Vec::new();
    for container in running.iter().filter(|container| container.is_found()) {
        let Some(id) = container.container_id.get(..SHORT_ID_LEN) else {
            continue;
        };
        let base_name = task_service(container).unwrap_or(&container.name);

        for endpoint in &container.endpoints {
            let settings = ServiceSettings::new(container, endpoint.port);
            if settings.is_ignored(&endpoint.protocol) {
                continue;
            }
            let Ok(value) = address_to_register(endpoint, advertised) else {
                continue;
            };

            let service = settings.name().ok().flatten();
            let service = service.filter(|service| *service != base_name);
            for name in [Some(base_name), service].into_iter().flatten() {
                let key = format!("{prefix}/{name}/{}-{}", endpoint.port, endpoint.protocol);
                instances.push(Instance {
                    secondary_key: format!("{key}.{id}"),
                    key,
                    value: value.clone(),
                    container: id.to_owned(),
                    own_name: name == container.name,
                });
            }
        }
    }
    instances
}

/// The invalid service names that containers have requested.
pub(super) fn invalid_service_names(running: &[Registration]) -> BTreeSet<InvalidServiceName> {
    let names = running.iter().flat_map(|container| {
        let endpoints = container.endpoints.iter();
        endpoints.map(|endpoint| ServiceSettings::new(container, endpoint.port))
    });
    names
        .filter(|settings| !settings.has_ignore_setting())
        .filter_map(|settings| settings.name().err())
        .collect()
}

/// Chooses which instance's address goes in a service's primary key (`PORT-PROTOCOL`). In order of
/// preference: a container with the same name as the service, which clients expect there; the key's current
/// holder; an instance that has no `.ID` key.
pub(super) fn choose_primary<'a>(
    instances: &[&'a Instance],
    written: Option<&str>,
    has_secondary_key: impl Fn(&Instance) -> bool,
) -> Option<&'a Instance> {
    let find = |predicate: &dyn Fn(&Instance) -> bool| instances.iter().find(|instance| predicate(instance));
    find(&|instance| instance.own_name)
        .or_else(|| find(&|instance| Some(instance.value.as_str()) == written))
        .or_else(|| find(&|instance| !has_secondary_key(instance)))
        .or_else(|| instances.first())
        .copied()
}

/// The address to register for a container port: where it is published, if this host advertises an address and other
/// hosts can connect there, and otherwise the container's own. Returns the reason as an error if the port is
/// unreachable.
pub(super) fn address_to_register(endpoint: &RegisteredPort, advertised: Option<&str>) -> Result<String, &'static str> {
    let published = advertised.and_then(|host| published_address(&endpoint.published, host));
    let address = match (advertised, published, &endpoint.address) {
        (_, Some(published), _) => published,
        (_, _, Some(own)) => own.clone(),
        (Some(host), _, None) => at_host(host, endpoint.port),
        (None, _, None) => {
            let host =
                default_route_address().ok_or("this host has no address that others reach: set --advertise-host")?;
            SocketAddr::new(host, endpoint.port).to_string()
        }
    };

    match why_unreachable(&address) {
        Some(reason) => Err(reason),
        None => Ok(address),
    }
}

/// Where other hosts connect to a port with these bindings; `None` if none of them serves other hosts.
///
/// The advertised address is preferred, since all hosts reach it, and then another one of its IP family.
fn published_address(bindings: &[SocketAddr], advertised: &str) -> Option<String> {
    let advertised_ip = advertised.parse::<IpAddr>().ok();
    // A host's name may resolve to either family.
    let has_its_family = |binding: &&SocketAddr| advertised_ip.is_none_or(|ip| ip.is_ipv4() == binding.is_ipv4());
    let covers_it = |binding: &&SocketAddr| binding.ip().is_unspecified() || Some(binding.ip()) == advertised_ip;

    let covering = bindings.iter().filter(has_its_family).filter(covers_it);
    if let Some(binding) = covering.min_by_key(|binding| binding.is_ipv6()) {
        return Some(at_host(advertised, binding.port()));
    }

    let routable = bindings.iter().filter(|binding| match binding.ip() {
        ip if ip.is_unspecified() || ip.is_loopback() => false,
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
        IpAddr::V4(_) => true,
    });
    let binding = routable.min_by_key(|binding| (!has_its_family(binding), binding.is_ipv6()))?;
    Some(binding.to_string())
}

fn at_host(host: &str, port: u16) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(host) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Why an address is unreachable from other hosts; `None` if it may be reachable.
pub fn why_unreachable(address: &str) -> Option<&'static str> {
    let (host, _) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let local = host.trim_end_matches('.').to_ascii_lowercase();
    let ip = host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    if host.is_empty() || ip.is_some_and(|ip| ip.is_unspecified()) {
        Some("its address is empty")
    } else if ip.is_some_and(|ip| ip.is_loopback()) || local == "localhost" || local.ends_with(".localhost") {
        Some("its address is loopback, where every host finds only itself")
    } else {
        None
    }
}

/// The source address of this host's default route.
fn default_route_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(ROUTE_PROBE_ADDRESS).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "172.29.0.2:80";

    fn port(address: Option<&str>, bindings: &str) -> RegisteredPort {
        RegisteredPort {
            port: 80,
            protocol: "tcp".to_owned(),
            address: address.map(str::to_owned),
            published: Vec::from_iter(bindings.split_whitespace().map(|text| text.parse().unwrap())),
        }
    }

    #[test]
    fn a_port_is_registered_where_it_accepts_connections() {
        for (bindings, advertised, expected) in [
            ("", "10.0.0.1", OWN),
            ("0.0.0.0:8000 [::]:8000", "10.0.0.1", "10.0.0.1:8000"),
            ("0.0.0.0:8000 [::]:8000", "fd00::1", "[fd00::1]:8000"),
            ("[::]:8006 0.0.0.0:8004", "10.0.0.1", "10.0.0.1:8004"),
            ("[::]:8006 0.0.0.0:8004", "a.example", "a.example:8004"),
            ("[::]:8000", "10.0.0.1", OWN),
            ("0.0.0.0:8000", "fd00::1", OWN),
            ("10.0.0.9:8000", "10.0.0.1", "10.0.0.9:8000"),
            ("10.0.0.9:8000", "a.example", "10.0.0.9:8000"),
            ("[fd00::9]:8000", "10.0.0.1", "[fd00::9]:8000"),
            ("10.0.0.9:8009 10.0.0.1:8001", "10.0.0.1", "10.0.0.1:8001"),
            ("[fd00::9]:8006 10.0.0.9:8004", "10.0.0.1", "10.0.0.9:8004"),
            ("10.0.0.9:8004 [fd00::9]:8006", "fd00::1", "[fd00::9]:8006"),
            ("127.0.0.1:8000 [::1]:8000 [fe80::1]:8000", "10.0.0.1", OWN),
            ("127.0.0.1:8001 0.0.0.0:8000", "10.0.0.1", "10.0.0.1:8000"),
        ] {
            let found = address_to_register(&port(Some(OWN), bindings), Some(advertised));
            assert_eq!(found.as_deref(), Ok(expected), "{bindings} at {advertised}");
        }

        let without_advertised_address = address_to_register(&port(Some(OWN), "0.0.0.0:8000"), None);
        assert_eq!(without_advertised_address.as_deref(), Ok(OWN));
        let in_host_network = address_to_register(&port(None, ""), Some("a.example"));
        assert_eq!(in_host_network.as_deref(), Ok("a.example:80"));
    }

    #[test]
    fn an_address_that_no_other_host_reaches_is_refused() {
        for (endpoint, advertised) in [
            (port(Some(OWN), "0.0.0.0:8000"), Some("127.0.0.1")),
            (port(Some(OWN), "[::]:8000"), Some("::1")),
            (port(Some(OWN), "0.0.0.0:8000"), Some("Localhost.")),
            (port(None, ""), Some("0.0.0.0")),
            (port(Some("[::ffff:127.1.2.3]:80"), ""), None),
            (port(Some("[::]:80"), ""), None),
            (port(Some(":80"), ""), None),
        ] {
            assert!(
                address_to_register(&endpoint, advertised).is_err(),
                "{endpoint:?} {advertised:?}"
            );
        }
    }

    #[test]
    fn secondary_keys_map_to_primary_key() {
        assert_eq!(
            primary_key_of("/services/a.b/80-tcp.0123"),
            Some("/services/a.b/80-tcp")
        );
        assert_eq!(primary_key_of("/services/a.b/80-tcp"), None);
        assert!(is_primary_key("/services/a.b/80-tcp"));
        for other in ["80-tcp.0123", "0123456789ab-80-tcp", "a.example:0123456789ab:80"] {
            assert!(!is_primary_key(&format!("/services/web/{other}")), "{other}");
        }
        assert_eq!(primary_key_of("/services/web/a.example:0123456789ab:80"), None);
    }
}
