//! A protected project keeps its named volumes and its last service, whichever client asks for their removal.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::ids::{HostId, ServiceId};
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, STACK_LABEL};
use berth_wire::maps::CollectMap as _;
use berth_wire::message::Message;
use berth_wire::order::{Command, Ticket};
use berth_wire::transaction::Transaction;
use serde::{Deserialize, Serialize};

use super::commands::{self, live_service};
use super::template::{slot_in_name, volume_pattern};
use super::{Protection, Service, guard, keys};
use crate::causes::ProtectionCause;
use crate::schema::{CommandError, State, Stored, TransactionBuilder};

/// Further projects are refused, because every host keeps their names on disk.
const MAX_PROTECTED_PROJECTS: usize = 1_000;
/// A longer name is refused. It could not be the prefix of a volume's directory.
const MAX_NAME_BYTES: usize = 253;

/// Builds the transaction that protects a project. It need not have a service.
///
/// # Errors
/// If a host's version is too old, the name is invalid, or the limit is reached.
pub fn protect(state: &State, project: &str) -> Result<Transaction, CommandError> {
    if !is_project_name(project) {
        let name = project.to_owned();
        return Err(CommandError::invalid(ProtectionCause::InvalidProject { name }));
    }

    let mut writes = TransactionBuilder::default();
    let protections = &state.services.protections;
    if !protections.contains_key(project) {
        if protections.len() >= MAX_PROTECTED_PROJECTS {
            let limit = MAX_PROTECTED_PROJECTS;
            return Err(CommandError::invalid(ProtectionCause::TooManyProtected { limit }));
        }
        writes.set(keys::protection(project), &Protection::default());
    }
    Ok(guard::finish(state, &mut writes))
}

/// Builds the transaction that ends a project's protection, if it has one.
#[must_use]
pub fn unprotect(state: &State, project: &str) -> Transaction {
    let mut writes = TransactionBuilder::default();
    if state.services.protections.contains_key(project) {
        writes.delete(keys::protection(project));
    }
    guard::finish(state, &mut writes)
}

fn is_project_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_-.".contains(letter);
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.chars().all(is_allowed)
}

/// The stack of a service, whether Compose or `docker stack deploy` has made it.
fn project_of(service: &Service) -> Option<&str> {
    service.current.spec.labels.get(STACK_LABEL).map(String::as_str)
}

fn services_of<'a>(state: &'a State, project: &'a str) -> impl Iterator<Item = &'a Stored<Service>> {
    let services = state.services.live();
    services.filter(move |service| project_of(service) == Some(project))
}

/// The names of the projects that have a service.
#[must_use]
pub fn stack_names(state: &State) -> BTreeSet<String> {
    let projects = state.services.live().filter_map(|service| project_of(service));
    projects.map(str::to_owned).collect()
}

/// [`commands::remove_service`] for a client's request. Only the project's own deploy or rollback, which its `ticket`
/// shows, may leave a protected project without a service, as when it renames the only one.
///
/// # Errors
/// A conflict for the last service of a protected project. Not found if there is no such service.
pub fn remove_service(
    state: &State,
    id: &ServiceId,
    ticket: Option<&Ticket>,
    now: i64,
) -> Result<Transaction, CommandError> {
    let removal = commands::remove_service(state, id, now)?;
    let service = live_service(state, id)?;
    let Some(project) = project_of(service).filter(|project| state.services.protections.contains_key(*project)) else {
        return Ok(removal);
    };

    let is_deploy = ticket.is_some_and(|ticket| ticket.project == project && ticket.command != Command::Down);
    let is_last = services_of(state, project).all(|other| other.id == *id);
    if is_last && !is_deploy {
        return Err(CommandError::conflict(ProtectionCause::LastServiceProtected {
            service_name: service.name.clone(),
            project: project.to_owned(),
        }));
    }
    Ok(removal)
}

/// Checks that the last host may discard the cluster's services as it leaves.
///
/// # Errors
/// A conflict if one belongs to a protected project.
pub fn check_discard(state: &State) -> Result<(), CommandError> {
    let mut stacks = stack_names(state).into_iter();
    match stacks.find(|project| state.services.protections.contains_key(project)) {
        Some(project) => Err(CommandError::conflict(ProtectionCause::ServicesProtected { project })),
        None => Ok(()),
    }
}

/// Checks that the cluster may give up the data of a volume that it knows only by name, since it is lost.
///
/// # Errors
/// A conflict if a service or a container of a protected project uses that name.
pub fn check_giving_up(state: &State, volume: &str) -> Result<(), CommandError> {
    let Some(project) = protected_user(state, volume) else {
        return Ok(());
    };
    let volume = volume.to_owned();
    Err(CommandError::conflict(ProtectionCause::VolumeProtected {
        volume,
        project,
    }))
}

fn protected_user(state: &State, volume: &str) -> Option<String> {
    // The volume of a global service may be named after any host, including one that is gone.
    let hosts: BTreeSet<&HostId> = state.hosts.keys().chain(state.slot_volumes.keys()).collect();
    for host in hosts {
        if let Some(project) = ProtectedVolumes::on_host(state, host).project_by_name(volume) {
            return Some(project.to_owned());
        }
    }

    let requests = state.containers.values().filter_map(|placed| placed.request.as_deref());
    let users = requests.filter(|request| request.named_volumes().any(|name| name == volume));
    let mut projects = users.filter_map(|request| request.label(COMPOSE_PROJECT_LABEL));
    let project = projects.find(|project| state.services.protections.contains_key(*project))?;
    Some(project.to_owned())
}

/// All that a host needs to tell which of its volumes are protected: those with a protected project's label, and those
/// that its services mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProtectedVolumes {
    /// The names of the mounted volumes, or their patterns for all slots.
    by_project: BTreeMap<String, BTreeSet<String>>,
}

impl ProtectedVolumes {
    /// The protected volumes of the host with this ID, whether or not it has them.
    #[must_use]
    pub fn on_host(state: &State, host: &HostId) -> Self {
        let projects = state.services.protections.keys();
        let mut by_project: BTreeMap<String, BTreeSet<String>> =
            projects.map(|name| (name.clone(), BTreeSet::new())).collect_map();

        for service in state.services.live() {
            let Some(patterns) = project_of(service).and_then(|project| by_project.get_mut(project)) else {
                continue;
            };
            for deployment in service.kept_deployments() {
                let revision = state.services.revision(&deployment.revision);
                for volume in revision.into_iter().flat_map(|revision| &revision.spec.volumes) {
                    patterns.insert(volume_pattern(volume, state, service, deployment, Some(host)));
                }
            }
        }
        Self { by_project }
    }

    /// Whether no project is protected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_project.is_empty()
    }

    /// The names of the protected projects.
    #[must_use]
    pub fn projects(&self) -> BTreeSet<String> {
        self.by_project.keys().cloned().collect()
    }

    /// Adds the projects and volumes of `other`.
    pub fn merge(&mut self, other: Self) {
        for (project, patterns) in other.by_project {
            self.by_project.entry(project).or_default().extend(patterns);
        }
    }

    /// Takes a project out, if it is there.
    pub fn remove(&mut self, project: &str) {
        self.by_project.remove(project);
    }

    /// Why the volume with this name and these labels must stay; `None` if it may be removed.
    #[must_use]
    pub fn veto(&self, volume: &str, labels: &BTreeMap<String, String>) -> Option<Message> {
        Some(Message::from(ProtectionCause::VolumeProtected {
            volume: volume.to_owned(),
            project: self.project(volume, labels)?.to_owned(),
        }))
    }

    /// Like [`Self::veto`], for the projects of a cluster that the host with this name has left.
    #[must_use]
    pub fn former_veto(&self, volume: &str, labels: &BTreeMap<String, String>, host_name: &str) -> Option<Message> {
        Some(Message::from(ProtectionCause::VolumeStillProtected {
            volume: volume.to_owned(),
            project: self.project(volume, labels)?.to_owned(),
            host_name: host_name.to_owned(),
        }))
    }

    fn project<'a>(&'a self, volume: &str, labels: &'a BTreeMap<String, String>) -> Option<&'a str> {
        let mut labelled = [COMPOSE_PROJECT_LABEL, STACK_LABEL]
            .into_iter()
            .filter_map(|label| labels.get(label));
        match labelled.find(|project| self.by_project.contains_key(*project)) {
            Some(project) => Some(project.as_str()),
            None => self.project_by_name(volume),
        }
    }

    fn project_by_name(&self, volume: &str) -> Option<&str> {
        let matches = |pattern: &String| pattern == volume || slot_in_name(pattern, volume).is_some();
        let mut projects = self.by_project.iter();
        let (project, _) = projects.find(|(_, patterns)| patterns.iter().any(matches))?;
        Some(project)
    }
}

#[cfg(test)]
mod tests;
