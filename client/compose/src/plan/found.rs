//! What the engine has of a project, found by labels.

use std::collections::BTreeMap;

use berth_wire::docker::{ContainerSummary, NetworkResource, VolumeResource};

use crate::names;

/// What is there already.
#[derive(Debug, Clone, Default)]
pub struct Found {
    /// Containers of the project, whether they run or not.
    pub containers: Vec<ContainerSummary>,
    /// All networks.
    pub networks: Vec<NetworkResource>,
    /// All volumes.
    pub volumes: Vec<VolumeResource>,
    /// The ids of images, by the names that services have for them.
    pub images: BTreeMap<String, String>,
}

/// The service of a container.
#[must_use]
pub fn service_of(container: &ContainerSummary) -> &str {
    container.labels.get(names::SERVICE).map_or("", String::as_str)
}

/// Which one of its service a container is.
#[must_use]
pub fn number_of(container: &ContainerSummary) -> u32 {
    container
        .labels
        .get(names::NUMBER)
        .and_then(|text| text.parse().ok())
        .unwrap_or_default()
}

/// The name of a container without the slash that documents write in front.
pub(crate) fn name_of(container: &ContainerSummary) -> &str {
    let own = container.names.iter().find(|name| name.matches('/').count() == 1);
    own.or(container.names.first())
        .map_or(container.id.as_str(), |name| name.trim_start_matches('/'))
}

pub(crate) fn is_one_off(container: &ContainerSummary) -> bool {
    let label = container.labels.get(names::ONE_OFF);
    label.is_some_and(|text| text.eq_ignore_ascii_case("true"))
}

pub(crate) fn is_running(container: &ContainerSummary) -> bool {
    ["running", "restarting", "paused"].contains(&container.state.as_str())
}

/// Whether a container is on a host of a cluster that does not respond. It may be in any state.
#[must_use]
pub fn is_unknown(container: &ContainerSummary) -> bool {
    container.state == "unknown"
}

impl Found {
    /// Two hosts of a cluster that each have the same replica: they run projects of their own under one name.
    pub(crate) fn twin_hosts(&self) -> Option<[&str; 2]> {
        let mut hosts = BTreeMap::new();
        self.containers
            .iter()
            .filter(|container| !is_one_off(container))
            .find_map(|container| {
                let host = container.labels.get(names::HOST)?.as_str();
                let name = name_of(container);
                let name = name.strip_suffix(&format!(".{host}")).unwrap_or(name);
                let other = hosts.insert(name, host).filter(|other| *other != host)?;
                Some([other, host])
            })
    }

    /// The containers of a service by their numbers, without those of `run`.
    pub(crate) fn of_service(&self, service: &str) -> Vec<&ContainerSummary> {
        let own = |container: &&ContainerSummary| service_of(container) == service && !is_one_off(container);
        let mut all: Vec<&ContainerSummary> = self.containers.iter().filter(own).collect();
        all.sort_by_key(|container| number_of(container));
        all
    }

    pub(crate) fn label<'a>(container: &'a ContainerSummary, name: &str) -> &'a str {
        container.labels.get(name).map_or("", String::as_str)
    }
}
