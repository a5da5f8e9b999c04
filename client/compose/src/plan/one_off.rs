//! `run`: one container of a service, for one command.

use std::collections::BTreeMap;

use berth_wire::docker::{CreateRequest, RestartPolicy, Words};
use berth_wire::ports::Ports;

use super::Found;
use super::found::name_of;
use crate::error::{ComposeError, Result};
use crate::names;
use crate::project::Project;

/// What is different from the containers of the service.
#[derive(Debug, Clone, Default)]
pub struct OneOff {
    /// The service.
    pub service: String,
    /// What tells it from others; letters and digits.
    pub slug: String,
    /// Its name, in the place of one made of project, service and slug.
    pub name: Option<String>,
    /// The command, in the place of the service's.
    pub command: Vec<String>,
    /// The program before it.
    pub entrypoint: Option<Vec<String>>,
    /// Variables that are set or replaced.
    pub env: Vec<String>,
    /// Labels that are added.
    pub labels: BTreeMap<String, String>,
    /// Mounts that are added.
    pub volumes: Vec<String>,
    /// Ports that are published; those of the service are not, as it may have them.
    pub publish: Vec<String>,
    /// Those of the service are published, too.
    pub service_ports: bool,
    /// It is called as its service in the networks.
    pub aliases: bool,
    /// The user.
    pub user: Option<String>,
    /// The folder.
    pub workdir: Option<String>,
    /// Rights that are added.
    pub cap_add: Vec<String>,
    /// Rights that are taken.
    pub cap_drop: Vec<String>,
    /// With a terminal.
    pub tty: bool,
    /// With an input.
    pub interactive: bool,
    /// The engine removes it at its end.
    pub remove: bool,
}

impl Project {
    /// The name and the request of such a container.
    ///
    /// # Errors
    /// A service that is in no file, or a port that is none.
    pub fn one_off(&self, found: &Found, wanted: OneOff) -> Result<(String, CreateRequest)> {
        self.check_names(std::slice::from_ref(&wanted.service))?;
        let Some(service) = self.services.get(&wanted.service) else {
            return Err(ComposeError::Asked(format!(
                "no such service: {}",
                wanted.service
            )));
        };
        let image = found.images.get(&service.image).map(String::as_str);
        let mut request = self.request(service, 1, image, &|other| {
            let existing = found.of_service(other);
            let names: Vec<String> = existing
                .into_iter()
                .map(|container| name_of(container).to_owned())
                .collect();
            if names.is_empty() {
                self.names_of(other)
            } else {
                names
            }
        });
        let name = wanted.name.clone();
        let between = self.separator;
        let name = name.unwrap_or_else(|| {
            let parts = [self.name.as_str(), &service.name, "run", &wanted.slug];
            parts.join(between.to_string().as_str())
        });
        change_config(&mut request, &wanted);
        change_host(&mut request, &wanted)?;
        if !wanted.aliases {
            for settings in request.networking_config.endpoints_config.values_mut().flatten() {
                settings.aliases = None;
            }
        }
        Ok((name, request))
    }
}

fn change_config(request: &mut CreateRequest, wanted: &OneOff) {
    let config = &mut request.config;
    config.labels.extend(wanted.labels.clone());
    config.labels.insert(names::ONE_OFF.to_owned(), "True".to_owned());
    config.labels.insert(names::SLUG.to_owned(), wanted.slug.clone());
    if !wanted.command.is_empty() {
        config.cmd = Some(Words(wanted.command.clone()));
    }
    if let Some(entrypoint) = &wanted.entrypoint {
        config.entrypoint = Some(Words(entrypoint.clone()));
        // The service's command is for the service's program.
        config.cmd = Some(Words(wanted.command.clone())).filter(|words| !words.0.is_empty());
    }
    let name = |line: &str| line.split('=').next().unwrap_or_default().to_owned();
    let replaced: Vec<String> = wanted.env.iter().map(|line| name(line)).collect();
    config.env.retain(|line| !replaced.contains(&name(line)));
    config.env.extend(wanted.env.iter().cloned());
    if let Some(user) = &wanted.user {
        config.user.clone_from(user);
    }
    if let Some(workdir) = &wanted.workdir {
        config.working_dir.clone_from(workdir);
    }
    config.tty = wanted.tty;
    config.open_stdin = wanted.interactive;
    config.stdin_once = wanted.interactive;
    config.attach_stdin = wanted.interactive;
    config.attach_stdout = true;
    config.attach_stderr = true;
    // It is no instance of the service.
    config.healthcheck = None;
}

fn change_host(request: &mut CreateRequest, wanted: &OneOff) -> Result<()> {
    let host = &mut request.host_config;
    host.restart_policy = RestartPolicy::default();
    host.auto_remove = wanted.remove;
    host.binds
        .get_or_insert_default()
        .extend(wanted.volumes.iter().cloned());
    let mut ports = Ports::default();
    if wanted.service_ports {
        ports.bindings = std::mem::take(&mut host.port_bindings);
    }
    for text in &wanted.publish {
        let published = ports.publish(text);
        published.map_err(|why| ComposeError::Asked(format!("--publish {text:?}: {why}")))?;
    }
    host.port_bindings = ports.bindings;
    request.config.exposed_ports.extend(ports.exposed);
    for (list, more) in [
        (&mut host.cap_add, &wanted.cap_add),
        (&mut host.cap_drop, &wanted.cap_drop),
    ] {
        if !more.is_empty() {
            list.get_or_insert_default().0.extend(more.iter().cloned());
        }
    }
    Ok(())
}
