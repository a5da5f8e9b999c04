//! Where services answer, out of the keys below the directory of services: for whatever acts on them without DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;

use crate::announce::parse_place;
use crate::reach::{Leads, is_near, on_bridges_of};

/// The directory of the documents about instances, below that of the services.
pub const DOCUMENTS: &str = "_instances";

/// Longest text that is taken over from a document, in characters. Engines write no longer ones.
const LONGEST_TEXT: usize = 16 << 10;

/// One port of an instance that can be used. The order does not change when an instance takes the place of another one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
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

impl Place {
    /// What a key below the directory of a service says; none for keys that are something else, and for values that could not
    /// stand in a file of settings.
    pub fn new(name: &str, value: &str) -> Option<Self> {
        let (port, protocol, id) = parse_place(name).filter(|_| !name.contains('/'))?;
        let (host, host_port) = value.rsplit_once(':')?;
        let host_port: u16 = host_port.parse().ok()?;
        is_host(host).then(|| Self {
            port,
            protocol: protocol.to_owned(),
            address: format!("{host}:{host_port}"),
            id: tame(id.unwrap_or_default()),
        })
    }

    /// Whether another one is the same port at the same address, whoever has it.
    pub fn is_same_place(&self, other: &Self) -> bool {
        (self.port, &self.protocol, &self.address) == (other.port, &other.protocol, &other.address)
    }

    /// The host without the brackets of IPv6, and the port there.
    pub fn parts(&self) -> (&str, u16) {
        let (host, port) = self.address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        (host, port.parse().unwrap_or_default())
    }
}

/// The documents about instances among these files.
pub fn documents<'a>(directory: &str, files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Vec<Instance> {
    let below = format!("{directory}/{DOCUMENTS}/");
    let documents = files.into_iter().filter(|(key, _)| key.starts_with(&below));
    documents.map(|(_, document)| Instance::new(document)).collect()
}

/// The places of all services below `directory`, by their names, with whoever has them.
pub fn services<'a>(
    directory: &str,
    files: impl IntoIterator<Item = (&'a str, &'a str)>,
    holders: &Holders<'_>,
) -> BTreeMap<String, Vec<Place>> {
    let mut services: BTreeMap<String, Vec<Place>> = BTreeMap::new();
    for (key, value) in files {
        let below = key.strip_prefix(directory).and_then(|key| key.strip_prefix('/'));
        let Some((service, name)) = below.and_then(|below| below.split_once('/')) else {
            continue;
        };
        if let Some(place) = Place::new(name, value).filter(|_| !service.starts_with('_')) {
            services.entry(service.to_owned()).or_default().push(place);
        }
    }
    for places in services.values_mut() {
        holders.name(places);
        places.sort();
        places.dedup();
    }
    services
}

/// Who has which place, by the documents about instances.
#[derive(Debug, Default)]
pub struct Holders<'a> {
    by_address: BTreeMap<&'a str, Vec<&'a Instance>>,
    by_id: BTreeMap<&'a str, &'a Instance>,
}

impl<'a> Holders<'a> {
    /// By these documents.
    pub fn new(documents: &'a [Instance]) -> Self {
        let mut holders = Self::default();
        for instance in documents.iter().filter(|instance| !instance.id.is_empty()) {
            holders.by_id.insert(&instance.id, instance);
            for port in &instance.ports {
                let there = holders.by_address.entry(&port.address).or_default();
                there.push(instance);
            }
        }
        holders
    }

    /// The instance that a place names.
    pub fn of(&self, place: &Place) -> Option<&'a Instance> {
        self.by_id.get(place.id.as_str()).copied()
    }

    /// Notes whose the places of a service are that say nothing of it: one that has the address, and no place of its own beside
    /// them. On two hosts several may have one address.
    pub fn name(&self, places: &mut [Place]) {
        let beside = places.iter().filter(|place| !place.id.is_empty());
        let beside: BTreeSet<Place> = beside.cloned().collect();
        for place in places.iter_mut().filter(|place| place.id.is_empty()) {
            let holders = self.by_address.get(place.address.as_str());
            let mut named = holders.into_iter().flatten().map(|instance| Place {
                id: instance.id.clone(),
                ..place.clone()
            });
            let named = named.find(|named| !beside.contains(named));
            if let Some(named) = named {
                *place = named;
            }
        }
    }

    /// Whether a place is somebody else's from here: the address of a container counts only on its own host, and this one has the
    /// same subnet.
    pub fn is_strangers(&self, place: &Place) -> bool {
        let instance = self.of(place);
        instance.is_some_and(|instance| instance.leads(&place.address) == Leads::ToAnother)
    }

    /// Whether it takes more documents to say that: under the own name of a container stand only its keys.
    pub fn lack(&self, places: &[Place]) -> bool {
        let mut unknown = places.iter().filter(|place| self.of(place).is_none());
        unknown.any(|place| {
            let address = place.address.parse::<SocketAddr>();
            matches!(address, Ok(SocketAddr::V4(found)) if is_near(*found.ip()))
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
            *text = tame(text);
        }
        instance
    }

    /// Whether one of its ports has this address.
    pub fn is_at(&self, address: &str) -> bool {
        self.ports.iter().any(|port| port.address == address)
    }

    /// Where an address of it leads from here.
    fn leads(&self, address: &str) -> Leads {
        let mut ports = self.ports.iter();
        let is_bridged = ports.any(|port| port.bridge && port.address == address);
        match address.parse() {
            Ok(SocketAddr::V4(found)) if is_bridged => {
                let leads = on_bridges_of(&self.network, &[*found.ip()]);
                leads.first().copied().unwrap_or_default()
            }
            _ => Leads::ToIt,
        }
    }
}

/// A text that cannot begin a line of its own in whatever it is written into.
pub fn tame(text: &str) -> String {
    let letters = text.chars().filter(|letter| !letter.is_control());
    letters.take(LONGEST_TEXT).collect()
}

/// An address, or a name of letters that names have.
pub fn is_host(host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    if let Some(address) = bare {
        return address.parse::<IpAddr>().is_ok();
    }
    let fits = |letter: u8| letter.is_ascii_alphanumeric() || b"-_.".contains(&letter);
    !host.is_empty() && host.bytes().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_places_are_places() {
        let files = [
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
        let services = services("/s", files, &Holders::default());
        let text = |name: &str| {
            let places = services[name].iter().map(|place| place.address.clone());
            places.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(services.len(), 2);
        assert_eq!(text("web"), "10.0.0.2:80 10.0.0.2:80 10.0.0.3:80");
        assert_eq!(services["v6"][0].parts(), ("fd00::1", 53));
    }

    #[test]
    fn one_address_on_two_hosts_is_two_places() {
        let files = [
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
        let told = documents("/s", files);
        let holders = Holders::new(&told);
        let places = &services("/s", files, &holders)["web"];
        let ids: Vec<&str> = places.iter().map(|place| place.id.as_str()).collect();
        assert_eq!(ids, ["aa", "bb"]);
        // Nothing here has the address.
        assert!(!places.iter().any(|place| holders.is_strangers(place)));
        let far = r#"{"id":"aa","ports":[{"address":"127.0.0.1:80","bridge":true}],"network":"far:1"}"#;
        let far = [Instance::new(far)];
        let place = |name: &str| Place::new(name, "127.0.0.1:80").expect("a place");
        assert!(Holders::new(&far).is_strangers(&place("80-tcp.aa")));
        assert!(!Holders::new(&far).is_strangers(&place("80-tcp.bb")));
    }

    #[test]
    fn documents_are_texts_of_users() {
        let document =
            r#"{"name":"a\nb","tags":["x","\u0000y"],"ports":[{"port":80,"address":"h:80"}],"new":1}"#;
        let instance = Instance::new(document);
        assert_eq!(
            (instance.name.as_str(), instance.tags.join(" ")),
            ("ab", "x y".to_owned())
        );
        assert!(instance.is_at("h:80") && !instance.is_at("h:8"));
        assert_eq!(Instance::new("{"), Instance::default());
    }
}
