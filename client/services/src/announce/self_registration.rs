//! The keys of a port that a container registers itself: those of an exposed port, but only under the name that it
//! chose, and with an instance document of its own at `PREFIX/_instances/NAME/ID.PORT-PROTOCOL`.

use std::collections::{BTreeMap, HashSet};

use berth_wire::registration::details::Description;
use berth_wire::registration::{RegisteredPort, Registration, SelfRegisteredPort};

use super::documents::{INSTANCES_SUBDIR, InstanceDocument, STATE_HEALTHY, describe_instance, exposed_documents};
use super::instances::{Instance, SHORT_ID_LEN, address_to_register};
use super::key_cache::ContainerKeys;
use super::layouts::{HostSettings, SingleWriterKey};
use super::service_settings::{ServiceSettings, other_stack_name, task_service};

/// The self-registered ports. A stack's task has them under both names of its service, like exposed ones.
pub fn ports_under_all_names(container: &Registration) -> Vec<SelfRegisteredPort> {
    let mut ports: Vec<SelfRegisteredPort> = container.self_registered().collect();
    for port in container.self_registered() {
        let Some(name) = other_stack_name(container, &port) else {
            continue;
        };
        let is_listed = ports.iter().any(|listed| {
            listed.service == name && listed.address.port() == port.address.port() && listed.protocol == port.protocol
        });
        if !is_listed {
            ports.push(SelfRegisteredPort {
                service: name.to_owned(),
                ..port
            });
        }
    }
    ports
}

/// Those of `ports` that the engine would not register anyway.
fn ports_by_service(
    container: &Registration,
    ports: impl IntoIterator<Item = SelfRegisteredPort>,
) -> BTreeMap<String, Vec<RegisteredPort>> {
    let mut services: BTreeMap<String, Vec<RegisteredPort>> = BTreeMap::new();
    for registered in ports {
        let port = registered.address.port();
        let protocol = registered.protocol;
        if engine_registers(container, &registered.service, port, &protocol) {
            continue;
        }

        let exposed = container
            .endpoints
            .iter()
            .find(|endpoint| endpoint.port == port && endpoint.protocol == protocol);
        services.entry(registered.service).or_default().push(RegisteredPort {
            port,
            protocol,
            address: Some(registered.address.to_string()),
            published: exposed.map(|exposed| exposed.published.clone()).unwrap_or_default(),
        });
    }
    services
}

/// The container as if its settings registered just `ports`, as `service`.
fn as_exposed(container: &Registration, service: &str, ports: &[RegisteredPort]) -> Registration {
    let mut exposed = container.clone();
    let mut set = |name: String, value: &str| exposed.service_variables.insert(name, value.to_owned());

    // Its other ports stay in the list, because some layouts add the port to the name if there are several.
    exposed
        .endpoints
        .retain(|other| ports.iter().all(|own| own.port != other.port));
    for other in &exposed.endpoints {
        set(format!("SERVICE_{}_IGNORE", other.port), "1");
    }

    set("SERVICE_IGNORE".to_owned(), "");
    for own in ports {
        set(format!("SERVICE_{}_IGNORE", own.port), "");
        set(format!("SERVICE_{}_NAME", own.port), service);
    }
    for own in ports {
        exposed.set_taken_over(own.port, false);
    }
    exposed.endpoints.extend_from_slice(ports);
    exposed
}

/// Whether a check or the maintenance of its registration keeps a port out of lookups.
fn is_held_back(container: &Registration, port: &RegisteredPort) -> bool {
    let description = container.description(port.port, &port.protocol);
    description.is_some_and(|description| description.details.obstacle().is_some())
}

/// Builds the keys of the additional layouts, for exposed and self-registered ports.
pub(super) fn layout_keys(
    container: &Registration,
    build: impl Fn(&[Registration]) -> Vec<SingleWriterKey>,
) -> Vec<SingleWriterKey> {
    let mut keys = build(std::slice::from_ref(container));
    for (service, mut ports) in ports_by_service(container, container.self_registered()) {
        ports.retain(|port| !is_held_back(container, port));
        // A port with two names has only one Traefik router.
        let taken: HashSet<String> = keys.iter().map(|own| own.key.clone()).collect();
        let more = build(&[as_exposed(container, &service, &ports)]);
        keys.extend(more.into_iter().filter(|own| !taken.contains(&own.key)));
    }
    keys
}

/// The `plain` keys of a container's self-registered ports, whatever the layouts. `own` has the documents.
pub(super) fn self_registered_keys(container: &Registration, host_settings: HostSettings<'_>) -> ContainerKeys {
    let mut keys = ContainerKeys::default();
    let id = container.container_id.get(..SHORT_ID_LEN).unwrap_or_default();

    for (service, ports) in ports_by_service(container, ports_under_all_names(container)) {
        let exposed = as_exposed(container, &service, &ports);
        for port in &ports {
            let key = format!("{}/{service}/{}-{}", host_settings.prefix, port.port, port.protocol);
            let secondary_key = format!("{key}.{id}");

            let document = document(&exposed, &service, port, host_settings);
            let document = document.and_then(|document| serde_json::to_string(&document).ok());
            let document = self_document_key(&secondary_key).zip(document);
            keys.own.extend(document.map(|(key, value)| SingleWriterKey {
                key,
                value,
                container: id.to_owned(),
            }));

            let Ok(value) = address_to_register(port, host_settings.advertised) else {
                continue;
            };
            if !container.is_found() || is_held_back(container, port) {
                continue;
            }
            keys.instances.push(Instance {
                key,
                secondary_key,
                value,
                container: id.to_owned(),
                // It must not displace another container from the primary key.
                own_name: false,
            });
        }
    }
    keys
}

fn document(
    container: &Registration,
    service: &str,
    port: &RegisteredPort,
    host_settings: HostSettings<'_>,
) -> Option<InstanceDocument> {
    let mut document = describe_instance(container, service, &[port], host_settings)?;
    if let Some(Description { since, mut details, .. }) = container.description(port.port, &port.protocol) {
        if let Some((state, reason)) = details.obstacle().filter(|_| document.state == STATE_HEALTHY) {
            document.state = state.to_owned();
            document.reason = reason;
        }
        details.checks.append(&mut document.details.checks);
        document.details = details;
        document.since = since.max(document.since);
    }

    if document.state == STATE_HEALTHY && document.reason.is_empty() {
        "it registered itself".clone_into(&mut document.reason);
    }
    if document.state == STATE_HEALTHY && !container.reason.is_empty() {
        document.reason.extend(["; ", container.reason.as_str()]);
    }
    Some(document)
}

/// All documents of a container as it sees them itself: at its own addresses, and under the names that it has used.
pub fn own_documents(container: &Registration) -> Vec<InstanceDocument> {
    let host_settings = HostSettings::default();
    let mut documents = exposed_documents(container, host_settings);
    for (service, ports) in ports_by_service(container, container.self_registered()) {
        let exposed = as_exposed(container, &service, &ports);
        documents.extend(
            ports
                .iter()
                .filter_map(|port| document(&exposed, &service, port, host_settings)),
        );
    }
    documents
}

/// The key of the document that belongs to the self-registration `PREFIX/NAME/PORT-PROTOCOL.ID`.
pub fn self_document_key(key: &str) -> Option<String> {
    let (directory, name) = key.rsplit_once('/')?;
    let (prefix, service) = directory.rsplit_once('/')?;
    let (port, id) = name.split_once('.')?;
    Some(format!("{prefix}/{INSTANCES_SUBDIR}/{service}/{id}.{port}"))
}

/// Whether the engine registers this port under this name whenever the container is healthy.
pub fn engine_registers(container: &Registration, service: &str, port: u16, protocol: &str) -> bool {
    exposed_name(container, service, port, protocol) == Some(service) && !container.is_taken_over(port, protocol)
}

/// The container's own spelling of `name`, if it exposes this port under that name, also if it has taken the port
/// over. As in lookups, case does not count.
pub fn exposed_name<'a>(container: &'a Registration, name: &str, port: u16, protocol: &str) -> Option<&'a str> {
    let settings = ServiceSettings::new(container, port);
    let is_match = |endpoint: &RegisteredPort| endpoint.port == port && endpoint.protocol == protocol;
    if !container.endpoints.iter().any(is_match) || settings.has_ignore_setting() {
        return None;
    }

    let base_name = task_service(container).unwrap_or(&container.name);
    let names = [Some(base_name), settings.name().ok().flatten()].into_iter().flatten();
    let same = names.filter(|own| own.eq_ignore_ascii_case(name));
    same.min_by_key(|own| *own != name)
}
