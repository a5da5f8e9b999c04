//! Plans `compose up`: creates missing resources, recreates changed containers and starts them in dependency order.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::ContainerSummary;
use berth_wire::labels::NEIGHBOURS_LABEL;
use berth_wire::labels::{OWNER_LABEL, adoption_error};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};

use super::engine_state::{container_name_of, is_one_off, is_running, service_name_of};
use super::existing::service_dependency_graph;
use super::leftovers::{existing_volume_warning, slot_volume_warnings};
use super::{ContainerAction, EngineCall, ExistingResources, Plan, network_changes};
use crate::error::{ComposeError, Result};
use crate::project::Project;
use crate::remedies;
use crate::replicas;
use crate::service::{Condition, Service};

/// Which containers `up` recreates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RecreatePolicy {
    /// Recreate only containers whose service configuration or image has changed.
    #[default]
    Changed,
    /// Recreate all containers of the named services, even if unchanged.
    Always,
    /// Never recreate containers.
    Never,
}

/// Options for `compose up`.
#[derive(Debug, Clone, Default)]
pub struct UpOptions {
    /// The services to bring up, with their dependencies; empty means all.
    pub services: Vec<String>,
    /// Do not start the services that the selected ones depend on (`--no-deps`).
    pub no_deps: bool,
    /// Which containers to recreate.
    pub recreate: RecreatePolicy,
    /// Whether the `recreate` policy also applies to the dependencies of the selected services.
    pub recreate_dependencies: bool,
    /// Give recreated containers new anonymous volumes.
    pub new_volumes: bool,
    /// Replica counts that override those in the Compose files.
    pub scale: BTreeMap<String, u32>,
    /// Remove containers of services that are no longer in the Compose files.
    pub remove_orphans: bool,
    /// Create containers without starting them.
    pub no_start: bool,
    /// Wait until all containers are running, and healthy if they have a health check.
    pub wait: bool,
    /// Wait until recreated containers accept connections where the old ones did, if a cluster runs them.
    pub awaits_ports: bool,
    /// Move read-only live binds to this checkout, if the host has it, even if their content is the same.
    pub follows_checkout: bool,
}

impl UpOptions {
    /// Whether a service's containers must be recreated even if unchanged.
    pub(crate) fn forces_recreate(&self, service: &str) -> bool {
        let is_named = self.services.is_empty() || self.services.iter().any(|name| name == service);
        self.recreate == RecreatePolicy::Always && (is_named || self.recreate_dependencies)
    }
}

/// The commands that create a missing external network, for plain containers and for a stack.
const CREATE_NETWORK: &str = "berth network create";
const CREATE_OVERLAY: &str = "berth -H cluster network create -d overlay";

/// Builds the plan for `compose up`.
pub(super) struct UpPlanner<'a> {
    pub(super) project: &'a Project,
    pub(super) existing: &'a ExistingResources,
    pub(super) options: &'a UpOptions,
    pub(super) plan: Plan,
    /// Index of the step that creates each network and volume, keyed by `network` or `volume` and its name in
    /// the Compose file.
    pub(super) resource_steps: BTreeMap<(&'static str, String), usize>,
    /// For each service, the indexes of the steps after which its containers are fully created.
    pub(super) creation_steps: BTreeMap<String, Vec<usize>>,
    /// Indexes of the steps that start containers, by service.
    pub(super) start_steps: BTreeMap<String, Vec<usize>>,
    /// The names that each service's containers will have after `up`.
    pub(super) container_names: BTreeMap<String, Vec<String>>,
    /// Services whose containers are newly created or recreated.
    pub(super) recreated: BTreeSet<String>,
    /// Services whose containers are kept, but restarted along with a dependency.
    pub(super) restarted: BTreeSet<String>,
    /// Services whose first container is kept, but started, and so gets new namespaces.
    pub(super) started: BTreeSet<String>,
    /// The name of a container, if any, that needs recreating but is on an unresponsive host, which prevents
    /// reusing its anonymous volumes.
    pub(super) on_unresponsive_host: Option<String>,
    /// Indexes of the steps that wait for a `depends_on` condition, keyed by service and condition.
    wait_steps: BTreeMap<(String, &'static str), Vec<usize>>,
    /// The steps that remove orphans, whose volumes, ports and names other services may take over.
    pub(super) orphan_steps: Vec<usize>,
}

impl Project {
    /// Plans the steps that bring the engine in line with the Compose files.
    ///
    /// # Errors
    /// Fails on an unknown service, a missing external network or volume, a changed network, or a key that needs a
    /// stack.
    pub fn plan_up(&self, existing: &ExistingResources, options: &UpOptions) -> Result<Plan> {
        if let Some([first, second]) = existing.hosts_with_duplicate_replica() {
            return Err(ComposeError::usage(format!(
                "{first} and {second} each have a project {}. Use the socket of the host that you mean, or remove the \
                 surplus containers",
                self.name
            )));
        }

        let scaled = self.with_replica_counts(&options.scale)?;
        replicas::check_planned_size(&scaled.services)?;
        let selected = scaled.with_dependencies(&options.services, options.no_deps)?;
        let mut planner = UpPlanner::new(&scaled, existing, options);
        planner.plan_networks(&selected, CREATE_NETWORK)?;
        planner.plan_volumes(&selected)?;
        planner.handle_orphans();
        let left_behind = slot_volume_warnings(self, &existing.volumes, |_, _| true);
        planner.plan.warnings.extend(left_behind.into_iter().map(Message::from));

        for name in scaled.dependency_order(&selected)? {
            let Some(service) = scaled.services.get(&name) else {
                continue;
            };
            service.check_plain()?;
            planner.plan_service(service);
        }

        if let Some(name) = &planner.on_unresponsive_host {
            return Err(ComposeError::Usage(message!(
                "{name} is on a host that does not respond, and may have anonymous volumes there. Wait for that \
                 host, or continue without them: {}",
                Remedy::new("berth -H cluster rm -f").arg(name)
            )));
        }
        if options.wait {
            for name in &selected {
                planner.add_wait_steps(name, Condition::Started);
            }
        }
        Ok(planner.plan)
    }

    /// Plans only a service's networks and volumes, for `compose run`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::plan_up`], such as a missing external network or volume.
    pub fn plan_networks_and_volumes(&self, existing: &ExistingResources, service: &str) -> Result<Plan> {
        let options = UpOptions::default();
        let mut planner = UpPlanner::new(self, existing, &options);
        let selected = BTreeSet::from([service.to_owned()]);
        planner.plan_networks(&selected, CREATE_NETWORK)?;
        planner.plan_volumes(&selected)?;
        Ok(planner.plan)
    }

    /// Plans the missing ones among the files' volumes that `run --volume` names, and that `service` does not have.
    ///
    /// # Errors
    /// If an external one is missing.
    pub fn plan_further_volumes(
        &self,
        existing: &ExistingResources,
        service: &Service,
        flags: &[String],
    ) -> Result<Plan> {
        let keys = flags.iter().filter_map(|flag| Some(self.volume_of_flag(flag)?.0));
        let options = UpOptions::default();
        let mut planner = UpPlanner::new(self, existing, &options);
        planner.plan_volumes_with_keys(keys.filter(|key| !service.volumes.contains(key)).collect())?;
        Ok(planner.plan)
    }

    /// Plans the networks of a stack's services, as overlays that one-off containers can join.
    pub(crate) fn plan_overlays(&self, existing: &ExistingResources, selected: &BTreeSet<String>) -> Result<Plan> {
        let options = UpOptions::default();
        let mut planner = UpPlanner::new(self, existing, &options);
        planner.plan_networks(selected, CREATE_OVERLAY)?;
        for step in &mut planner.plan.steps {
            if let EngineCall::CreateNetwork(network) = &mut step.call {
                "overlay".clone_into(&mut network.driver);
                network.attachable = true;
            }
        }
        Ok(planner.plan)
    }

    pub(crate) fn with_replica_counts(&self, scale: &BTreeMap<String, u32>) -> Result<Self> {
        let mut scaled = self.clone();
        for (name, number) in scale {
            let Some(service) = scaled.services.get_mut(name) else {
                return Err(ComposeError::usage(format!("no such service: {name}")));
            };
            if let Some(container) = service.container_name.as_ref().filter(|_| *number > 1) {
                return Err(ComposeError::usage(format!(
                    "{name}: {number} containers cannot all be called {container:?}: remove container_name"
                )));
            }
            service.scale = *number;
        }
        replicas::check_count(&scaled.services).map_err(ComposeError::usage)?;
        Ok(scaled)
    }
}

impl<'a> UpPlanner<'a> {
    fn new(project: &'a Project, existing: &'a ExistingResources, options: &'a UpOptions) -> Self {
        Self {
            project,
            existing,
            options,
            plan: Plan::default(),
            resource_steps: BTreeMap::new(),
            creation_steps: BTreeMap::new(),
            start_steps: BTreeMap::new(),
            container_names: BTreeMap::new(),
            recreated: BTreeSet::new(),
            restarted: BTreeSet::new(),
            started: BTreeSet::new(),
            on_unresponsive_host: None,
            wait_steps: BTreeMap::new(),
            orphan_steps: Vec::new(),
        }
    }
}

impl UpPlanner<'_> {
    /// Creates the missing networks of the `selected` services, and compares the existing ones with the files.
    /// `create_command` is the advice for a missing external network.
    fn plan_networks(&mut self, selected: &BTreeSet<String>, create_command: &'static str) -> Result<()> {
        let services = selected.iter().filter_map(|name| self.project.services.get(name));
        let mut used: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        for (key, settings) in services.flat_map(|service| &service.networks) {
            let addresses = settings
                .ipam_config
                .iter()
                .flat_map(|ipam| [&ipam.ipv4_address, &ipam.ipv6_address]);
            used.entry(key)
                .or_default()
                .extend(addresses.filter(|address| !address.is_empty()));
        }

        for (key, static_addresses) in used {
            let Some(network) = self.project.networks.get(key) else {
                continue;
            };
            let name = &network.create.name;
            let mut known = self.existing.networks.iter();
            if let Some(known) = known.find(|known| known.name == *name || (network.external && known.id == *name)) {
                if !network.external {
                    self.refuse_adoption(&format!("network {name}"), Some(&known.labels))?;
                    self.plan
                        .warnings
                        .extend(network_changes::check(&network.create, known, &static_addresses)?);
                }
                continue;
            }

            if network.external {
                return Err(ComposeError::Usage(message!(
                    "the network {name:?} is external and does not exist. Create it: {}",
                    Remedy::new(create_command).arg(name)
                )));
            }
            let call = EngineCall::CreateNetwork(Box::new(network.create.clone()));
            let step = self.plan.add(format!("Network {name}"), call, Vec::new());
            self.resource_steps.insert(("network", key.clone()), step);
        }
        Ok(())
    }

    /// Fails for an object with these labels if another project's deployer has made it.
    fn refuse_adoption(&self, object: &str, labels: Option<&BTreeMap<String, String>>) -> Result<()> {
        match labels.and_then(|labels| labels.get(OWNER_LABEL)) {
            Some(owner) if *owner != self.project.name => {
                Err(ComposeError::Usage(adoption_error(object, owner).into()))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn plan_volumes(&mut self, selected: &BTreeSet<String>) -> Result<()> {
        let services = selected.iter().filter_map(|name| self.project.services.get(name));
        self.plan_volumes_with_keys(services.flat_map(|service| &service.volumes).collect())
    }

    fn plan_volumes_with_keys(&mut self, keys: BTreeSet<&String>) -> Result<()> {
        for key in keys {
            let Some(volume) = self.project.volumes.get(key) else {
                continue;
            };
            let name = &volume.create.name;
            if let Some(known) = self.existing.volumes.iter().find(|known| known.name == *name) {
                if !volume.external {
                    self.refuse_adoption(&format!("volume {name}"), known.labels.as_ref())?;
                }
                self.plan
                    .warnings
                    .extend(existing_volume_warning(volume, &self.existing.volumes).map(Message::from));
                continue;
            }
            if volume.external {
                return Err(ComposeError::Usage(message!(
                    "the volume {name:?} is external and does not exist. Create it: {}",
                    Remedy::new("berth volume create").arg(name)
                )));
            }
            let call = EngineCall::CreateVolume(Box::new(volume.create.clone()));
            let step = self.plan.add(format!("Volume {name}"), call, Vec::new());
            self.resource_steps.insert(("volume", key.clone()), step);
        }
        Ok(())
    }

    /// Removes or warns about orphans: containers of services not in the Compose files.
    fn handle_orphans(&mut self) {
        let containers = self.existing.containers.iter();
        let orphans: Vec<&ContainerSummary> = containers
            .filter(|container| !is_one_off(container) && !self.project.defines(service_name_of(container)))
            .collect();
        if self.options.remove_orphans {
            let action = ContainerAction::Remove {
                volumes: false,
                stop: true,
            };
            let dependencies = service_dependency_graph(self.existing, None);
            self.orphan_steps = self.plan.add_ordered_steps(&orphans, None, &dependencies, action);
        } else if !orphans.is_empty() {
            let names: Vec<&str> = orphans.into_iter().map(container_name_of).collect();
            self.plan.warnings.push(message!(
                "these containers belong to services that no file defines: {}. To remove them: {}",
                names.join(", "),
                remedies::up_without_orphans()
            ));
        }
    }

    /// Adds steps to stop and remove a container. Returns the last step's index.
    pub(super) fn remove(&mut self, container: &ContainerSummary, volumes: bool, after: Vec<usize>) -> usize {
        let subject = format!("Container {}", container_name_of(container));
        let mut after = after;
        if is_running(container) {
            let service = self.project.services.get(service_name_of(container));
            let first = self.plan.steps.len();
            after = self.plan.add_pre_stop(&subject, container, service, after);
            // The hooks are those of the new files, and must not keep an old container that lacks their programs.
            for step in &mut self.plan.steps[first..] {
                step.optional = true;
            }
            after = vec![
                self.plan
                    .add(subject.as_str(), EngineCall::Stop(container.id.clone()), after),
            ];
        }
        let call = EngineCall::Remove {
            container: container.id.clone(),
            volumes,
        };
        self.plan.add(subject, call, after)
    }

    /// The steps that must complete before a service may start.
    pub(super) fn dependency_steps(&mut self, service: &Service) -> Vec<usize> {
        let mut after = self.orphan_steps.clone();
        for (name, dependency) in &service.depends_on {
            if !self.container_names.contains_key(name) {
                continue;
            }
            let steps = match dependency.condition {
                Condition::Started => self.start_steps.get(name).cloned().unwrap_or_default(),
                Condition::Healthy | Condition::Completed => self.add_wait_steps(name, dependency.condition),
            };
            if !dependency.required {
                for step in &steps {
                    if let Some(step) = self.plan.steps.get_mut(*step) {
                        step.optional = true;
                    }
                }
            }
            after.extend(steps);
        }
        after
    }

    /// Adds steps that wait for a service's containers, once per service and condition.
    fn add_wait_steps(&mut self, name: &str, condition: Condition) -> Vec<usize> {
        let key = (name.to_owned(), condition.name());
        if let Some(steps) = self.wait_steps.get(&key) {
            return steps.clone();
        }
        let after = self.start_steps.get(name).cloned().unwrap_or_default();
        let containers = self.container_names.get(name).cloned().unwrap_or_default();
        let step = |container: String| {
            let subject = format!("Container {container}");
            let call = match condition {
                Condition::Started => EngineCall::AwaitRunning(container),
                Condition::Healthy => EngineCall::AwaitHealthy(container),
                Condition::Completed => EngineCall::AwaitCompleted(container),
            };
            self.plan.add(subject, call, after.clone())
        };
        let steps: Vec<usize> = containers.into_iter().map(step).collect();
        self.wait_steps.insert(key, steps.clone());
        steps
    }

    /// A kept container still takes the names of former neighbours for its project's own.
    pub(super) fn warn_of_former_neighbours(&mut self, service: &Service, container: &ContainerSummary) {
        let project = self.project;
        let neighbours = project.neighbours(service);
        let is_gone = |name: &&str| !project.defines(name) && neighbours.iter().all(|(_, other)| other != name);
        let label = ExistingResources::container_label(container, NEIGHBOURS_LABEL);
        let gone = Vec::from_iter(label.split_terminator(',').filter(is_gone)).join(", ");
        if !gone.is_empty() {
            let container = container_name_of(container);
            self.plan.warnings.push(message!(
                "{container} finds {gone} in no other project. Recreate it: {}",
                remedies::up().args(["--force-recreate", &service.name])
            ));
        }
    }
}
