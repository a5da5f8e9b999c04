//! JSON metadata in hidden (`_`-prefixed) store keys, for diagnostics such as `berth why`: one document per
//! service instance in any state, and a log of each service's recent changes.

use std::collections::BTreeMap;

use berth_wire::maps::CollectMap as _;
use berth_wire::registration::details::{CheckState, Details, STATE_MAINTENANCE};
use berth_wire::registration::{RegisteredPort, Registration};
use serde::{Deserialize, Serialize};

use super::instances::{SHORT_ID_LEN, address_to_register};
use super::known_keys::KeyWrite;
use super::layouts::{HostSettings, SingleWriterKey};
use super::metadata::InstanceMetadata;
use super::port_settings::{PortSettings, differing_settings, separately_named_ports};
use super::private_attributes::{has_private_attributes, omitted_private_attributes};
use super::service_settings::{ServiceSettings, task_service};

/// Subdirectory of the services prefix that holds each service instance's JSON metadata.
pub const INSTANCES_SUBDIR: &str = "_instances";

/// Subdirectory of the services prefix that holds each service's change log.
pub const CHANGE_LOG_SUBDIR: &str = "_changes";

/// Maximum number of entries in a service's log of instance state changes; older ones are dropped.
const MAX_CHANGE_LOG_ENTRIES: usize = 20;

/// Maximum number of ports listed in a service instance's JSON metadata (about 70 bytes each), since media
/// servers publish thousands. Further ports are still registered as service keys.
const MAX_PORTS: usize = 1000;

/// The state of an instance that is serving traffic.
pub const STATE_HEALTHY: &str = "healthy";

/// The state of an instance excluded by `SERVICE_IGNORE`. Its tags and attributes are not published.
pub const STATE_IGNORED: &str = "ignored";

/// The state name of a service instance that no longer runs. Appears only in a service's log of recent state changes.
const STATE_STOPPED: &str = "stopped";

/// JSON metadata about one service instance, stored at `PREFIX/_instances/SERVICE/ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceDocument {
    /// The name of the service.
    pub service: String,
    /// The container name.
    pub name: String,
    /// The short container ID.
    pub id: String,
    /// The name of the container's host.
    pub host: String,
    /// The URL of the engine's API, if it is exposed to other hosts.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub engine: String,
    /// ID of the network namespace in which the instance's bridge addresses are valid. Empty if it has no
    /// such addresses, or if that is unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub network: String,
    /// The image reference as given by the client.
    pub image: String,
    /// The container's stack or Compose project, if any. Unlike a tag, an image cannot set it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// Whether a deployer has caused it. Outside its project, it is then found only as `PROJECT_NAME`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_confined: bool,
    /// The instance's service tags.
    pub tags: Vec<String>,
    /// Custom attributes: the container's `SERVICE_*` settings that have no reserved meaning.
    pub attributes: BTreeMap<String, String>,
    /// Whether none of them, here or in `port_settings`, can hold a secret. Engines before 0.5.0 included the values
    /// of variables.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub attributes_are_public: bool,
    /// Whether the container also has [`PrivateAttributes`](super::PrivateAttributes).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_private_attributes: bool,
    /// What the container has said through Consul's API.
    #[serde(flatten)]
    pub details: Details,
    /// Whether Consul's lists omit it, because the container has registered other ports itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unlisted: bool,
    /// The exposed TCP ports that the container has deregistered, if it has no registration left.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deregistered_ports: Vec<u16>,
    /// Whether a health check of the container decides its state.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_health_check: bool,
    /// The instance's ports.
    pub ports: Vec<PortDocument>,
    /// The settings of further ports. `tags` and `attributes` are those of the first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub port_settings: Vec<PortSettings>,
    /// The service instance's state: `healthy`, or the state that excludes it from service lookups.
    pub state: String,
    /// A human-readable explanation of the state.
    pub reason: String,
    /// The invalid service name that a healthy instance has asked for. `reason` says what is wrong with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused_name: Option<String>,
    /// When the state last changed, in RFC 3339 format.
    pub since: String,
}

/// One port of a service instance, as listed in the instance's JSON document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortDocument {
    /// The port number inside the container.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The port's registered address as `ip:port`; empty while the container has no address.
    pub address: String,
    /// Whether `address` is on a bridge network, and therefore valid only on the container's own host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bridge: bool,
    /// The container's own `ip:port` on the bridge network; set only if `address` is a port published on the host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub direct: String,
    /// If set, Consul's lists have the port only under this name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub own_name: String,
    /// Whether `SERVICE_<port>_NAME` gives it a name that the container has anyway. It then stands for that name, also
    /// beside lower ports.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_preferred: bool,
}

impl InstanceDocument {
    /// Whether the instance has asked for this service name, which is invalid.
    #[must_use]
    pub fn was_refused_as(&self, name: &str) -> bool {
        match &self.refused_name {
            Some(refused) => refused == name,
            None => berth_upgrade::cluster::reasons::says_name_was_refused(&self.reason, name),
        }
    }

    /// The port that stands for the instance in Consul's lists, for a caller that reaches all its ports.
    pub fn main_port(&self) -> Option<&PortDocument> {
        let is_main = |port: &&PortDocument| port.own_name.is_empty() || port.own_name == self.service;
        let tcp = self
            .ports
            .iter()
            .filter(|port| port.protocol == "tcp" && !self.unlisted);
        tcp.filter(is_main).min_by_key(|port| (!port.is_preferred, port.port))
    }

    /// The settings of a port, if they are not the document's own.
    pub fn settings_of(&self, port: u16) -> Option<&PortSettings> {
        PortSettings::find(&self.port_settings, self.ports.first()?.port, port)
    }
}

/// A change log entry: an instance's state transition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeLogEntry {
    /// When the change happened, in RFC 3339 format.
    pub time: String,
    /// The container name.
    pub name: String,
    /// The short container ID.
    pub id: String,
    /// The name of the container's host.
    pub host: String,
    /// The service instance's state after this change.
    pub state: String,
    /// A human-readable reason for the change.
    pub reason: String,
}

/// Builds one instance document for each service of a container's exposed ports.
pub(super) fn exposed_documents(container: &Registration, host_settings: HostSettings<'_>) -> Vec<InstanceDocument> {
    let separate_names = separately_named_ports(container);
    let has_own_name = |endpoint: &&RegisteredPort| ServiceSettings::new(container, endpoint.port).has_own_name();

    let mut documents = Vec::new();
    for (service, endpoints) in ports_by_service(container) {
        let Some(mut document) = describe_instance(container, service, &endpoints, host_settings) else {
            continue;
        };
        document.unlisted = container.chooses_ports() && !endpoints.iter().all(has_own_name);
        document.deregistered_ports = deregistered_ports(container, &endpoints);
        for port in &mut document.ports {
            port.own_name = separate_names.get(&port.port).copied().unwrap_or_default().to_owned();
            port.is_preferred = ServiceSettings::new(container, port.port).has_main_name();
        }
        documents.push(document);
    }
    documents
}

/// See [`InstanceDocument::deregistered_ports`]. An app that has registered another port has only moved.
fn deregistered_ports(container: &Registration, endpoints: &[&RegisteredPort]) -> Vec<u16> {
    if container.self_registered().next().is_some() {
        return Vec::new();
    }
    let taken_over = endpoints
        .iter()
        .filter(|one| container.is_taken_over(one.port, &one.protocol));
    taken_over.map(|endpoint| endpoint.port).take(MAX_PORTS).collect()
}

/// The keys of [`exposed_documents`].
pub(super) fn instance_documents(registered: &[Registration], host_settings: HostSettings<'_>) -> Vec<SingleWriterKey> {
    let documents = registered
        .iter()
        .flat_map(|container| exposed_documents(container, host_settings));
    let keys = documents.filter_map(|document| {
        Some(SingleWriterKey {
            key: format!(
                "{}/{INSTANCES_SUBDIR}/{}/{}",
                host_settings.prefix, document.service, document.id
            ),
            value: serde_json::to_string(&document).ok()?,
            container: document.id,
        })
    });
    keys.collect()
}

/// A container's ports, grouped by service name. A task also has all of them under its Docker service's name.
fn ports_by_service(container: &Registration) -> BTreeMap<&str, Vec<&RegisteredPort>> {
    let mut services: BTreeMap<&str, Vec<&RegisteredPort>> = BTreeMap::new();
    let task_service = task_service(container);
    for endpoint in &container.endpoints {
        let name = ServiceSettings::new(container, endpoint.port).name();
        let service = name.ok().flatten().or(task_service).unwrap_or(&container.name);
        services.entry(service).or_default().push(endpoint);
        if let Some(other) = task_service.filter(|other| *other != service) {
            services.entry(other).or_default().push(endpoint);
        }
    }
    services
}

/// Returns warnings about the tags, attributes and ports that size limits exclude from a container's
/// published metadata.
pub(super) fn omitted_data_warnings(container: &Registration) -> Vec<String> {
    let services = ports_by_service(container).into_values();
    let texts = services.filter_map(|endpoints| {
        let offered = offered_ports(container, &endpoints);
        let first = offered.first()?;
        let mut texts = InstanceMetadata::from_settings(&ServiceSettings::new(container, first.port)).omitted;
        texts.extend(port_limit_warning(&endpoints));
        texts.extend(differing_settings(container, &offered).1);
        Some(texts)
    });
    texts.flatten().chain(omitted_private_attributes(container)).collect()
}

fn port_limit_warning(endpoints: &[&RegisteredPort]) -> Option<String> {
    let count = endpoints.len();
    (count > MAX_PORTS).then(|| format!("of its {count} ports only {MAX_PORTS} are told with name and tags"))
}

/// The document of a container as an instance of `service`. Returns `None` if there are no endpoints, or if the
/// container's ID is too short.
pub(super) fn describe_instance(
    container: &Registration,
    service: &str,
    endpoints: &[&RegisteredPort],
    host_settings: HostSettings<'_>,
) -> Option<InstanceDocument> {
    let id = container.container_id.get(..SHORT_ID_LEN)?;
    let offered = offered_ports(container, endpoints);
    let settings = ServiceSettings::new(container, offered.first().or(endpoints.first())?.port);
    let metadata = InstanceMetadata::from_settings(&settings);
    let (port_settings, settings_warning) = differing_settings(container, &offered);

    let (state, mut reason) = state_and_reason(container, endpoints, host_settings);
    let mut refused_name = None;
    if state == STATE_HEALTHY {
        // The reason of a healthy instance holds its warnings.
        let mut warnings = Vec::new();
        let invalid_name = |endpoint: &&RegisteredPort| ServiceSettings::new(container, endpoint.port).name().err();
        if let Some(refused) = offered.iter().find_map(invalid_name) {
            warnings.push(format!(
                "found under its own name only: {:?} cannot be a service, for {}",
                refused.name, refused.reason
            ));
            refused_name = Some(refused.name);
        }
        warnings.extend(metadata.omitted.iter().cloned());
        warnings.extend(omitted_private_attributes(container));
        warnings.extend(port_limit_warning(endpoints));
        warnings.extend(settings_warning);
        reason = warnings.join("; ");
    }

    let described = if state == STATE_IGNORED { endpoints } else { &offered };
    let ports: Vec<PortDocument> = described
        .iter()
        .take(MAX_PORTS)
        .map(|endpoint| build_port_document(container, endpoint, host_settings))
        .collect();
    let has_bridge_address = ports.iter().any(|port| port.bridge || !port.direct.is_empty());
    let network = if has_bridge_address { host_settings.network } else { "" };

    let has_attributes = !metadata.attributes.is_empty() || port_settings.iter().any(|own| !own.attributes.is_empty());
    let attributes = metadata.attributes.into_iter();
    let mut document = InstanceDocument {
        service: service.to_owned(),
        name: container.name.clone(),
        id: id.to_owned(),
        host: host_settings.hostname.to_owned(),
        engine: host_settings.engine.to_owned(),
        network: network.to_owned(),
        image: container.image.clone(),
        project: settings.project().to_owned(),
        is_confined: container.labels.contains_key(berth_wire::labels::OWNER_LABEL),
        tags: metadata.tags,
        attributes: attributes.map(|(name, value)| (name, value.to_owned())).collect_map(),
        attributes_are_public: has_attributes,
        has_private_attributes: state != STATE_IGNORED && has_private_attributes(container),
        has_health_check: container.has_health_check(),
        ports,
        port_settings,
        state,
        reason,
        refused_name,
        since: container.since.clone(),
        ..InstanceDocument::default()
    };

    if document.state == STATE_MAINTENANCE {
        document
            .details
            .checks
            .push(CheckState::node_maintenance(&document.reason));
    }
    if document.state == STATE_IGNORED {
        document.tags.clear();
        document.attributes.clear();
    }
    Some(document)
}

fn offered_ports<'a>(container: &Registration, endpoints: &[&'a RegisteredPort]) -> Vec<&'a RegisteredPort> {
    let offered = endpoints.iter().filter(|endpoint| is_offered(container, endpoint));
    offered.copied().collect()
}

/// Whether the container's settings let this port be registered.
fn is_offered(container: &Registration, endpoint: &RegisteredPort) -> bool {
    !ServiceSettings::new(container, endpoint.port).is_ignored(&endpoint.protocol)
}

fn build_port_document(
    container: &Registration,
    endpoint: &RegisteredPort,
    host_settings: HostSettings<'_>,
) -> PortDocument {
    let address = registered_address(container, endpoint, host_settings).unwrap_or_default();
    let direct = endpoint
        .address
        .clone()
        .filter(|own| *own != address && !host_settings.network.is_empty());
    PortDocument {
        direct: direct.unwrap_or_default(),
        port: endpoint.port,
        protocol: endpoint.protocol.clone(),
        // `network` is empty when registering a non-container process, whose address is never on an engine's bridge.
        bridge: !host_settings.network.is_empty() && endpoint.address.as_ref() == Some(&address),
        address,
        own_name: String::new(),
        is_preferred: false,
    }
}

/// A port's registered address; `None` if the container currently has none.
fn registered_address(
    container: &Registration,
    endpoint: &RegisteredPort,
    host_settings: HostSettings<'_>,
) -> Option<String> {
    let has_address = container.is_found() || container.is_in_maintenance() || endpoint.address.is_some();
    if !has_address {
        return None;
    }
    address_to_register(endpoint, host_settings.advertised).ok()
}

/// An instance's state and the reason for it.
fn state_and_reason(
    container: &Registration,
    endpoints: &[&RegisteredPort],
    host_settings: HostSettings<'_>,
) -> (String, String) {
    let mut offered = endpoints
        .iter()
        .filter(|endpoint| is_offered(container, endpoint))
        .peekable();
    if offered.peek().is_none() {
        let reason = if container.chooses_ports() {
            "it registers its ports itself"
        } else {
            "SERVICE_IGNORE is set"
        };
        return (STATE_IGNORED.to_owned(), reason.to_owned());
    }

    if container.is_in_maintenance() {
        return (STATE_MAINTENANCE.to_owned(), container.reason.clone());
    }
    if !container.is_found() {
        return (container.state.as_str().to_owned(), container.reason.clone());
    }

    // One reachable port makes the instance healthy. Without one, the first port's problem is the reason.
    let mut first_problem = None;
    for endpoint in offered {
        match address_to_register(endpoint, host_settings.advertised) {
            Ok(_) => return (STATE_HEALTHY.to_owned(), String::new()),
            Err(reason) => first_problem = first_problem.or(Some(reason)),
        }
    }
    ("refused".to_owned(), first_problem.unwrap_or_default().to_owned())
}

/// Turns writes of service instance metadata into state change entries, grouped by the store key of each
/// service's change log.
pub(super) fn change_log_entries(
    prefix: &str,
    writes: &[&KeyWrite],
    now: &str,
) -> BTreeMap<String, Vec<ChangeLogEntry>> {
    let mut changes: BTreeMap<String, Vec<ChangeLogEntry>> = BTreeMap::new();
    let directory = format!("{prefix}/{INSTANCES_SUBDIR}/");
    for write in writes {
        let Some((service, name)) = write.key.strip_prefix(&directory).and_then(|key| key.split_once('/')) else {
            continue;
        };

        let before = parse_document(write.from.as_deref());
        let after = parse_document(write.to.as_deref());
        let instance = match (before, after) {
            (None, None) => continue,
            (Some(before), Some(after)) if before.state == after.state && before.since == after.since => continue,
            (_, Some(after)) => after,
            (Some(removed), None) => InstanceDocument {
                state: STATE_STOPPED.to_owned(),
                reason: removal_reason(&removed, name, writes, &directory),
                ..removed
            },
        };

        let log = changes
            .entry(format!("{prefix}/{CHANGE_LOG_SUBDIR}/{service}"))
            .or_default();
        log.push(ChangeLogEntry {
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

fn parse_document(text: Option<&str>) -> Option<InstanceDocument> {
    berth_wire::json::from_str(text?).ok()
}

/// Why `writes` delete the document `removed`. `key_name` is the last segment of its key, and `directory` holds all
/// instance documents.
fn removal_reason(removed: &InstanceDocument, key_name: &str, writes: &[&KeyWrite], directory: &str) -> String {
    let renamed = writes
        .iter()
        .filter(|write| write.key.starts_with(directory))
        .filter_map(|write| parse_document(write.to.as_deref()))
        .find(|written| written.id == removed.id && written.name != removed.name);
    if let Some(renamed) = renamed {
        return format!("it was renamed to {}", renamed.name);
    }

    // The document of a self-registered port is named `ID.PORT-PROTOCOL`.
    match key_name.split_once('.') {
        Some((_, port)) => format!("it no longer registers {port} itself"),
        None => "it does not run any more".to_owned(),
    }
}

/// Prepends changes to a change log, newest first. An unparsable log is replaced.
pub(super) fn prepend_changes(list: Option<&str>, changes: &[ChangeLogEntry]) -> String {
    let old: Vec<ChangeLogEntry> = list
        .and_then(|list| berth_wire::json::from_str(list).ok())
        .unwrap_or_default();
    let all: Vec<&ChangeLogEntry> = changes.iter().rev().chain(&old).take(MAX_CHANGE_LOG_ENTRIES).collect();
    serde_json::to_string(&all).unwrap_or_default()
}
