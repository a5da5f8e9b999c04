//! What the holder of a grant for some projects sees. Every list asks [`Projects::owns`] for the project that an
//! object records.

use std::collections::BTreeMap;

use berth_wire::docker::{NetworkResource, VolumeResource};
use berth_wire::grants::Projects;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, OWNER_LABEL, STACK_LABEL};
use berth_wire::network::owner::project_of;
use berth_wire::problems::{Problem, ProblemKind, ProblemList, Subject};
use serde::Deserialize;
use serde_json::Value;

use super::project_of_service;
use crate::schema::State;
use crate::services::Service;
use crate::services::parse::Options;

/// Stands for the name of another project or its service.
const CONCEALED: &str = "[another project]";
/// The fields that repeat the caller's own specs, where any text must stay as it is.
const VERBATIM_FIELDS: [&str; 3] = ["spec", "labels", "binds"];

/// The labels of a stored create request.
#[derive(Deserialize)]
struct Labelled<'a> {
    #[serde(borrow, rename = "Labels")]
    labels: BTreeMap<&'a str, &'a str>,
}

fn services_of<'a>(state: &'a State, projects: &Projects) -> impl Iterator<Item = &'a Service> {
    let services = state.services.live().map(|service| &*service.value);
    services.filter(|service| projects.owns(project_of_service(service)))
}

/// The project of a container, as far as the store knows it. That of a task or a placed container is in its request,
/// since a container's own labels may come from its image.
#[must_use]
pub fn project_of_container<'a>(state: &'a State, id: &str) -> Option<&'a str> {
    if let Some(task) = state.services.tasks.get(id) {
        return project_of_service(state.services.all.get(&task.service)?);
    }
    let request = state.containers.get(id)?.request.as_ref()?;
    let Labelled { labels } = Labelled::deserialize(&request.create).ok()?;
    labels.get(STACK_LABEL).or(labels.get(COMPOSE_PROJECT_LABEL)).copied()
}

/// Whether a container with this ID and these labels belongs to the projects.
#[must_use]
pub fn sees_container(state: &State, projects: &Projects, id: &str, labels: &BTreeMap<String, String>) -> bool {
    if state.services.tasks.contains_key(id) || state.containers.contains_key(id) {
        return projects.owns(project_of_container(state, id));
    }
    // The cluster has forgotten a task or `run` container that is being removed. Any other is a host's own.
    let is_of_cluster = labels.contains_key(OWNER_LABEL) || labels.contains_key("com.docker.swarm.task.id");
    is_of_cluster && projects.owns(project_of(labels))
}

/// Whether a network is one of the projects', or one to which an admin has connected them.
#[must_use]
pub fn sees_network(state: &State, projects: &Projects, network: &NetworkResource) -> bool {
    let is_joined = |service: &Service| {
        let mut joined = service.current.spec.task_template.networks.iter();
        joined.any(|attachment| attachment.target == network.id)
    };
    projects.owns(project_of(&network.labels)) || services_of(state, projects).any(is_joined)
}

/// The same for a volume.
#[must_use]
pub fn sees_volume(state: &State, projects: &Projects, volume: &VolumeResource) -> bool {
    let mounts_it = |service: &Service| {
        service
            .container()
            .mounts
            .iter()
            .any(|mount| mount.source == volume.name)
    };
    projects.owns(volume.labels.as_ref().and_then(project_of)) || services_of(state, projects).any(mounts_it)
}

/// Whether one of the projects' services binds this path. Only then may a survey say what is there.
#[must_use]
pub fn sees_host_path(state: &State, projects: &Projects, path: &str) -> bool {
    services_of(state, projects).any(|service| {
        let container = service.container();
        let device = |mount: &'_ berth_wire::docker::Mount| mount.driver_options().get("device").cloned();
        let options = Options::parse(container).unwrap_or_default();

        let mut mounts = container.mounts.iter();
        let is_mounted = mounts.any(|mount| mount.source == path || device(mount).as_deref() == Some(path));
        is_mounted || options.binds().any(|bind| bind.source == path)
    })
}

/// The ID of the image that one of the projects' services runs under this name.
#[must_use]
pub fn deployed_image<'a>(state: &'a State, projects: &Projects, name: &str) -> Option<&'a str> {
    let service = services_of(state, projects).find(|service| service.container().image == name)?;
    Some(&state.services.revision(&service.current.revision)?.image.id)
}

/// Whether a service or release of the projects has the image with this ID.
#[must_use]
pub fn has_image(state: &State, projects: &Projects, id: &str) -> bool {
    let services = &state.services;
    let users = services.revisions_with_image(id);
    let mut users = users.flat_map(|revision| services.users_of_revision(revision));
    let mut released = services.released_with_image(id);

    users.any(|user| projects.owns(services.all.get(user).and_then(|one| project_of_service(one))))
        || released.any(|released| projects.owns(project_of(&released.deployment.spec.labels)))
}

/// Keeps the problems of the projects, and says of the others only that they make the projects suffer.
pub fn narrow_problems(projects: &Projects, list: &mut ProblemList) {
    let is_own = |subject: &Subject| projects.owns(subject.project());
    list.notes.clear();
    list.problems.retain_mut(|problem| {
        problem.affected.retain(is_own);
        if is_own(&problem.subject) {
            return true;
        }

        let is_of_cluster = matches!(problem.kind, ProblemKind::NoQuorum | ProblemKind::StoreFull);
        let is_shown = is_of_cluster || (problem.subject.project().is_none() && !problem.affected.is_empty());
        *problem = Problem {
            since: problem.since,
            affected: std::mem::take(&mut problem.affected),
            ..Problem::new(
                problem.kind,
                problem.subject.clone(),
                problem.severity,
                problem.cause.clone(),
            )
        };
        is_shown
    });
}

/// Replaces the names of other projects and their services in the texts of a response. The scheduler words a conflict
/// once for all readers, as in "port 80 is published by blog_web".
pub fn conceal(state: &State, projects: &Projects, document: &mut Value) {
    match document {
        Value::String(text) if text.contains(' ') => *text = concealed(state, projects, text),
        Value::Array(items) => items.iter_mut().for_each(|item| conceal(state, projects, item)),
        Value::Object(fields) => {
            for (_, value) in fields
                .iter_mut()
                .filter(|(name, _)| !VERBATIM_FIELDS.contains(&name.as_str()))
            {
                conceal(state, projects, value);
            }
        }
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn concealed(state: &State, projects: &Projects, text: &str) -> String {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-_".contains(letter);
    let is_others = |project: &str| {
        let services = &state.services;
        !projects.contains(project)
            && (services.histories.contains_key(project) || services.order.contains_key(project))
    };

    let mut result = String::with_capacity(text.len());
    let mut previous = "";
    for part in text.split_inclusive(is_separator) {
        let token = part.trim_end_matches(is_separator);
        let is_foreign = match previous {
            "project" | "stack" | "-p" if is_others(token) => true,
            // Without an underscore, it may be an ordinary word or one of the caller's own short names.
            _ if !token.contains('_') => false,
            _ => {
                let service = state.services.named(token);
                service.is_some_and(|service| !projects.owns(project_of_service(service)))
            }
        };

        result += if is_foreign { CONCEALED } else { token };
        result += &part[token.len()..];
        if !token.is_empty() {
            previous = token;
        }
    }
    result
}
