//! Hidden documents for people and for programs that ask why: each instance of a service in whatever state it is, and the last
//! changes of each service.

use std::collections::BTreeMap;

use berth_wire::registration::{RegisteredPort, Registration};
use serde::{Deserialize, Serialize};

use super::instances::{SHORT_ID, address};
use super::known_keys::Write;
use super::layouts::{HostSettings, OwnKey};
use super::metadata::InstanceMetadata;
use super::service_settings::ServiceSettings;

/// The directory of the instances, below that of the services.
pub const INSTANCES: &str = "_instances";

/// The directory of the lists of changes.
pub const CHANGES: &str = "_changes";

/// Changes that a list holds; older ones go.
const MAX_CHANGES: usize = 20;

/// Ports that a document tells, some 70 bytes each. Programs that speak with media publish thousands; of those beyond it only the
/// keys are there.
const MAX_PORTS: usize = 1000;

/// The state of an instance that serves.
pub const HEALTHY: &str = "healthy";

/// The state of one that its own settings keep out. Nothing else that they say is told.
const IGNORED: &str = "ignored";

/// The state of an instance that does not run any more; only changes have it.
const STOPPED: &str = "stopped";

/// `PREFIX/_instances/SERVICE/ID`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceDocument {
    /// The name of the service.
    pub service: String,
    /// The container's own name.
    pub name: String,
    /// Its short id.
    pub id: String,
    /// The name of its host.
    pub host: String,
    /// The URL of its engine's API, if that listens for others.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub engine: String,
    /// Names the network with the bridges that its addresses are on; empty where none is on a bridge, and from older engines.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub network: String,
    /// The image as the client named it.
    pub image: String,
    /// Its tags.
    pub tags: Vec<String>,
    /// Its attributes.
    pub attributes: BTreeMap<String, String>,
    /// Its ports.
    pub ports: Vec<PortDocument>,
    /// `healthy`, or why it is not found.
    pub state: String,
    /// The same in words.
    pub reason: String,
    /// RFC 3339.
    pub since: String,
}

/// A port of an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortDocument {
    /// Its number in the container.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// `ip:port`; empty while there is none.
    pub address: String,
    /// That is on a bridge of its host, and counts only there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bridge: bool,
    /// `ip:port` on the bridge, where `address` is the published one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub direct: String,
}

/// What happened to an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// RFC 3339.
    pub time: String,
    /// The container's own name.
    pub name: String,
    /// Its short id.
    pub id: String,
    /// The name of its host.
    pub host: String,
    /// The state since then.
    pub state: String,
    /// Why, in words.
    pub reason: String,
}

/// The documents of all containers, one for each service that a container belongs to.
pub(super) fn instance_documents(
    registered: &[Registration],
    host_settings: HostSettings<'_>,
) -> Vec<OwnKey> {
    let documents = registered.iter().flat_map(|container| {
        let services = services_of(container).into_iter();
        services
            .filter_map(move |(service, endpoints)| document(container, service, &endpoints, host_settings))
    });
    documents.collect()
}

/// The services that a container belongs to, each with its ports there.
fn services_of(container: &Registration) -> BTreeMap<&str, Vec<&RegisteredPort>> {
    let mut services: BTreeMap<&str, Vec<&RegisteredPort>> = BTreeMap::new();
    for endpoint in &container.endpoints {
        let name = ServiceSettings::new(container, endpoint.port).name();
        let service = name.ok().flatten().unwrap_or(&container.name);
        services.entry(service).or_default().push(endpoint);
    }
    services
}

/// What documents about a container leave out, in words.
pub(super) fn omissions(container: &Registration) -> Vec<String> {
    let services = services_of(container).into_values();
    let texts = services.filter_map(|endpoints| {
        let first = endpoints.first()?;
        let mut texts = InstanceMetadata::from_settings(&ServiceSettings::new(container, first.port)).omitted;
        texts.extend(port_limit_warning(&endpoints));
        Some(texts)
    });
    texts.flatten().collect()
}

fn port_limit_warning(endpoints: &[&RegisteredPort]) -> Option<String> {
    let count = endpoints.len();
    (count > MAX_PORTS).then(|| format!("of its {count} ports only {MAX_PORTS} are told with name and tags"))
}

fn document(
    container: &Registration,
    service: &str,
    endpoints: &[&RegisteredPort],
    host_settings: HostSettings<'_>,
) -> Option<OwnKey> {
    let id = container.container_id.get(..SHORT_ID)?;
    let texts = InstanceMetadata::from_settings(&ServiceSettings::new(container, endpoints.first()?.port));
    let (state, mut reason) = state(container, endpoints, host_settings);
    if state == HEALTHY {
        let notes = texts.omitted.iter().cloned().chain(port_limit_warning(endpoints));
        let notes = Some(reason)
            .filter(|reason| !reason.is_empty())
            .into_iter()
            .chain(notes);
        reason = notes.collect::<Vec<_>>().join("; ");
    }
    let ports = endpoints.iter().take(MAX_PORTS);
    let ports: Vec<PortDocument> = ports
        .map(|endpoint| port(container, endpoint, host_settings))
        .collect();
    let attributes = texts.attributes.into_iter();
    let mut document = InstanceDocument {
        service: service.to_owned(),
        name: container.name.clone(),
        id: id.to_owned(),
        host: host_settings.hostname.to_owned(),
        engine: host_settings.engine.to_owned(),
        network: if ports.iter().any(|port| port.bridge || !port.direct.is_empty()) {
            host_settings.network.to_owned()
        } else {
            String::new()
        },
        image: container.image.clone(),
        tags: texts.tags,
        attributes: attributes.map(|(name, value)| (name, value.to_owned())).collect(),
        ports,
        state,
        reason,
        since: container.since.clone(),
    };
    if document.state == IGNORED {
        document.tags.clear();
        document.attributes.clear();
    }
    Some(OwnKey {
        key: format!("{}/{INSTANCES}/{service}/{id}", host_settings.prefix),
        value: serde_json::to_string(&document).ok()?,
        container: id.to_owned(),
    })
}

fn port(
    container: &Registration,
    endpoint: &RegisteredPort,
    host_settings: HostSettings<'_>,
) -> PortDocument {
    let address = known_address(container, endpoint, host_settings).unwrap_or_default();
    let direct = endpoint
        .address
        .clone()
        .filter(|own| *own != address && !host_settings.network.is_empty());
    PortDocument {
        direct: direct.unwrap_or_default(),
        port: endpoint.port,
        protocol: endpoint.protocol.clone(),
        // A process that is no container says itself where it is reached, and is in no network of an engine.
        bridge: !host_settings.network.is_empty() && endpoint.address.as_ref() == Some(&address),
        address,
    }
}

/// None for a container that has no address at the moment.
fn known_address(
    container: &Registration,
    endpoint: &RegisteredPort,
    host_settings: HostSettings<'_>,
) -> Option<String> {
    let has_one = container.is_found() || endpoint.address.is_some();
    let address = has_one.then(|| address(endpoint, host_settings.advertised))?;
    address.ok()
}

/// The state of an instance, and why it is so.
fn state(
    container: &Registration,
    endpoints: &[&RegisteredPort],
    host_settings: HostSettings<'_>,
) -> (String, String) {
    let settings = |endpoint: &&&RegisteredPort| ServiceSettings::new(container, endpoint.port);
    let mut offered = endpoints
        .iter()
        .filter(|endpoint| !settings(endpoint).is_ignored())
        .peekable();
    if offered.peek().is_none() {
        return (IGNORED.to_owned(), "SERVICE_IGNORE is set".to_owned());
    }
    if !container.is_found() {
        return (container.state.as_str().to_owned(), container.reason.clone());
    }
    let refused_name = offered
        .clone()
        .find_map(|endpoint| settings(&endpoint).name().err());
    let mut problem = None;
    for endpoint in offered {
        match address(endpoint, host_settings.advertised) {
            Ok(_) => {
                let warning = refused_name.map(|refused| {
                    let (name, reason) = (refused.name, refused.reason);
                    format!("found under its own name only: {name:?} cannot be a service, for {reason}")
                });
                return (HEALTHY.to_owned(), warning.unwrap_or_default());
            }
            Err(reason) => problem = problem.or(Some(reason)),
        }
    }
    ("refused".to_owned(), problem.unwrap_or_default().to_owned())
}

/// What writes say about the instances below a prefix, by the keys of the lists that it belongs into.
pub(super) fn changes(prefix: &str, writes: &[&Write], now: &str) -> BTreeMap<String, Vec<Change>> {
    let mut changes: BTreeMap<String, Vec<Change>> = BTreeMap::new();
    let directory = format!("{prefix}/{INSTANCES}/");
    for write in writes {
        let Some((service, _)) = write
            .key
            .strip_prefix(&directory)
            .and_then(|key| key.split_once('/'))
        else {
            continue;
        };
        let document = |text: &Option<String>| -> Option<InstanceDocument> {
            serde_json::from_str(text.as_deref()?).ok()
        };
        let (before, after) = (document(&write.from), document(&write.to));
        let moment = |document: &InstanceDocument| (document.state.clone(), document.since.clone());
        if before.as_ref().map(moment) == after.as_ref().map(moment) {
            continue;
        }
        let Some(instance) = after.or_else(|| {
            before.map(|gone| InstanceDocument {
                state: STOPPED.to_owned(),
                reason: writes
                    .iter()
                    .filter(|other| other.key.starts_with(&directory))
                    .filter_map(|other| document(&other.to))
                    .find(|other| other.id == gone.id && other.name != gone.name)
                    .map_or_else(
                        || "it does not run any more".to_owned(),
                        |other| format!("it was renamed to {}", other.name),
                    ),
                ..gone
            })
        }) else {
            continue;
        };
        let list = changes
            .entry(format!("{prefix}/{CHANGES}/{service}"))
            .or_default();
        list.push(Change {
            time: now.to_owned(),
            name: instance.name,
            id: instance.id,
            host: instance.host,
            state: instance.state,
            reason: instance.reason,
        });
    }
    changes
}

/// A list with these changes in front, the last one first. What is no list is begun anew.
pub(super) fn with_changes(list: Option<&str>, changes: &[Change]) -> String {
    let old: Vec<Change> = list
        .and_then(|list| serde_json::from_str(list).ok())
        .unwrap_or_default();
    let all: Vec<&Change> = changes.iter().rev().chain(&old).take(MAX_CHANGES).collect();
    serde_json::to_string(&all).unwrap_or_default()
}
