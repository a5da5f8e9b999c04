//! Decides whether `up` runs a project as plain containers or as a stack.

use berth_wire::docker::EndpointSettings;
use berth_wire::docker::service::{MAX_NAME_BYTES, is_service_name};
use berth_wire::labels::{CRON_LABEL, SWARM_EXPRESSION_KINDS};

use super::status::StackStatus;
use crate::definitions::Network;
use crate::error::{ComposeError, Result};
use crate::names;
use crate::plan::ExistingResources;
use crate::project::Project;
use crate::service::{ContainerRef, Service};
use crate::tree::Value;

/// The keys of `deploy` that ask for a stack. The others are common in files for one host.
const STACK_KEYS: [&str; 6] = [
    "mode",
    "replicas",
    "placement",
    "update_config",
    "rollback_config",
    "endpoint_mode",
];

const HAS_CONTAINERS: &str = "it already has containers; down and then up makes it a stack, which keeps its named \
                              volumes and leaves anonymous volumes behind";

/// How a project runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProjectKind {
    /// As plain containers, with the reason if it asks for a stack and the cluster could run one.
    Plain(Option<String>),
    /// As services of the cluster.
    Stack,
}

impl StackStatus {
    /// Keeps a command from taking a stack of Docker's for the project `name`.
    ///
    /// # Errors
    /// If `docker stack deploy` has made one of the services.
    pub fn refuse_docker_stack(&self, name: &str) -> Result<()> {
        if let Some(other) = self.services.iter().find(|service| !service.is_from_compose()) {
            return Err(ComposeError::Usage(format!(
                "project {name}: docker stack deploy has made the service {}: remove it with docker stack rm {name}, \
                 or choose another project name",
                other.name
            )));
        }
        Ok(())
    }
}

impl Project {
    /// Whether a service has a `deploy` key that asks for a stack.
    #[must_use]
    pub fn asks_for_stack(&self) -> bool {
        let sections = self
            .services
            .values()
            .filter_map(|service| service.deploy.node.as_ref());
        sections
            .flat_map(|deploy| {
                let schedule = deploy.get("labels").and_then(|labels| labels.get(CRON_LABEL));
                STACK_KEYS.map(|key| deploy.get(key)).into_iter().chain([schedule])
            })
            .flatten()
            .any(|node| node.value != Value::Null)
    }

    /// How `up` runs the project. `plain_flag` is a flag of the command that a stack cannot obey. A project keeps its
    /// kind while it has containers or services.
    ///
    /// # Errors
    /// If its stack exists and cannot do what it needs, another stack has its name, or a host is too old.
    pub fn kind(
        &self,
        status: &StackStatus,
        existing: &ExistingResources,
        plain_flag: Option<&str>,
    ) -> Result<ProjectKind> {
        let name = &self.name;
        let is_wanted = status.exists() || (status.has_network && self.asks_for_stack());
        if !status.is_cluster_socket {
            return Ok(ProjectKind::Plain(None));
        }
        if !status.exists() && existing.has_service_containers() {
            // `down` removes the project's own networks, so their drivers do not count.
            let mut kept = existing.clone();
            kept.networks
                .retain(|network| network.labels.get(names::PROJECT_LABEL) != Some(name));
            let reason = || self.obstacle(&kept).unwrap_or_else(|| HAS_CONTAINERS.to_owned());
            return Ok(ProjectKind::Plain(is_wanted.then(reason)));
        }
        status.refuse_docker_stack(name)?;
        let flag = plain_flag.map(|flag| format!("{flag} does not work on a stack"));
        match flag.or_else(|| self.obstacle(existing)) {
            _ if !is_wanted => Ok(ProjectKind::Plain(None)),
            Some(reason) if status.exists() => Err(ComposeError::Usage(format!(
                "project {name} runs as a stack, but {reason}: after down, it can run as plain containers"
            ))),
            Some(reason) => Ok(ProjectKind::Plain(Some(reason))),
            None if status.unsupported.is_empty() => Ok(ProjectKind::Stack),
            None => Err(ComposeError::Usage(format!(
                "{}; up --no-stack runs the project as plain containers",
                status.unsupported
            ))),
        }
    }

    /// The first thing that the project needs and a stack lacks.
    fn obstacle(&self, existing: &ExistingResources) -> Option<String> {
        self.services.values().find_map(|service| {
            let (name, full_name) = (&service.name, self.stack_service_name(&service.name));
            if !is_service_name(&full_name) {
                return Some(format!(
                    "{full_name} is not a valid service name (at most {MAX_NAME_BYTES} letters, digits, - and _): \
                     rename the service, or the project with -p"
                ));
            }
            if let Some(key) = plain_only_key(service) {
                return Some(format!("service {name} uses {key}, which a stack lacks"));
            }
            let mut networks = service.networks.iter().filter_map(|(key, _)| self.networks.get(key));
            let network = &networks.find(|network| !is_for_services(network, existing))?.create;
            let advice = if network.driver == "bridge" {
                " (remove its driver: bridge)"
            } else {
                ""
            };
            Some(format!(
                "service {name} uses the network {}, which is not an overlay{advice}",
                network.name
            ))
        })
    }
}

fn plain_only_key(service: &Service) -> Option<String> {
    let Service {
        config,
        host,
        shares,
        networks,
        ..
    } = service;
    let on_a_network = |has: fn(&EndpointSettings) -> bool| networks.iter().any(|(_, settings)| has(settings));
    let has_mac = !config.mac_address.is_empty() || on_a_network(|settings| !settings.mac_address.is_empty());
    let has_rule = SWARM_EXPRESSION_KINDS.iter().any(|(prefix, label)| {
        config.labels.contains_key(*label) || config.env.iter().any(|variable| variable.starts_with(*prefix))
    });
    let has_external_link = shares
        .links
        .iter()
        .any(|(other, _)| matches!(other, ContainerRef::Container(_)));
    let mut volume_options = host
        .mounts
        .iter()
        .flatten()
        .filter_map(|mount| mount.volume_options.as_ref().filter(|_| !mount.is_image()));
    let has_other_mode = networks.is_empty() && !["host", "bridge", "default"].contains(&host.network_mode.as_str());
    let network_mode = format!("network_mode: {}", host.network_mode);
    let keys = [
        (!shares.volumes.is_empty(), "volumes_from"),
        (shares.namespaces.iter().any(Option::is_some), "a shared namespace"),
        (has_other_mode, network_mode.as_str()),
        (has_external_link, "external_links"),
        (
            networks.is_empty() && !shares.links.is_empty(),
            "links without a network",
        ),
        (
            on_a_network(|settings| settings.ipam_config.is_some()),
            "a static address",
        ),
        (has_mac, "mac_address"),
        (on_a_network(|settings| settings.gw_priority != 0), "gw_priority"),
        (
            on_a_network(|settings| settings.driver_opts.is_some()),
            "networks.driver_opts",
        ),
        (!["", "local"].contains(&host.volume_driver.as_str()), "volume_driver"),
        (
            volume_options.any(|options| !options.subpath.is_empty()),
            "volume.subpath",
        ),
        (config.labels.contains_key("berth.single"), "berth.single"),
        (has_rule, "a classic constraint, affinity or reschedule rule"),
    ];
    let used = keys.iter().find(|(is_used, _)| *is_used);
    used.map(|(_, key)| (*key).to_owned())
}

/// Whether a network is an overlay or the host's, or the cluster socket would create it as an overlay.
fn is_for_services(network: &Network, existing: &ExistingResources) -> bool {
    let create = &network.create;
    let known = existing
        .networks
        .iter()
        .filter(|known| known.name == create.name || known.id == create.name);
    let drivers: Vec<&str> = known.map(|known| known.driver.as_str()).collect();
    if !drivers.is_empty() {
        return drivers.contains(&"overlay") || drivers.contains(&"host");
    }
    let is_open = create.driver.is_empty()
        && create.ipam.as_ref().is_none_or(|ipam| ipam.config.is_empty())
        && create.enable_ipv6 != Some(true)
        && !create
            .options
            .keys()
            .any(|name| name.starts_with("com.docker.network.bridge."));
    is_open || create.driver == "overlay"
}
