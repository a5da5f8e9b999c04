//! Whose a volume or name is, and which services are an admin's. All of it is read from labels and specs, never from a
//! name's prefix.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::ContainerConfig;
use berth_wire::docker::service::ServiceSpec;
use berth_wire::keys_labels::KeysLabels;
use berth_wire::labels::{COMPOSE_SERVICE_LABEL, OWNER_LABEL, STACK_LABEL};
use berth_wire::network::owner::project_of;
use berth_wire::registration::projects::names_in_service_settings;

use super::container::{Candidate, volumes_of};
use super::privileges::check_privileges;
use super::project_of_service;
use super::refusal::{Refusal, Rule};
use crate::schema::{CommandError, State};
use crate::services::{Deployment, Service};

/// What the projects of a cluster share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shared<'a> {
    state: &'a State,
}

impl<'a> Shared<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        Self { state }
    }

    /// Any task of a service. `None` if its revision is gone.
    pub(super) fn task_of(self, service: &Service, deployment: &Deployment) -> Option<Candidate> {
        let revision = self.state.services.revision(&deployment.revision)?;
        Some(Candidate::of_task(
            &revision.spec,
            &service.name,
            &deployment.spec.labels,
        ))
    }

    /// The setting with which a service has privileges on its host. While a canary holds, it has two specs.
    pub(super) fn privilege_of(self, service: &Service) -> Option<Refusal> {
        let previous = service.previous.as_ref().filter(|_| service.is_canary());
        let mut running = [&service.current].into_iter().chain(previous);
        running.find_map(|deployment| check_privileges(&self.task_of(service, deployment)?.request).err())
    }

    /// Why only an admin may change or enter a service: it has privileges, or writes what such a service reads.
    pub(super) fn check_not_admins(self, service: &Service) -> Result<(), Refusal> {
        if let Some(privilege) = self.privilege_of(service) {
            return Err(privilege.as_admins());
        }

        for volume in volumes_of(&service.container().mounts, &service.name) {
            let mut others = self.users_of_volume(&volume.name).filter(|user| user.id != service.id);
            let is_admins = volume.is_written && others.any(|user| self.privilege_of(user).is_some());
            Rule::AdminsData.require(!is_admins, &format!("volumes {}", volume.name))?;
        }
        Ok(())
    }

    pub(super) fn users_of_volume(self, name: &str) -> impl Iterator<Item = &'a Service> {
        let services = self.state.services.live().map(|service| &*service.value);
        services.filter(move |service| {
            let volumes = volumes_of(&service.container().mounts, &service.name);
            volumes.iter().any(|volume| may_be_same_volume(name, &volume.name))
        })
    }

    /// Whether a service with privileges mounts the secret or config with this ID.
    pub(super) fn is_admins_file(self, id: &str) -> bool {
        self.state.services.live().any(|service| {
            let revision = self.state.services.revision(&service.current.revision);
            let mut files = revision.into_iter().flat_map(|revision| &revision.spec.files);
            files.any(|file| file.secret == id) && self.privilege_of(service).is_some()
        })
    }

    /// The projects of all that everybody finds under this lower-case name: `PROJECT_NAME`, and what has no project.
    pub(super) fn owners_of_name(self, name: &str) -> Vec<Option<&'a str>> {
        let is_called = |labels: &BTreeMap<String, String>, own_name: &str| {
            let service = labels.get("berth.service").or(labels.get(COMPOSE_SERVICE_LABEL));
            let public_name = match (project_of(labels), service) {
                (Some(project), Some(service)) => format!("{project}_{service}"),
                (None, Some(service)) => service.clone(),
                (_, None) => String::new(),
            };
            own_name.eq_ignore_ascii_case(name) || public_name.eq_ignore_ascii_case(name)
        };

        let mut owners = Vec::new();
        if name.is_empty() {
            return owners;
        }
        for service in self.state.services.live() {
            let project = project_of_service(service);
            let names = names_of_service(service);
            let is_registered = match project {
                Some(project) => name.starts_with(&format!("{project}_")) && names.contains(name),
                None => names.contains(name),
            };
            if is_registered || is_called(&service.container().labels, &service.name) {
                owners.push(project);
            }
        }
        for host in self.state.hosts.keys() {
            let listed = self.state.containers_listed_on(host);
            for row in listed.filter(|row| !self.state.services.tasks.contains_key(row.id.as_str())) {
                let own_name = row.names.first().map_or("", |name| name.trim_start_matches('/'));
                owners.extend(is_called(&row.labels, own_name).then(|| project_of(&row.labels)));
            }
        }
        owners
    }
}

/// Whether two names, either of which may have templates, can mean one volume.
pub(super) fn may_be_same_volume(one: &str, other: &str) -> bool {
    fn ends(name: &str) -> Option<(&str, &str)> {
        Some((name.split_once("{{")?.0, name.rsplit_once("}}")?.1))
    }
    let fits = |name: &str, (prefix, suffix): (&str, &str)| name.starts_with(prefix) && name.ends_with(suffix);

    match (ends(one), ends(other)) {
        (None, None) => one == other,
        (Some(ends), None) => fits(other, ends),
        (None, Some(ends)) => fits(one, ends),
        (Some((prefix, suffix)), Some((other_prefix, other_suffix))) => {
            (prefix.starts_with(other_prefix) || other_prefix.starts_with(prefix))
                && (suffix.ends_with(other_suffix) || other_suffix.ends_with(suffix))
        }
    }
}

/// The lower-case names under which a container can be found, each also with its project before it.
pub(super) fn registered_names(config: &ContainerConfig) -> BTreeSet<String> {
    let labels = &config.labels;
    let mut names = KeysLabels::parse(labels, "").unwrap_or_default().register;
    names.extend(labels.get("berth.service").cloned());
    names.extend(labels.get(COMPOSE_SERVICE_LABEL).cloned());
    names.extend(names_in_service_settings(config).map(str::to_owned));

    let project = project_of(labels).unwrap_or_default();
    let both = names
        .iter()
        .flat_map(|name| [name.clone(), format!("{project}_{name}")]);
    // Outside its project, no lookup finds a deployer's container by a name that cannot be `PROJECT_NAME`.
    both.filter(|name| name.contains('_'))
        .map(|name| name.to_ascii_lowercase())
        .collect()
}

fn names_of_service(service: &Service) -> BTreeSet<String> {
    let container = service.container();
    registered_names(&ContainerConfig {
        labels: container.labels.clone(),
        env: container.env.clone(),
        ..ContainerConfig::default()
    })
}

/// Checks that an existing volume or network with these labels is not one that another project's deployer has made.
///
/// # Errors
/// If it is. `object` names it.
pub fn check_adoption(object: &str, labels: &BTreeMap<String, String>, project: &str) -> Result<(), CommandError> {
    match labels.get(OWNER_LABEL).filter(|owner| *owner != project) {
        Some(owner) => Err(CommandError::conflict(berth_wire::labels::adoption_error(
            object, owner,
        ))),
        None => Ok(()),
    }
}

/// Checks that a spec of anyone's deploy takes no name or volume that another project's deployer has claimed. Such a
/// volume need not exist yet.
///
/// # Errors
/// If it does, and the volume is not among the `external` ones.
pub fn check_unclaimed(state: &State, spec: &ServiceSpec, external: &BTreeSet<String>) -> Result<(), CommandError> {
    let stored = state.services.named(&spec.name);
    let had = stored.map(|stored| volumes_of(&stored.container().mounts, &spec.name));
    let mut volumes = volumes_of(&spec.task_template.container_spec.mounts, &spec.name);
    volumes
        .retain(|volume| !external.contains(&volume.name) && had.iter().flatten().all(|old| old.name != volume.name));
    if stored.is_some() && volumes.is_empty() {
        return Ok(());
    }

    let project = spec.labels.get(STACK_LABEL).map_or("", String::as_str);
    for other in state.services.live() {
        let container = other.container();
        let Some(owner) = container.labels.get(OWNER_LABEL).filter(|owner| *owner != project) else {
            continue;
        };

        for mount in &container.mounts {
            let claimed = volumes_of(std::slice::from_ref(mount), &other.name);
            let is_same = |name: &&String| claimed.iter().any(|claimed| may_be_same_volume(name, &claimed.name));
            let name = volumes.iter().map(|volume| &volume.name).find(is_same);
            if let Some((name, options)) = name.zip(mount.volume_options.as_ref()) {
                check_adoption(&format!("volume {name}"), &options.labels, project)?;
            }
        }

        if stored.is_none() && names_of_service(other).contains(&spec.name.to_ascii_lowercase()) {
            return Err(CommandError::conflict(format!(
                "the deployer of project {owner} registers a service as {}, so lookups would find both. Rename one",
                spec.name
            )));
        }
    }
    Ok(())
}
