//! `compose run`: a one-off container of a service.

use std::collections::BTreeMap;

use berth_wire::docker::{CreateRequest, RestartPolicy, Words};
use berth_wire::ports::Ports;

use super::ExistingResources;
use super::engine_state::container_name_of;
use crate::error::{ComposeError, Result};
use crate::names;
use crate::project::Project;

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
}

impl Project {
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
            return Err(ComposeError::Usage(format!("no such service: {}", options.service)));
        };
        if let Some(error) = &service.mounts.plain_error {
            return Err(error.clone());
        }
        let image = state.images.get(&service.image).map(String::as_str);
        let mut request = self.build_create_request(service, 1, image, &|other| {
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
        published.map_err(|why| ComposeError::Usage(format!("--publish {text:?}: {why}")))?;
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
