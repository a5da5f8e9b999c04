//! Where services answer, out of the keys below the directory of services: for whatever acts on them without DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;

use crate::announce::parse_endpoint_key;
use crate::reachability::{Reachability, bridge_reachability, is_host_local};

/// The directory of the documents about instances, below that of the services.
pub const INSTANCES_DIR: &str = "_instances";

/// Longest text that is taken over from a document, in characters. Engines write no longer ones.
const MAX_TEXT_CHARS: usize = 16 << 10;

/// One port of an instance that can be used. The order does not change when an instance takes the place of another one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceEndpoint {
    /// The port that the instance itself has.
    pub port: u16,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// `host:port`
    pub address: String,
    /// The short id of the instance; empty where nobody tells it.
    pub id: String,
}

/// What is known of an instance but its address. Every text is one that users wrote.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Instance {
    /// The container's own name.
    pub name: String,
    /// Its short id.
    pub id: String,
    /// The name of its host.
    pub host: String,
    /// The network with the bridge that its addresses are on; empty where they count everywhere.
    pub network: String,
    /// Its tags.
    pub tags: Vec<String>,
    /// Its ports.
    pub ports: Vec<InstancePort>,
    /// `healthy`, or why it is not found.
    pub state: String,
    /// The same in words.
    pub reason: String,
}

/// One port of an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct InstancePort {
    /// `ip:port`; empty while there is none.
    pub address: String,
    /// That is on a bridge of its host.
    pub bridge: bool,
}

impl ServiceEndpoint {
    /// What a key below the directory of a service says; none for keys that are something else, and for values that could not
    /// stand in a file of settings.
    pub fn new(name: &str, value: &str) -> Option<Self> {
        let (port, protocol, id) = parse_endpoint_key(name).filter(|_| !name.contains('/'))?;
        let (host, host_port) = value.rsplit_once(':')?;
        let host_port: u16 = host_port.parse().ok()?;
        is_host(host).then(|| Self {
            port,
            protocol: protocol.to_owned(),
            address: format!("{host}:{host_port}"),
            id: sanitize(id.unwrap_or_default()),
        })
    }

    /// Whether another one is the same port at the same address, whoever has it.
    pub fn is_same_endpoint(&self, other: &Self) -> bool {
        (self.port, &self.protocol, &self.address) == (other.port, &other.protocol, &other.address)
    }

    /// The host without the brackets of IPv6, and the port there.
    pub fn host_and_port(&self) -> (&str, u16) {
        let (host, port) = self.address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        (host, port.parse().unwrap_or_default())
    }
}

/// The documents about instances among these files.
pub fn documents<'a>(
    directory: &str,
    entries: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Vec<Instance> {
    let below = format!("{directory}/{INSTANCES_DIR}/");
    let documents = entries.into_iter().filter(|(key, _)| key.starts_with(&below));
    documents.map(|(_, document)| Instance::new(document)).collect()
}

/// The places of all services below `directory`, by their names, with whoever has them.
pub fn services<'a>(
    directory: &str,
    entries: impl IntoIterator<Item = (&'a str, &'a str)>,
    owners: &EndpointOwners<'_>,
) -> BTreeMap<String, Vec<ServiceEndpoint>> {
    let mut services: BTreeMap<String, Vec<ServiceEndpoint>> = BTreeMap::new();
    for (key, value) in entries {
        let below = key.strip_prefix(directory).and_then(|key| key.strip_prefix('/'));
        let Some((service, name)) = below.and_then(|below| below.split_once('/')) else {
            continue;
        };
        if let Some(endpoint) = ServiceEndpoint::new(name, value).filter(|_| !service.starts_with('_')) {
            services.entry(service.to_owned()).or_default().push(endpoint);
        }
    }
    for endpoints in services.values_mut() {
        owners.fill_ids(endpoints);
        endpoints.sort();
        endpoints.dedup();
    }
    services
}

/// Who has which place, by the documents about instances.
#[derive(Debug, Default)]
pub struct EndpointOwners<'a> {
    by_address: BTreeMap<&'a str, Vec<&'a Instance>>,
    by_id: BTreeMap<&'a str, &'a Instance>,
}

impl<'a> EndpointOwners<'a> {
    /// By these documents.
    pub fn new(documents: &'a [Instance]) -> Self {
        let mut owners = Self::default();
        for instance in documents.iter().filter(|instance| !instance.id.is_empty()) {
            owners.by_id.insert(&instance.id, instance);
            for port in &instance.ports {
                let instances = owners.by_address.entry(&port.address).or_default();
                instances.push(instance);
            }
        }
        owners
    }

    /// The instance that a place names.
    pub fn owner_of(&self, endpoint: &ServiceEndpoint) -> Option<&'a Instance> {
        self.by_id.get(endpoint.id.as_str()).copied()
    }

    /// Notes whose the places of a service are that say nothing of it: one that has the address, and no place of its own beside
    /// them. On two hosts several may have one address.
    pub fn fill_ids(&self, endpoints: &mut [ServiceEndpoint]) {
        let with_id = endpoints.iter().filter(|endpoint| !endpoint.id.is_empty());
        let with_id: BTreeSet<ServiceEndpoint> = with_id.cloned().collect();
        for endpoint in endpoints.iter_mut().filter(|endpoint| endpoint.id.is_empty()) {
            let owners = self.by_address.get(endpoint.address.as_str());
            let mut named = owners.into_iter().flatten().map(|instance| ServiceEndpoint {
                id: instance.id.clone(),
                ..endpoint.clone()
            });
            let named = named.find(|named| !with_id.contains(named));
            if let Some(named) = named {
                *endpoint = named;
            }
        }
    }

    /// Whether a place is somebody else's from here: the address of a container counts only on its own host, and this one has the
    /// same subnet.
    pub fn is_shadowed(&self, endpoint: &ServiceEndpoint) -> bool {
        let instance = self.owner_of(endpoint);
        instance.is_some_and(|instance| instance.reachability(&endpoint.address) == Reachability::Shadowed)
    }

    /// Whether it takes more documents to say that: under the own name of a container stand only its keys.
    pub fn needs_more_documents(&self, endpoints: &[ServiceEndpoint]) -> bool {
        let mut unknown = endpoints
            .iter()
            .filter(|endpoint| self.owner_of(endpoint).is_none());
        unknown.any(|endpoint| {
            let address = endpoint.address.parse::<SocketAddr>();
            matches!(address, Ok(SocketAddr::V4(found)) if is_host_local(*found.ip()))
        })
    }
}

impl Instance {
    /// Reads a document. One that cannot be read says nothing.
    pub fn new(document: &str) -> Self {
        let mut instance: Self = serde_json::from_str(document).unwrap_or_default();
        let texts = [
            &mut instance.name,
            &mut instance.id,
            &mut instance.host,
            &mut instance.state,
            &mut instance.reason,
        ];
        for text in texts.into_iter().chain(&mut instance.tags) {
            *text = sanitize(text);
        }
        instance
    }

    /// Whether one of its ports has this address.
    pub fn has_address(&self, address: &str) -> bool {
        self.ports.iter().any(|port| port.address == address)
    }

    /// Where an address of it leads from here.
    fn reachability(&self, address: &str) -> Reachability {
        let mut ports = self.ports.iter();
        let is_bridged = ports.any(|port| port.bridge && port.address == address);
        match address.parse() {
            Ok(SocketAddr::V4(found)) if is_bridged => {
                let reachability = bridge_reachability(&self.network, &[*found.ip()]);
                reachability.first().copied().unwrap_or_default()
            }
            _ => Reachability::Reachable,
        }
    }
}

/// A text that cannot begin a line of its own in whatever it is written into.
pub fn sanitize(text: &str) -> String {
    let chars = text.chars().filter(|c| !c.is_control());
    chars.take(MAX_TEXT_CHARS).collect()
}

/// An address, or a name of letters that names have.
pub fn is_host(host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    if let Some(address) = bare {
        return address.parse::<IpAddr>().is_ok();
    }
    let is_valid = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
    !host.is_empty() && host.bytes().all(is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_endpoint_keys_are_parsed() {
        let entries = [
            ("/s/web/80-tcp", "10.0.0.3:80"),
            ("/s/web/80-tcp.0123", "10.0.0.2:80"),
            ("/s/web/80-tcp.4567", "10.0.0.2:80"),
            ("/s/web/81-tcp", "x; evil:80"),
            ("/s/web/82-tcp", "a\nb:80"),
            ("/s/web/83-tcp", ":80"),
            ("/s/web/84-tcp", "a:b"),
            ("/s/web/notes", "10.0.0.2:80"),
            ("/s/web/more/80-tcp", "10.0.0.2:80"),
            ("/s/_json/80-tcp", "10.0.0.2:80"),
            ("/s/v6/53-udp", "[fd00::1]:53"),
            ("/sx/web/80-tcp", "10.0.0.9:80"),
        ];
        let services = services("/s", entries, &EndpointOwners::default());
        let text = |name: &str| {
            let endpoints = services[name].iter().map(|endpoint| endpoint.address.clone());
            endpoints.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(services.len(), 2);
        assert_eq!(text("web"), "10.0.0.2:80 10.0.0.2:80 10.0.0.3:80");
        assert_eq!(services["v6"][0].host_and_port(), ("fd00::1", 53));
    }

    #[test]
    fn same_address_on_two_hosts_is_two_endpoints() {
        let entries = [
            ("/s/web/80-tcp", "10.0.0.2:80"),
            ("/s/web/80-tcp.bb", "10.0.0.2:80"),
            (
                "/s/_instances/web/aa",
                r#"{"id":"aa","ports":[{"address":"10.0.0.2:80","bridge":true}],"network":"far:1"}"#,
            ),
            (
                "/s/_instances/web/bb",
                r#"{"id":"bb","ports":[{"address":"10.0.0.2:80"}]}"#,
            ),
        ];
        let instances = documents("/s", entries);
        let owners = EndpointOwners::new(&instances);
        let endpoints = &services("/s", entries, &owners)["web"];
        let ids: Vec<&str> = endpoints.iter().map(|endpoint| endpoint.id.as_str()).collect();
        assert_eq!(ids, ["aa", "bb"]);
        // Nothing here has the address.
        assert!(!endpoints.iter().any(|endpoint| owners.is_shadowed(endpoint)));
        let far = r#"{"id":"aa","ports":[{"address":"127.0.0.1:80","bridge":true}],"network":"far:1"}"#;
        let far = [Instance::new(far)];
        let endpoint = |name: &str| ServiceEndpoint::new(name, "127.0.0.1:80").expect("a place");
        assert!(EndpointOwners::new(&far).is_shadowed(&endpoint("80-tcp.aa")));
        assert!(!EndpointOwners::new(&far).is_shadowed(&endpoint("80-tcp.bb")));
    }

    #[test]
    fn instance_documents_are_sanitized() {
        let document =
            r#"{"name":"a\nb","tags":["x","\u0000y"],"ports":[{"port":80,"address":"h:80"}],"new":1}"#;
        let instance = Instance::new(document);
        assert_eq!(
            (instance.name.as_str(), instance.tags.join(" ")),
            ("ab", "x y".to_owned())
        );
        assert!(instance.has_address("h:80") && !instance.has_address("h:8"));
        assert_eq!(Instance::new("{"), Instance::default());
    }
}
