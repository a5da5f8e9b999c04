//! Decides whether `up` runs a project as plain containers or as a stack.

use berth_wire::docker::service::{MAX_NAME_BYTES, is_service_name};
use berth_wire::docker::{ContainerSummary, EndpointSettings, NetworkResource};
use berth_wire::labels::SWARM_EXPRESSION_KINDS;
use berth_wire::message;
use berth_wire::message::{Message, Remedy, shell_word};

use super::status::StackStatus;
use crate::conversion::{CONVERTIBLE_LABEL, is_convertible};
use crate::definitions::Network;
use crate::error::{ComposeError, Result};
use crate::names;
use crate::plan::{EngineCall, ExistingResources, Plan, service_name_of};
use crate::project::Project;
use crate::remedies;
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

/// How a project runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProjectKind {
    /// As plain containers, with the reason if it asks for a stack and the cluster could run one.
    Plain(Option<Message>),
    /// As plain containers, which an `up` of the whole project replaces by a stack.
    BecomingStack,
    /// As services of the cluster.
    Stack,
}

impl Plan {
    /// Lets a later `up`, whose files ask for a stack, replace the new containers by one.
    pub fn mark_as_convertible(&mut self) {
        for step in &mut self.steps {
            if let EngineCall::CreateContainer { request, .. } = &mut step.call {
                request
                    .config
                    .labels
                    .insert(CONVERTIBLE_LABEL.to_owned(), "true".to_owned());
            }
        }
    }
}

impl StackStatus {
    /// Keeps a command from taking a stack of Docker's for the project `name`.
    ///
    /// # Errors
    /// If `docker stack deploy` has made one of the services.
    pub fn refuse_docker_stack(&self, name: &str) -> Result<()> {
        if let Some(other) = self.services.iter().find(|service| !service.is_from_compose()) {
            return Err(ComposeError::Usage(message!(
                "project {name}: docker stack deploy has made the service {}. Choose another project name, or remove \
                 that stack: {}",
                other.name,
                Remedy::new("docker stack rm").arg(name)
            )));
        }
        Ok(())
    }
}

impl Project {
    /// Whether a service has a route, a schedule, or a `deploy` key that asks for a stack.
    #[must_use]
    pub fn asks_for_stack(&self) -> bool {
        let sections = self
            .services
            .values()
            .filter_map(|service| service.deploy.node.as_ref());
        sections
            .flat_map(|deploy| STACK_KEYS.map(|key| deploy.get(key)))
            .flatten()
            .any(|node| node.value != Value::Null)
            || self
                .services
                .values()
                .any(|service| service.has_routes() || service.job.has_schedule())
    }

    /// How `up` runs the project. `plain_flag` is a flag of the command that a stack cannot obey. A stack stays one
    /// until `down`.
    ///
    /// # Errors
    /// If its stack exists and cannot do what it needs, another stack has its name, or a deployer needs plain
    /// containers.
    pub fn kind(
        &self,
        status: &StackStatus,
        existing: &ExistingResources,
        plain_flag: Option<&str>,
    ) -> Result<ProjectKind> {
        match self.needed_kind(status, existing, plain_flag)? {
            ProjectKind::Plain(reason) if status.has_own_images => Err(ComposeError::Usage(message!(
                "project {}: a deployer runs only stacks, but {}. An admin can deploy it as plain containers",
                self.name,
                reason.unwrap_or_else(|| "it already has plain containers".into())
            ))),
            kind @ (ProjectKind::Plain(_) | ProjectKind::BecomingStack | ProjectKind::Stack) => Ok(kind),
        }
    }

    fn needed_kind(
        &self,
        status: &StackStatus,
        existing: &ExistingResources,
        plain_flag: Option<&str>,
    ) -> Result<ProjectKind> {
        if !status.is_cluster_socket {
            return Ok(ProjectKind::Plain(None));
        }

        let name = &self.name;
        // A deployer has only stacks.
        let wants_stack = status.exists() || status.has_own_images || (status.has_network && self.asks_for_stack());
        let mut networks = existing.networks.iter();
        let has_bridge = networks.any(|network| self.owns_network(network) && network.driver == "bridge");
        let has_plain_resources = existing.has_service_containers() || (has_bridge && wants_stack);
        if !status.exists() && has_plain_resources {
            if !wants_stack || plain_flag.is_some() {
                return Ok(ProjectKind::Plain(None));
            }
            if let Some(reason) = self.conversion_obstacle(existing) {
                return Ok(ProjectKind::Plain(Some(reason)));
            }
            status.refuse_docker_stack(name)?;
            return Ok(ProjectKind::BecomingStack);
        }

        status.refuse_docker_stack(name)?;
        if !wants_stack {
            return Ok(ProjectKind::Plain(None));
        }

        let flag = plain_flag.map(|flag| format!("{flag} does not work on a stack"));
        match flag.or_else(|| self.obstacle(existing)) {
            Some(reason) if status.exists() => Err(ComposeError::Usage(message!(
                "project {name} runs as a stack, but {reason}. It can run as plain containers after: {}",
                remedies::down()
            ))),
            Some(reason) => Ok(ProjectKind::Plain(Some(reason.into()))),
            None => Ok(ProjectKind::Stack),
        }
    }

    /// The first reason why a stack cannot replace what the project has as plain containers.
    fn conversion_obstacle(&self, existing: &ExistingResources) -> Option<Message> {
        // The project's own networks are created again, so their drivers do not count.
        let mut kept = existing.clone();
        kept.networks.retain(|network| !self.owns_network(network));
        if let Some(reason) = self.obstacle(&kept) {
            return Some(reason.into());
        }
        self.guest(existing).or_else(|| self.keeps_plain(&existing.containers))
    }

    fn owns_network(&self, network: &NetworkResource) -> bool {
        network.labels.get(names::PROJECT_LABEL) == Some(&self.name)
    }

    /// Whether a stack needs an overlay in the place of this network.
    #[must_use]
    pub fn replaces_network(&self, network: &NetworkResource) -> bool {
        network.driver != "overlay" && self.owns_network(network)
    }

    /// Names a container of another project that keeps a network from being replaced.
    fn guest(&self, existing: &ExistingResources) -> Option<Message> {
        let is_own = |id: &String| existing.containers.iter().any(|container| container.id == *id);
        let mut networks = existing
            .networks
            .iter()
            .filter(|network| self.replaces_network(network));
        networks.find_map(|network| {
            let (_, guest) = network.containers.iter().find(|(id, _)| !is_own(id))?;
            Some(message!(
                "a stack would replace its network, which container {} also uses. To let the next up do that: {}",
                shell_word(&guest.name),
                Remedy::new("docker network disconnect").args([&network.name, &guest.name])
            ))
        })
    }

    /// Why `up` does not replace these containers by a stack; `None` if it may.
    fn keeps_plain(&self, containers: &[ContainerSummary]) -> Option<Message> {
        let is_declared = |volume: &str| self.volumes.values().any(|known| known.create.name == volume);
        let loss = |container: &ContainerSummary| {
            let name = service_name_of(container);
            let one_off = container.labels.get(names::ONE_OFF_LABEL);
            let mut volumes = container.mounts.iter().filter(|mount| mount.kind == "volume");
            if one_off.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
                Some(format!("a stack would remove a container of {name} that run has left"))
            } else if !self.services.contains_key(name) {
                Some(format!(
                    "a stack would remove service {name}, which the active files lack"
                ))
            } else {
                let path = &volumes.find(|mount| !is_declared(&mount.name))?.destination;
                Some(format!(
                    "a stack would leave the anonymous volume at {path} of {name} behind"
                ))
            }
        };

        let is_convertible = containers.is_empty() || containers.iter().any(is_convertible);
        let reason = containers.iter().find_map(loss);
        let reason = reason.or_else(|| (!is_convertible).then(|| "it already has containers".to_owned()))?;
        Some(message!(
            "{reason}. To make it a stack, which keeps the named volumes: {} {}",
            remedies::down().arg("--remove-orphans"),
            remedies::up()
        ))
    }

    /// The first thing that the project needs and a stack lacks.
    fn obstacle(&self, existing: &ExistingResources) -> Option<String> {
        self.services.values().find_map(|service| {
            let name = &service.name;
            let full_name = self.stack_service_name(name);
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
            Some(format!(
                "service {name} uses the network {}, which is not an overlay and cannot be one",
                network.name
            ))
        })
    }
}

/// Describes the first of a service's settings that a stack cannot express.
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
        (has_rule, "a classic constraint, affinity or reschedule rule"),
    ];
    let used = keys.iter().find(|(is_used, _)| *is_used);
    used.map(|(_, key)| (*key).to_owned())
}

/// Whether a network is an overlay or the host's, or can be an overlay. `driver: bridge` alone only names the default.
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
    let is_open = ["", "bridge"].contains(&create.driver.as_str())
        && create.ipam.as_ref().is_none_or(|ipam| ipam.config.is_empty())
        && create.enable_ipv6 != Some(true)
        && !create
            .options
            .keys()
            .any(|name| name.starts_with("com.docker.network.bridge."));
    is_open || create.driver == "overlay"
}
