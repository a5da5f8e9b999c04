//! Each replica of a service writes its own copy of a local volume, and a host has only one.

use berth_wire::cluster::Availability;
use berth_wire::ids::HostId;

use super::{allows_sharing, written_sources};
use crate::CommandError;
use crate::causes::WriterCause;
use crate::schema::State;
use crate::services::commands::live_service;
use crate::services::constraints::meets_constraints;
use crate::services::names::alias_pattern;
use crate::services::template::{is_per_slot, volume_pattern};
use crate::services::{Change, Service, TaskSpec};

/// The volumes that replicas on one host would write at once, unless the user allows that for all volumes.
fn contended_volumes(service: &Service, spec: &TaskSpec) -> Vec<String> {
    let job = service.current.settings.job.as_ref();
    if allows_sharing(service) || job.is_some_and(|job| job.max_concurrent == 1) {
        return Vec::new();
    }
    let sources = written_sources(spec).into_iter();
    sources
        .filter(|source| !source.starts_with('/') && !is_per_slot(source))
        .collect()
}

/// How many slots of the service have used the host's copy.
fn count_users(state: &State, service: &Service, volume: &str, host: &HostId) -> usize {
    let name = volume_pattern(volume, state, service, &service.current, Some(host));
    let user = state
        .recorded_copy(host, &name)
        .and_then(|copy| copy.users.get(&service.name));
    user.map_or(0, |user| user.slots.len())
}

/// The volumes of which no slot may join another slot's copy. A service whose slots share one may keep doing so.
pub(crate) fn unshared_volumes(state: &State, service: &Service, spec: &TaskSpec) -> Vec<String> {
    let mut volumes = contended_volumes(service, spec);
    volumes.retain(|volume| {
        let is_local = spec.volumes.contains(volume);
        let is_declared_shared = service.current.settings.shared_volumes.contains(volume);
        let mut hosts = state.slot_volumes.keys();
        is_local && !is_declared_shared && hosts.all(|host| count_users(state, service, volume, host) <= 1)
    });
    volumes
}

/// The number of replicas, if the spec would let some of them run on one host.
fn unspread_replicas(service: &Service) -> Option<u64> {
    let settings = &service.current.settings;
    settings
        .replicas
        .filter(|replicas| *replicas > 1 && settings.max_per_host != 1)
}

/// Finds a volume for whose copies the replicas outnumber the hosts.
fn host_shortage(state: &State, service: &Service, spec: &TaskSpec) -> Option<WriterCause> {
    let replicas = unspread_replicas(service)?;
    for volume in unshared_volumes(state, service, spec) {
        let has_replica_copy = |host: &HostId| count_users(state, service, &volume, host) > 0;
        let takes_new_replica =
            |host: &HostId| state.availability(host) == Availability::Active && meets_constraints(state, service, host);
        let usable = state
            .hosts
            .keys()
            .filter(|host| has_replica_copy(host) || takes_new_replica(host));
        let hosts = usable.count() as u64;

        // Without any host, the replicas wait for another reason.
        if (1..replicas).contains(&hosts) {
            return Some(WriterCause::TooFewHosts {
                service_name: service.name.clone(),
                volume,
                hosts,
                replicas,
            });
        }
    }
    None
}

/// Refuses a spec that causes a shortage of hosts. One that exists must not block updates and rollbacks.
pub(super) fn check(state: &State, service: &Service, spec: &TaskSpec) -> Result<(), CommandError> {
    let Some(shortage) = host_shortage(state, service, spec) else {
        return Ok(());
    };
    if service.change == Change::Rollback {
        return Ok(());
    }

    if let Ok(old) = live_service(state, &service.id)
        && let Some(old_revision) = state.services.revision(&old.current.revision)
        && host_shortage(state, old, &old_revision.spec).is_some()
    {
        return Ok(());
    }
    Err(CommandError::conflict(shortage))
}

/// Warns of replicas that wait for a host, or that share a copy although the user has not asked for it.
pub(super) fn warning(state: &State, service: &Service, spec: &TaskSpec) -> Option<WriterCause> {
    unspread_replicas(service)?;
    if let Some(shortage) = host_shortage(state, service, spec) {
        return Some(shortage);
    }

    // Compose sets `berth.volumes` by itself, so there the label says nothing about what the user wants.
    let is_from_compose = alias_pattern(service).is_some();
    let is_asked_for = |volume: &String| !is_from_compose && service.current.settings.shared_volumes.contains(volume);
    let unshared = unshared_volumes(state, service, spec);
    let mut contended = contended_volumes(service, spec).into_iter();
    let volume = contended.find(|volume| !unshared.contains(volume) && !is_asked_for(volume))?;

    let service_name = service.name.clone();
    Some(WriterCause::ReplicasShareCopy { service_name, volume })
}
