//! A volume has one writer unless the user says otherwise. Everything here follows from the stored spec.

mod lookalikes;
pub(super) mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::{Mount, VolumeKind};
use berth_wire::host_paths::holds_files;
use berth_wire::ids::ServiceId;
use berth_wire::message::Message;

use super::parse::Options;
use super::template::{expand, is_per_task};
use super::{Service, Switch, Task, TaskSpec};
use crate::CommandError;
use crate::causes::WriterCause;
use crate::schema::State;

/// The volumes and host paths in which a task may change data that its successor gets. They may contain templates.
pub(crate) fn written_sources(spec: &TaskSpec) -> BTreeSet<String> {
    let container = &spec.template.container_spec;
    let keeps_data = |mount: &&Mount| match mount.kind.as_str() {
        "volume" => !mount.source.is_empty() && VolumeKind::of(mount.driver_options()) != VolumeKind::Memory,
        "bind" => is_data_path(&mount.source),
        _ => false,
    };
    let writable = container.mounts.iter().filter(|mount| !mount.read_only);
    let mounted = writable.filter(keeps_data).map(|mount| mount.source.as_str());

    let options = Options::parse(container).unwrap_or_default();
    let binds = options.writable_binds().filter(|path| is_data_path(path));

    // A source whose name differs for each task never reaches a successor.
    let sources = mounted.chain(binds);
    sources
        .filter(|source| !is_per_task(source))
        .map(str::to_owned)
        .collect()
}

/// Whether a writable bind of this host path may hold data.
pub(crate) fn is_data_path(path: &str) -> bool {
    holds_files(path) && !path.ends_with(".sock")
}

/// What a task of `revision` must be the only one to write.
fn exclusive_sources(state: &State, service: &Service, revision: &str) -> BTreeSet<String> {
    if Switch::Overlap.is_on(service) {
        return BTreeSet::new();
    }
    match state.services.revision(revision) {
        Some(revision) => written_sources(&revision.spec),
        None => BTreeSet::new(),
    }
}

/// Whether a task of `revision` may run beside another one of its slot.
pub(crate) fn may_overlap(state: &State, service: &Service, revision: &str) -> bool {
    exclusive_sources(state, service, revision).is_empty()
}

/// The volumes and host paths that a placed task may write, with templates expanded.
pub(super) fn written_by(state: &State, task: &Task) -> BTreeSet<String> {
    let services = &state.services;
    let (Some(service), Some(revision)) = (services.all.get(&task.service), services.revision(&task.revision)) else {
        return BTreeSet::new();
    };
    let sources = written_sources(&revision.spec).into_iter();
    sources
        .map(|source| expand(&source, state, service, task, task.host.as_ref()))
        .collect()
}

/// The name of the service that must be the only writer, by volume or host path.
#[must_use]
pub fn sole_writers(state: &State) -> BTreeMap<String, String> {
    let mut writers = BTreeMap::new();
    for task in state.services.tasks.values().filter(|task| !task.is_retired()) {
        if let Some(service) = state.services.all.get(&task.service)
            && !service.is_removed()
            && !allows_sharing(service)
        {
            for source in written_by(state, task) {
                writers.insert(source, service.name.clone());
            }
        }
    }
    writers
}

/// What the deploy of the service with this ID must say about the writers of its volumes.
#[must_use]
pub fn writer_warnings(state: &State, id: &ServiceId) -> Vec<Message> {
    let Some(service) = state.services.all.get(id) else {
        return Vec::new();
    };
    let revision = state.services.revision(&service.current.revision);

    let warnings = [
        start_first_warning(state, service),
        revision.and_then(|revision| replicas::warning(state, service, &revision.spec)),
        lookalikes::warning(state, service),
    ];
    warnings.into_iter().flatten().map(Message::from).collect()
}

/// Warns a writer that asks for start-first. It gets stop-first instead.
fn start_first_warning(state: &State, service: &Service) -> Option<WriterCause> {
    let settings = &service.current.settings;
    let asks_for_start_first = settings.update.starts_first || settings.rollback.starts_first;
    if !asks_for_start_first || settings.job.is_some() {
        return None;
    }

    let source = exclusive_sources(state, service, &service.current.revision).pop_first()?;
    let service_name = service.name.clone();
    Some(WriterCause::StopsFirst { service_name, source })
}

/// Refuses a spec that asks for a second writer. Docker's client would drop a warning about a stack's new service.
pub(super) fn check_writers(state: &State, service: &Service, spec: &TaskSpec) -> Result<(), CommandError> {
    lookalikes::check(state, service, spec)?;
    replicas::check(state, service, spec)
}

/// Whether the user has said that the service's data needs no protection from other slots and services.
fn allows_sharing(service: &Service) -> bool {
    Switch::Overlap.is_on(service) || service.current.settings.is_stateless
}
