//! `compose run`: a one-off container of a service.

use std::collections::BTreeMap;
use std::path::Path;

use berth_wire::docker::service::TaskTemplate;
use berth_wire::docker::{CreateRequest, Mount, RestartPolicy, Words};
use berth_wire::ports::Ports;

use super::engine_state::container_name_of;
use super::{EngineCall, ExistingResources, Plan};
use crate::definitions::Volume;
use crate::error::{ComposeError, Result};
use crate::names;
use crate::paths::clean_path;
use crate::project::Project;
use crate::service::Service;

/// Options for a one-off container, which override the service's configuration.
#[derive(Debug, Clone, Default)]
pub struct OneOffOptions {
    /// The service name.
    pub service: String,
    /// A unique alphanumeric suffix for the one-off container's name.
    pub slug: String,
    /// The container name. By default it is built from the project name, the service name and the unique suffix `slug`.
    pub name: Option<String>,
    /// Overrides the service's command.
    pub command: Vec<String>,
    /// Overrides the service's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// Environment variables to set or override.
    pub env: Vec<String>,
    /// Additional labels.
    pub labels: BTreeMap<String, String>,
    /// Additional mounts.
    pub volumes: Vec<String>,
    /// Ports to publish. The service's own ports are skipped by default, since they may be in use.
    pub publish: Vec<String>,
    /// Also publish the service's ports.
    pub service_ports: bool,
    /// Use the service's network aliases.
    pub aliases: bool,
    /// The user to run as.
    pub user: Option<String>,
    /// The working directory.
    pub workdir: Option<String>,
    /// Capabilities to add.
    pub cap_add: Vec<String>,
    /// Capabilities to drop.
    pub cap_drop: Vec<String>,
    /// Allocate a TTY.
    pub tty: bool,
    /// Keep stdin open.
    pub interactive: bool,
    /// Remove the container when it exits.
    pub remove: bool,
    /// What to run instead of what the files say.
    pub deployed: Option<DeployedVersion>,
}

/// What the replicas of a stack's service run.
#[derive(Debug, Clone)]
pub struct DeployedVersion {
    template: TaskTemplate,
}

impl DeployedVersion {
    /// `template` is that of the service's spec, and `image` the ID that its image's name meant then.
    #[must_use]
    pub fn new(mut template: TaskTemplate, image: String) -> Self {
        let container = &mut template.container_spec;
        container.map_templates(|_, text| text.replace(r#"{{"{{"}}"#, "{{"));
        container.image = image;
        Self { template }
    }

    /// Like [`Service::give_way_to`].
    pub fn give_way_to(&mut self, volumes: &[String]) {
        let mounts = &mut self.template.container_spec.mounts;
        mounts.retain(|mount| !is_replaced(&mount.target, volumes));
    }

    fn copy_at(&self, target: &str) -> Option<&Mount> {
        let mut mounts = self.template.container_spec.mounts.iter();
        mounts.find(|mount| mount.is_image() && mount.target == target)
    }

    /// Keeps what belongs to a replica, such as its labels and host name, out of the request.
    fn apply(&self, request: &mut CreateRequest) {
        let container = &self.template.container_spec;
        let config = &mut request.config;
        config.image.clone_from(&container.image);
        config
            .labels
            .insert(names::IMAGE_LABEL.to_owned(), container.image.clone());
        config.env.retain(|line| line.starts_with("constraint:"));
        config.env.extend(container.env.iter().cloned());
        config.entrypoint.clone_from(&container.command);
        config.cmd.clone_from(&container.args);
        config.user.clone_from(&container.user);
        config.working_dir.clone_from(&container.dir);
        for mount in request.host_config.mounts.iter_mut().flatten() {
            if let Some(copy) = self.copy_at(&mount.target).filter(|_| mount.is_image()) {
                *mount = copy.clone();
            }
        }
    }
}

impl Service {
    /// Drops its mounts at the targets of `volumes`, which are those of `run --volume`.
    pub fn give_way_to(&mut self, volumes: &[String]) {
        let stays = |target: &str| !is_replaced(target, volumes);
        self.mounts.volumes.retain(|(mount, _)| stays(&mount.target));
        self.mounts.files.retain(|file| stays(&file.target));
        self.uploads.retain(|file| stays(&file.path));

        self.host.tmpfs.retain(|target, _| stays(target));
        if let Some(binds) = &mut self.host.binds {
            binds.retain(|bind| stays(target_of(bind)));
        }
        if let Some(mounts) = &mut self.host.mounts {
            mounts.retain(|mount| stays(&mount.target));
        }
    }
}

/// The target of `[SOURCE:]TARGET[:MODE]`.
fn target_of(volume: &str) -> &str {
    volume.split(':').nth(1).unwrap_or(volume)
}

fn is_replaced(target: &str, volumes: &[String]) -> bool {
    let target = clean_path(Path::new(target));
    volumes
        .iter()
        .any(|volume| clean_path(Path::new(target_of(volume))) == target)
}

impl Project {
    /// The key and definition of the files' volume that a `run --volume` has as its source.
    pub(super) fn volume_of_flag(&self, flag: &str) -> Option<(&String, &Volume)> {
        self.volumes.get_key_value(flag.split_once(':')?.0)
    }

    /// A `run --volume` for the engine. As in the files, the key of one of their volumes means that volume.
    #[must_use]
    pub fn resolve_volume_flag(&self, flag: &str) -> String {
        match self.volume_of_flag(flag) {
            Some((key, volume)) => format!("{}{}", volume.create.name, &flag[key.len()..]),
            None => flag.to_owned(),
        }
    }

    /// Names what a one-off container of `service` would have that its replicas do not.
    #[must_use]
    pub fn differences(
        &self,
        service: &Service,
        state: &ExistingResources,
        deployed: &DeployedVersion,
    ) -> Vec<&'static str> {
        let request = self.base_request(service, &|_| Vec::new());
        let config = &request.config;
        let container = &deployed.template.container_spec;

        let mut copies = request
            .host_config
            .mounts
            .iter()
            .flatten()
            .filter(|mount| mount.is_image());
        let is_changed = |mount: &Mount| {
            deployed
                .copy_at(&mount.target)
                .is_some_and(|copy| copy.source != mount.source)
        };
        // A spec writes a cleared entrypoint in another way, so the commands cannot be compared.
        let has_no_entrypoint = config.entrypoint.as_ref().is_some_and(|words| words.0.is_empty());

        let aspects = [
            ("image", state.images.get(&service.image) != Some(&container.image)),
            ("environment", config.env != container.env),
            (
                "command",
                !has_no_entrypoint && (&config.entrypoint, &config.cmd) != (&container.command, &container.args),
            ),
            ("user", config.user != container.user),
            ("working directory", config.working_dir != container.dir),
            ("copied files", copies.any(is_changed)),
        ];
        aspects
            .into_iter()
            .filter_map(|(name, differs)| differs.then_some(name))
            .collect()
    }

    /// Plans the networks and volumes that a one-off container lacks. Those of a stack must also suit its services.
    ///
    /// # Errors
    /// If an external one is missing, or a network differs from the files.
    pub fn plan_for_one_off(&self, existing: &ExistingResources, service: &str, is_stack: bool) -> Result<Plan> {
        let mut plan = self.plan_networks_and_volumes(existing, service)?;
        for step in plan.steps.iter_mut().filter(|_| is_stack) {
            if let EngineCall::CreateNetwork(network) = &mut step.call {
                "overlay".clone_into(&mut network.driver);
                network.attachable = true;
            }
        }
        Ok(plan)
    }

    /// Builds the name and create request of a one-off container.
    ///
    /// # Errors
    /// Fails on an unknown service, an invalid port, or an external config or secret.
    pub fn build_one_off_request(
        &self,
        state: &ExistingResources,
        options: OneOffOptions,
    ) -> Result<(String, CreateRequest)> {
        self.check_names(std::slice::from_ref(&options.service))?;
        let Some(service) = self.services.get(&options.service) else {
            return Err(ComposeError::usage(format!("no such service: {}", options.service)));
        };
        service.mounts.check_plain()?;

        let image = state.images.get(&service.image).map(String::as_str);
        let replica_number = 1;
        let mut request = self.build_create_request(service, replica_number, image, &|other| {
            let existing = state.service_containers(other);
            let names: Vec<String> = existing
                .into_iter()
                .map(|container| container_name_of(container).to_owned())
                .collect();
            if names.is_empty() {
                self.planned_container_names(other)
            } else {
                names
            }
        });

        let name = options.name.clone();
        let separator = self.separator;
        let name = name.unwrap_or_else(|| {
            let parts = [self.name.as_str(), &service.name, "run", &options.slug];
            parts.join(separator.to_string().as_str())
        });

        if let Some(deployed) = &options.deployed {
            deployed.apply(&mut request);
        }
        apply_config_overrides(&mut request, &options);
        apply_host_config_overrides(&mut request, &options)?;
        if !options.aliases {
            for settings in request.networking_config.endpoints_config.values_mut().flatten() {
                settings.aliases = None;
            }
        }
        Ok((name, request))
    }
}

/// Applies the options to the request's `Config`, and labels the container as a one-off.
fn apply_config_overrides(request: &mut CreateRequest, options: &OneOffOptions) {
    let config = &mut request.config;
    config.labels.extend(options.labels.clone());
    config.labels.insert(names::ONE_OFF_LABEL.to_owned(), "True".to_owned());
    config
        .labels
        .insert(names::ONE_OFF_ID_LABEL.to_owned(), options.slug.clone());

    if !options.command.is_empty() {
        config.cmd = Some(Words(options.command.clone()));
    }
    if let Some(entrypoint) = &options.entrypoint {
        config.entrypoint = Some(Words(entrypoint.clone()));
        // Overriding the entrypoint also discards the service's command.
        config.cmd = Some(Words(options.command.clone())).filter(|args| !args.0.is_empty());
    }

    let name = |line: &str| line.split('=').next().unwrap_or_default().to_owned();
    let replaced: Vec<String> = options.env.iter().map(|line| name(line)).collect();
    config.env.retain(|line| !replaced.contains(&name(line)));
    config.env.extend(options.env.iter().cloned());
    if let Some(user) = &options.user {
        config.user.clone_from(user);
    }
    if let Some(workdir) = &options.workdir {
        config.working_dir.clone_from(workdir);
    }

    config.tty = options.tty;
    config.open_stdin = options.interactive;
    config.stdin_once = options.interactive;
    config.attach_stdin = options.interactive;
    config.attach_stdout = true;
    config.attach_stderr = true;
    // A one-off container is not a service instance, so drop the service's health check.
    config.healthcheck = None;
}

fn apply_host_config_overrides(request: &mut CreateRequest, options: &OneOffOptions) -> Result<()> {
    let host = &mut request.host_config;
    host.restart_policy = RestartPolicy::default();
    host.auto_remove = options.remove;
    host.binds
        .get_or_insert_default()
        .extend(options.volumes.iter().cloned());
    let mut ports = Ports::default();
    if options.service_ports {
        ports.bindings = std::mem::take(&mut host.port_bindings);
    }
    for text in &options.publish {
        let published = ports.publish(text);
        published.map_err(|why| ComposeError::usage(format!("--publish {text:?}: {why}")))?;
    }
    host.port_bindings = ports.bindings;
    request.config.exposed_ports.extend(ports.exposed);
    for (list, more) in [
        (&mut host.cap_add, &options.cap_add),
        (&mut host.cap_drop, &options.cap_drop),
    ] {
        if !more.is_empty() {
            list.get_or_insert_default().0.extend(more.iter().cloned());
        }
    }
    Ok(())
}
