//! The transactions that create, update, roll back and remove a service.

mod edits;
mod ports;
mod revisions;

use berth_wire::ids::{HostId, ServiceId};
use berth_wire::message::Message;
use berth_wire::reasons::Explanation;
use berth_wire::releases::ReleaseOutcome;
use berth_wire::transaction::Transaction;

pub use self::edits::{changes_other_than_image, is_passed_over, keep_project_data};
pub(crate) use self::ports::service_on_port;
pub(crate) use self::revisions::image_ids;
use self::revisions::{build_revision, find_equal_revision};
pub use self::revisions::{image_sources, images_of};
use super::constraints::{count_slots, meets_constraints, pinning_volumes};
use super::https::password;
use super::names::alias_pattern;
use super::parse::{ParsedSpec, mode_name, read};
use super::secrets::may_return_to_removed;
use super::writers::check_writers;
use super::{
    Change, Deployment, Phase, Revision, Service, ServiceStatus, Settings, TaskRef, TaskSpec, guard, https, keys,
};
use crate::CommandError;
use crate::causes::{NetworkCause, Offer, ServiceCause};
use crate::schema::{Image, State, TransactionBuilder, budget, version};

/// Further services are rejected, because every host keeps all specs in memory.
pub const MAX_SERVICES: usize = 1_000;
/// Further slots are rejected, because each scheduling round visits all of them. A global service has one per host.
const MAX_SLOTS: u64 = 5_000;

/// A client's request to run a spec.
#[derive(Debug, Clone)]
pub struct ResolvedSpec {
    /// The spec.
    pub parsed: ParsedSpec,
    /// The spec's image, with a host that has it if one is known; `None` keeps the service's current image.
    pub image: Option<(Image, Option<HostId>)>,
    /// Like `image`, for each further architecture; ignored while `image` is `None`.
    pub other_images: Vec<(Image, Option<HostId>)>,
    /// Like `image`, for the sources of image mounts. A source that is not listed keeps its current image, or else is
    /// taken as an image's ID.
    pub mounted_images: Vec<(Image, Option<HostId>)>,
    /// The ID of the new revision, if one is needed.
    pub revision_id: String,
    /// The time, in Unix nanoseconds.
    pub now: i64,
}

/// Builds the transaction that creates a service. Without a name in its spec, the service is named after its ID.
///
/// # Errors
/// If the name or a port is in use, or a limit is reached.
pub fn create_service(state: &State, id: &ServiceId, deploy: &ResolvedSpec) -> Result<Transaction, CommandError> {
    let name = match deploy.parsed.name.as_str() {
        "" => format!("service-{id:.8}"),
        name => name.to_owned(),
    };
    let is_name_taken = state.services.namesakes(&name).next().is_some();
    if is_name_taken {
        return Err(CommandError::conflict(ServiceCause::ServiceNameTaken { name }));
    }
    if state.services.index.totals.services >= MAX_SERVICES {
        return Err(CommandError::invalid(ServiceCause::TooManyServices {
            limit: MAX_SERVICES,
        }));
    }

    let mut service = Service {
        name,
        generation: 1,
        created: deploy.now,
        updated: deploy.now,
        ..Service::new(id.clone())
    };
    let parsed = password::keep_in_deploy(state, &service, &deploy.parsed)?;
    service.current = Deployment {
        revision: deploy.revision_id.clone(),
        ..build_deployment(state, &service, &parsed)?
    };

    let current_revision = None;
    let revision = build_revision(deploy, current_revision)?;
    let transaction = write_service(state, &service, &revision)?;
    budget::admit(state, transaction)
}

/// Replaces the spec of the service whose generation is `version`.
///
/// # Errors
/// If the service has changed, the spec has another name or mode, a port is in use, or a limit is reached.
pub fn update_service(
    state: &State,
    id: &ServiceId,
    version: u64,
    deploy: &ResolvedSpec,
) -> Result<Transaction, CommandError> {
    let deploy = with_kept_password(state, service_at(state, id, version)?, deploy)?;
    update_at_pace(state, id, version, &deploy, Pace::Update)
}

/// Whether [`update_service`] would leave the spec of a service as it is. That needs no transaction, which costs
/// several times as much.
///
/// # Errors
/// If that update would be rejected.
pub(crate) fn keeps_spec(state: &State, old: &Service, deploy: &ResolvedSpec) -> Result<bool, CommandError> {
    let deploy = with_kept_password(state, old, deploy)?;
    let (service, revision) = plan_update(state, old, &deploy, Pace::Update)?;
    if !is_equivalent(&old.current, &service.current) {
        return Ok(false);
    }
    check_service(state, &service, &revision).map(|_| true)
}

/// Like [`update_service`], but only one slot gets the new revision until [`promote_service`].
pub(crate) fn update_as_canary(
    state: &State,
    id: &ServiceId,
    version: u64,
    deploy: &ResolvedSpec,
) -> Result<Transaction, CommandError> {
    let deploy = with_kept_password(state, service_at(state, id, version)?, deploy)?;
    update_at_pace(state, id, version, &deploy, Pace::Canary)
}

/// Lets the update of a canary reach the other slots. As a new generation, it begins without the update's delay.
pub(crate) fn promote_service(state: &State, canary: &Service, now: i64) -> Transaction {
    let service = next_generation(canary, Change::Update, now);
    let mut writes = TransactionBuilder::default();
    writes.set(keys::service(&service.id), &service);

    // The first slot need not prove itself again.
    if let Some(status) = state
        .services
        .status(canary)
        .filter(|status| status.phase == Phase::Deploying)
    {
        let status = ServiceStatus {
            generation: service.generation,
            ..status.clone()
        };
        writes.set(keys::status(&service.id), &status);
    }
    guard::finish(state, &mut writes)
}

fn with_kept_password(state: &State, old: &Service, deploy: &ResolvedSpec) -> Result<ResolvedSpec, CommandError> {
    Ok(ResolvedSpec {
        parsed: password::keep_in_deploy(state, old, &deploy.parsed)?,
        ..deploy.clone()
    })
}

/// How an update replaces the tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// As its `UpdateConfig` says.
    Update,
    /// It holds after one slot.
    Canary,
    /// It returns to a release. With `starts_first`, each new task starts before the old one stops, whatever the spec's
    /// order.
    Rollback { starts_first: bool },
}

/// Builds the transaction that replaces the spec of the service whose generation is `version`, like [`update_service`].
/// The spec must already have any password that it keeps.
pub(crate) fn update_at_pace(
    state: &State,
    id: &ServiceId,
    version: u64,
    deploy: &ResolvedSpec,
    pace: Pace,
) -> Result<Transaction, CommandError> {
    let old = service_at(state, id, version)?;
    let (service, revision) = plan_update(state, old, deploy, pace)?;
    let transaction = write_service(state, &service, &revision)?;

    // A spec that changes nothing is accepted even while the state exceeds its budget.
    if is_equivalent(&old.current, &service.current) {
        return Ok(transaction);
    }
    budget::admit_update(state, transaction, &old.current, &service.current)
}

/// The next generation of `old`, and the revision that it runs.
fn plan_update(
    state: &State,
    old: &Service,
    deploy: &ResolvedSpec,
    pace: Pace,
) -> Result<(Service, Revision), CommandError> {
    let parsed = &deploy.parsed;
    if !parsed.name.is_empty() && parsed.name != old.name {
        return Err(CommandError::unsupported("renaming services is not supported"));
    }
    if mode_name(&parsed.settings) != mode_name(&old.current.settings) {
        return Err(CommandError::unsupported("service mode change is not allowed"));
    }

    // A revision is what the tasks run, so a change of its ID replaces them.
    let mut deployment = build_deployment(state, old, parsed)?;
    let changes_only_replicas = only_scales(state, old, parsed);
    let keeps_image = deploy.image.is_none();
    let revision = if changes_only_replicas && keeps_image {
        // Keep the revision: a new one would have the newest versions of the secrets, and so replace the tasks.
        revision_of(state, old)?.clone()
    } else {
        let revision = build_revision(deploy, state.services.revision(&old.current.revision))?;
        let reused_id = find_equal_revision(state, old, &revision);
        deployment.revision = reused_id.unwrap_or(&deploy.revision_id).clone();
        revision
    };

    let is_scaling = changes_only_replicas && deployment.revision == old.current.revision;
    let keeps_tasks = keeps_image && deployment.revision == old.current.revision;
    let mut service = classify_update(state, old, deployment, is_scaling, deploy.now);
    match pace {
        // An edit of the stored spec, such as scaling, must not promote a canary.
        Pace::Update => service.canary_since = old.canary_since.filter(|_| keeps_tasks),
        Pace::Canary => service.canary_since = service.replaces_revision().then(|| old.next_canary_since(deploy.now)),
        Pace::Rollback { starts_first } => (service.restores_release, service.starts_first) = (true, starts_first),
    }

    check_volume_hosts(state, old, &service, &revision.spec)?;
    Ok((service, revision))
}

/// Rejects new constraints that a slot could not follow because of its volume. `spec` is what `new` runs.
fn check_volume_hosts(state: &State, old: &Service, new: &Service, spec: &TaskSpec) -> Result<(), CommandError> {
    // This is empty for a global service, whose slots never change their host.
    let remaining_slots = 1..=new.current.settings.replicas.unwrap_or(0);
    let tasks = state.services.tasks_of(&old.id);
    let active = tasks.filter(|stored| !stored.task.is_retired());

    for TaskRef { task, .. } in active {
        if remaining_slots.contains(&task.slot)
            && let Some(volumes) = pinning_volumes(state, new, task)
            && let Some(kept_volume) = volumes.intersection(&spec.volumes).next()
            && let Some(holder) = task.data_host()
            && meets_constraints(state, old, holder)
            && !meets_constraints(state, new, holder)
        {
            let cause = excluded_data(state, new, task.slot, holder, kept_volume);
            return Err(CommandError::conflict(cause));
        }
    }
    Ok(())
}

/// The cause for refusing the constraints of `new`, which exclude the `holder` of a slot's volume. It says how the
/// volume can get to a host that they allow.
fn excluded_data(state: &State, new: &Service, slot: u64, holder: &HostId, volume: &str) -> ServiceCause {
    let service_name = new.name.clone();
    let host_name = state.host_name(holder).to_owned();
    if !state.is_host_lost(holder) {
        return ServiceCause::ConstraintsExcludeData {
            service_name,
            slot,
            volume: volume.to_owned(),
            host_name,
        };
    }

    // A lost host cannot be drained, but the volume can be restored on another one.
    let offer = restore_offer_for(state, new, holder, volume);
    ServiceCause::ConstraintsExcludeLostHost {
        service_name,
        slot,
        volume: volume.to_owned(),
        host_name,
        offer,
    }
}

/// The way back to a lost holder's volume. A snapshot is offered for a host that `new` allows.
fn restore_offer_for(state: &State, new: &Service, holder: &HostId, volume: &str) -> Option<Offer> {
    let offer = state.restore_offer(holder, volume)?;
    let Offer::HasSnapshot {
        time,
        is_in_earlier_repository: false,
        ..
    } = offer
    else {
        return Some(offer);
    };

    let target = state.hosts.keys().find(|id| {
        let has_namesake = state.reports_volume(id, volume) == Some(true);
        state.is_host_ready(id) && !has_namesake && meets_constraints(state, new, id)
    });
    Some(Offer::HasSnapshotFor {
        volume: volume.to_owned(),
        time,
        target: target.map_or("HOST", |id| state.host_name(id)).to_owned(),
    })
}

/// Returns the service whose generation is `version` to its previous spec. `failure` is why the update failed,
/// or `None` for a manual rollback.
///
/// # Errors
/// If the service has changed or has no previous spec, or a port, network or secret of that spec is not available.
pub fn roll_back_service(
    state: &State,
    id: &ServiceId,
    version: u64,
    failure: Option<&Message>,
    now: i64,
) -> Result<Transaction, CommandError> {
    let old = service_at(state, id, version)?;
    return_to_previous(state, next_generation(old, Change::Rollback, now), old, failure)
}

/// Like [`roll_back_service`], for a canary that is not promoted. No one has asked for that, so a stop outlasts it.
pub(crate) fn withdraw_canary(
    state: &State,
    canary: &Service,
    failure: Option<&Message>,
    now: i64,
) -> Result<Transaction, CommandError> {
    let next = Service {
        is_stopped: canary.is_stopped,
        switched: canary.switched,
        ..next_generation(canary, Change::Rollback, now)
    };
    return_to_previous(state, next, canary, failure)
}

/// Writes the `next` generation of `old` with the previous spec.
fn return_to_previous(
    state: &State,
    next: Service,
    old: &Service,
    failure: Option<&Message>,
) -> Result<Transaction, CommandError> {
    let Some(previous) = &old.previous else {
        return Err(CommandError::invalid(ServiceCause::NoPreviousSpec {
            service_name: old.name.clone(),
        }));
    };
    if !previous.settings.ingress.is_empty() && state.network.active_range().is_none() {
        let users = "the ingress ports of the previous spec".into();
        return Err(CommandError::conflict(NetworkCause::NetworkOff { users }));
    }

    let mut restored = previous.clone();
    password::keep_in_rollback(state, old, &mut restored.spec, &mut restored.settings)?;

    let is_manual = failure.is_none();
    let failure = failure.cloned().unwrap_or_default();
    let service = Service {
        current: restored,
        // A manual rollback swaps the two specs. An automatic one drops the spec that has failed, so that a second
        // rollback cannot return to it.
        previous: is_manual.then(|| old.current.clone()),
        remedies: failure.remedies().to_vec(),
        rollback_cause: Explanation::from(&failure),
        ..next
    };
    let revision = revision_of(state, &service)?;

    let mut files = revision.spec.files.iter();
    if let Some(removed) = files.find(|file| !state.services.secrets.contains_key(&file.secret))
        && !may_return_to_removed(state, old)
    {
        return Err(CommandError::conflict(ServiceCause::PreviousSecretRemoved {
            path: removed.path.clone(),
        }));
    }
    // Stateless tasks were free to change hosts, so their volumes may not be where the tasks now run.
    let becomes_stateful = old.current.settings.is_stateless && !previous.settings.is_stateless;
    if becomes_stateful && !revision.spec.volumes.is_empty() {
        return Err(CommandError::conflict(ServiceCause::TasksMayHaveLeftVolumes));
    }
    check_volume_hosts(state, old, &service, &revision.spec)?;

    // The previous spec is stored already, so only further replicas need space. The budget never holds up the
    // rollback of a failed update.
    let transaction = write_service(state, &service, revision)?;
    if is_manual && previous.settings.replicas > old.current.settings.replicas {
        return budget::admit(state, transaction);
    }
    Ok(transaction)
}

/// Marks a service as removed, which frees its name, ports and secrets. The scheduler deletes it after its tasks.
///
/// # Errors
/// If there is no such service.
pub fn remove_service(state: &State, id: &ServiceId, now: i64) -> Result<Transaction, CommandError> {
    let service = next_generation(live_service(state, id)?, Change::Remove, now);
    let mut writes = super::binds::before_removal(state, &service);
    password::record_vacated_routes(state, &service, &mut writes);
    writes.set(keys::service(id), &service);

    if let Some(stack) = service.compose_project()
        && ends_releases(state, stack, id)
    {
        writes.delete_directory(keys::releases(stack));
    }
    Ok(guard::finish(state, &mut writes))
}

/// A stack's releases go with its last service, whichever client removes that, unless a deploy is replacing it.
fn ends_releases(state: &State, stack: &str, removed: &ServiceId) -> bool {
    let history = state.services.histories.get(stack);
    let Some(last) = history.and_then(|history| history.releases.last()) else {
        return false;
    };
    if last.outcome == ReleaseOutcome::Unfinished {
        return false;
    }

    let mut others = state.services.live().filter(|service| service.id != *removed);
    others.all(|other| other.compose_project() != Some(stack))
}

/// Whether a spec changes the number of replicas and nothing else. Without [`ResolvedSpec::image`], such an update
/// also keeps the versions of the secrets.
#[must_use]
pub fn only_scales(state: &State, service: &Service, parsed: &ParsedSpec) -> bool {
    parsed.settings.replicas != service.current.settings.replicas && is_same_but_for_replicas(state, service, parsed)
}

/// Whether `parsed` differs from the service's spec at most in its replicas and in the versions of its secrets.
pub(crate) fn is_same_but_for_replicas(state: &State, service: &Service, parsed: &ParsedSpec) -> bool {
    let current = &service.current;
    if parsed.spec.labels != current.spec.labels {
        return false;
    }

    let Ok(ingress) = ports::assign(state, service, parsed) else {
        return false;
    };
    let unscaled = Settings {
        replicas: current.settings.replicas,
        // These follow from labels, which are compared as part of the spec.
        min_drain_ms: current.settings.min_drain_ms,
        max_drain_ms: current.settings.max_drain_ms,
        https: current.settings.https.clone(),
        ingress,
        ..parsed.settings.clone()
    };
    if unscaled != current.settings {
        return false;
    }

    revision_of(state, service).is_ok_and(|old| without_versions(&old.spec) == without_versions(&parsed.task))
}

fn without_versions(spec: &TaskSpec) -> TaskSpec {
    let mut spec = spec.clone();
    spec.files.iter_mut().for_each(|file| file.version.clear());
    spec
}

pub(crate) fn live_service<'a>(state: &'a State, id: &ServiceId) -> Result<&'a Service, CommandError> {
    let service = state.services.all.get(id).map(|service| &*service.value);
    service
        .filter(|service| !service.is_removed())
        .ok_or_else(|| CommandError::not_found(format!("service {id} not found")))
}

/// The service with this ID, if its generation is still `version`.
fn service_at<'a>(state: &'a State, id: &ServiceId, version: u64) -> Result<&'a Service, CommandError> {
    let service = live_service(state, id)?;
    if service.generation != version {
        return Err(CommandError::internal(ServiceCause::OutOfSequence));
    }
    Ok(service)
}

pub(crate) fn revision_of<'a>(state: &'a State, service: &Service) -> Result<&'a Revision, CommandError> {
    let revision = state.services.revision(&service.current.revision);
    revision.ok_or_else(|| {
        CommandError::conflict(ServiceCause::RevisionMissing {
            service_name: service.name.clone(),
        })
    })
}

/// The service's next generation, still with the same specs. Any such change starts a service that is stopped.
fn next_generation(old: &Service, change: Change, now: i64) -> Service {
    Service {
        generation: old.generation + 1,
        change,
        is_repeat: false,
        rollback_cause: Explanation::default(),
        remedies: Vec::new(),
        updated: now,
        is_stopped: false,
        starts_first: false,
        restores_release: false,
        canary_since: None,
        switched: if old.is_stopped { Some(now) } else { old.switched },
        ..old.clone()
    }
}

/// Completes a spec with the service's name and port numbers. The revision is still the current one.
fn build_deployment(state: &State, service: &Service, parsed: &ParsedSpec) -> Result<Deployment, CommandError> {
    let mut spec = parsed.spec.clone();
    if spec.name != service.name {
        let mut json = spec.json();
        json["Name"] = service.name.as_str().into();
        spec = read(json)?;
    }

    Ok(Deployment {
        spec,
        settings: Settings {
            ingress: ports::assign(state, service, parsed)?,
            ..parsed.settings.clone()
        },
        revision: service.current.revision.clone(),
    })
}

/// Whether two specs mean the same, however they are written.
pub(crate) fn is_equivalent(old: &Deployment, new: &Deployment) -> bool {
    new.revision == old.revision && new.settings == old.settings && new.spec.labels == old.spec.labels
}

/// The service's next generation after an update to `new`, with the kind of change and the spec to which a rollback
/// would return. `is_scaling` says that only the number of replicas changes.
fn classify_update(state: &State, old: &Service, new: Deployment, is_scaling: bool, now: i64) -> Service {
    let status = state.services.status(old);
    // These two describe the rollout of the old generation.
    let has_completed =
        old.change == Change::Unchanged || status.is_some_and(|status| status.phase == Phase::Completed);
    // A repeat has only sent the same spec again, and so is no rollout of a new one.
    let is_in_update = old.change == Change::Update && !old.is_repeat && !has_completed;

    let is_same_spec = is_equivalent(&old.current, &new);
    let tasks = Vec::from_iter(state.services.tasks_of(&old.id));
    let slots = count_slots(state, old, &tasks);

    // Scaling in the middle of an update or rollback stays an update, since some tasks may still be outdated.
    let has_no_tasks_to_replace = has_completed || matches!(old.change, Change::Create | Change::Scale);
    let change = if new.settings.job.is_some() {
        // As in Swarm, each update runs a job again.
        Change::Update
    } else if is_same_spec && has_completed && slots.up_to_date == slots.desired {
        Change::Unchanged
    } else if is_scaling && has_no_tasks_to_replace {
        Change::Scale
    } else {
        Change::Update
    };

    let mut service = Service {
        current: new,
        is_repeat: is_same_spec && !is_in_update,
        ..next_generation(old, change, now)
    };
    // The spec of an unfinished update is not known to work, so a rollback does not return to it.
    if !is_same_spec && !is_in_update {
        service.previous = Some(old.current.clone());
    }
    service
}

/// Checks a service against the rest of the cluster, and builds the transaction that writes it, with its current
/// `revision` if that is new. The transaction fails if any service or secret changes first.
fn write_service(state: &State, service: &Service, revision: &Revision) -> Result<Transaction, CommandError> {
    let mut writes = check_service(state, service, revision)?;
    if !state.services.revisions.contains_key(&service.current.revision) {
        writes.set(keys::revision(&service.current.revision), revision);
    }
    password::record_vacated_routes(state, service, &mut writes);
    writes.set(keys::service(&service.id), service);
    Ok(guard::finish(state, &mut writes))
}

/// Checks a service against the rest of the cluster. Returns the start of its transaction, with the conditions.
fn check_service(state: &State, service: &Service, revision: &Revision) -> Result<TransactionBuilder, CommandError> {
    check_slots(state, service)?;
    ports::check(state, service, &revision.spec)?;
    https::check(state, service, &revision.spec)?;
    check_alias(state, service)?;
    check_writers(state, service, &revision.spec)?;

    let mut writes = TransactionBuilder::default();
    if revision.spec.is_single_instance() {
        // A successor relies on the old task's host to enforce the fencing deadline.
        version::require(state, &mut writes)?;
    }

    // `guard::finish` detects only changes of services and secrets. An overlay or unused secret data can be deleted
    // without such a change, so each gets a condition of its own.
    for overlay in revision.spec.overlays.keys() {
        if !state.network.overlays.contains_key(overlay) {
            return Err(CommandError::not_found(format!("network {overlay} not found")));
        }
        writes.if_exists(crate::schema::keys::overlay(overlay));
    }
    for file in &revision.spec.files {
        if !state.services.secret_data.contains_key(&file.version) {
            return Err(CommandError::conflict(ServiceCause::SecretDataMissing {
                path: file.path.clone(),
            }));
        }
        writes.if_exists(keys::secret_data(&file.version));
    }
    Ok(writes)
}

/// Rejects only growth, since hosts that join can take global services beyond the limit.
fn check_slots(state: &State, service: &Service) -> Result<(), CommandError> {
    let slots = |service: &Service| service.current.settings.replicas.unwrap_or(state.hosts.len() as u64);
    let before = state.services.index.totals.slots(state.hosts.len());
    let after = before - live_service(state, &service.id).map_or(0, slots) + slots(service);
    if after > before.max(MAX_SLOTS) {
        return Err(CommandError::invalid(ServiceCause::TooManySlots {
            limit: MAX_SLOTS,
            wanted: after,
        }));
    }
    Ok(())
}

/// Rejects a new alias that is taken. A name that means two containers would send commands to the wrong one.
fn check_alias(state: &State, service: &Service) -> Result<(), CommandError> {
    let Some(alias) = alias_pattern(service) else {
        return Ok(());
    };
    let stored = state.services.all.get(&service.id);
    if stored.is_some_and(|stored| alias_pattern(stored) == Some(alias)) {
        return Ok(());
    }

    let mut holders = state.services.index.live_by_alias.get(alias);
    if let Some(other) = holders.find_map(|id| state.services.all.get(id)) {
        return Err(CommandError::conflict(ServiceCause::AliasOfService {
            alias: alias.to_owned(),
            service_name: other.name.clone(),
        }));
    }
    if state.containers.values().any(|container| container.name() == alias) {
        return Err(CommandError::conflict(ServiceCause::AliasOfContainer {
            alias: alias.to_owned(),
        }));
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use berth_wire::labels::ALIAS_LABEL;
    use berth_wire::network::Transport;
    use berth_wire::transaction::Write;
    use serde_json::{Value, json};

    use super::*;
    use crate::schema::keys::document_key;
    use crate::schema::to_json;
    use crate::services::Port;
    use crate::services::parse::parse_spec;
    use crate::services::parse::tests::{cluster, spec_with, spec_with_options};
    use crate::services::standby::missing_images;

    /// A deploy of one tag that means `image`, with a fresh revision ID for each image.
    fn deploy(image: &str, replicas: u64, published: &[u16]) -> ResolvedSpec {
        let port = |&published: &u16| Port {
            protocol: Transport::Tcp,
            published,
            target: 80,
        };
        let settings = Settings {
            replicas: Some(replicas),
            ingress: published.iter().map(port).collect(),
            ..Settings::default()
        };
        ResolvedSpec {
            parsed: ParsedSpec {
                name: String::new(),
                image: "app".to_owned(),
                spec: json!({}).try_into().unwrap(),
                settings,
                task: TaskSpec::default(),
            },
            image: Some((
                Image {
                    id: image.to_owned(),
                    ..Image::default()
                },
                Some(HostId::new("a")),
            )),
            other_images: Vec::new(),
            mounted_images: Vec::new(),
            revision_id: image.to_owned(),
            now: 1,
        }
    }

    /// A deploy of a client's spec, whose tag means `image`.
    pub(crate) fn deploy_spec(image: &str, spec: &Value) -> ResolvedSpec {
        ResolvedSpec {
            parsed: parse_spec(&cluster(), spec, &BTreeMap::new()).unwrap(),
            ..deploy(image, 0, &[])
        }
    }

    pub(crate) fn commit(state: &mut State, command: impl Fn(&State) -> Result<Transaction, CommandError>) {
        for write in command(state).unwrap().writes {
            let Write::Set(write) = write else {
                panic!("commands delete nothing")
            };
            state.apply(&write.key, Some(&write.value), state.index + 1);
        }
    }

    /// One host, on which a container publishes port 30001, and the service `web`.
    fn cluster_with(web: &ResolvedSpec) -> State {
        let mut state = State::default();
        let host = json!({ "id": "a", "name": "a", "port": 2377 });
        let status = json!({ "inventory": { "reserved": { "ports": ["30001/tcp"] } } });
        state.apply(&document_key("hosts", "a"), Some(&host.to_string()), 1);
        state.apply(&document_key("status", "a"), Some(&status.to_string()), 2);
        commit(&mut state, |state| create_service(state, &ServiceId::new("web"), web));
        state
    }

    fn summary(state: &State) -> (Change, &str, Option<&str>) {
        let web = live_service(state, &ServiceId::new("web")).unwrap();
        let previous = web.previous.as_ref().map(|previous| previous.revision.as_str());
        (web.change, &web.current.revision, previous)
    }

    #[test]
    fn a_deployed_image_is_kept_on_two_hosts() {
        assert_two_copies(&deploy("1", 0, &[]));
        let pinned = spec_with("TaskTemplate.Placement", json!({ "Constraints": ["node.hostname==c"] }));
        assert_two_copies(&deploy_spec("1", &pinned));
    }

    fn assert_two_copies(web: &ResolvedSpec) {
        let mut state = cluster_with(web);
        let hosts = ["a", "b", "c"];
        for id in hosts {
            let host = json!({ "id": id, "name": id, "port": 2377 });
            state.apply(&document_key("hosts", id), Some(&host.to_string()), state.index + 1);
            state.leases.insert(HostId::new(id), "lease".to_owned());
        }
        let fetches = |state: &State| hosts.map(|id| missing_images(state, &HostId::new(id)).count());
        assert_eq!(fetches(&state), [0, 0, 0]);
        let status = json!({ "inventory": { "images": { "1": [] } } }).to_string();
        for (holder, wanted) in [("c", [1, 0, 0]), ("b", [0, 0, 0])] {
            state.apply(&document_key("status", holder), Some(&status), state.index + 1);
            assert_eq!(fetches(&state), wanted);
        }
        state.leases.remove("c");
        assert_eq!(fetches(&state), [1, 0, 0]);
    }

    #[test]
    fn updates_keep_the_last_good_spec() {
        let mut state = cluster_with(&deploy("1", 0, &[]));
        let steps = [
            (Phase::Completed, "1", 0, (Change::Unchanged, "1", None)),
            (Phase::Completed, "1", 1, (Change::Scale, "1", Some("1"))),
            (Phase::Completed, "2", 1, (Change::Update, "2", Some("1"))),
            (Phase::Paused, "3", 1, (Change::Update, "3", Some("1"))),
            (Phase::Deploying, "3", 2, (Change::Update, "3", Some("1"))),
            (Phase::Completed, "3", 2, (Change::Update, "3", Some("1"))),
            (Phase::Completed, "4", 3, (Change::Update, "4", Some("3"))),
        ];
        for (generation, (phase, image, replicas, wanted)) in (1..).zip(steps) {
            let status = ServiceStatus {
                generation,
                phase,
                ..ServiceStatus::default()
            };
            state.apply(
                &keys::status(&ServiceId::new("web")),
                Some(&to_json(&status)),
                state.index + 1,
            );
            let mut deploy = deploy(image, replicas, &[]);
            if state.services.revisions.contains_key(image) {
                deploy.revision_id = "duplicate".to_owned();
            }
            commit(&mut state, |state| {
                update_service(state, &ServiceId::new("web"), generation, &deploy)
            });
            assert_eq!(summary(&state), wanted, "generation {generation}");
        }
    }

    #[test]
    fn a_rollback_keeps_the_remedies_of_its_cause_for_one_generation() {
        let id = ServiceId::new("web");
        let abandon = berth_wire::remedy::abandon("data", None);
        let failure = berth_wire::message!("it waits. Or start empty: {}", abandon);
        let mut state = cluster_with(&deploy("1", 1, &[]));
        commit(&mut state, |state| update_service(state, &id, 1, &deploy("2", 1, &[])));

        commit(&mut state, |state| roll_back_service(state, &id, 2, Some(&failure), 1));
        assert_eq!(state.services.all[&id].remedies, [abandon]);

        commit(&mut state, |state| update_service(state, &id, 3, &deploy("3", 1, &[])));
        assert_eq!(state.services.all[&id].remedies, []);
    }

    #[test]
    fn only_a_manual_rollback_can_be_undone() {
        let failure = Message::from("it failed");
        for (cause, previous) in [(None, Some("2")), (Some(&failure), None)] {
            let mut state = cluster_with(&deploy("1", 1, &[]));
            assert!(matches!(
                roll_back_service(&state, &ServiceId::new("web"), 1, cause, 1).unwrap_err(),
                CommandError::Invalid(_)
            ));
            commit(&mut state, |state| {
                update_service(state, &ServiceId::new("web"), 1, &deploy("2", 1, &[]))
            });
            assert!(matches!(
                roll_back_service(&state, &ServiceId::new("web"), 1, cause, 1).unwrap_err(),
                CommandError::Internal(_)
            ));
            commit(&mut state, |state| {
                roll_back_service(state, &ServiceId::new("web"), 2, cause, 1)
            });
            assert_eq!(summary(&state), (Change::Rollback, "1", previous));
        }
    }

    #[test]
    fn an_assigned_port_is_free_and_stays() {
        let mut state = cluster_with(&deploy("1", 1, &[0, 30_000]));
        commit(&mut state, |state| {
            update_service(state, &ServiceId::new("web"), 1, &deploy("1", 2, &[30_000, 0]))
        });
        let web = live_service(&state, &ServiceId::new("web")).unwrap();
        let numbers: Vec<u16> = web.current.settings.ingress.iter().map(|port| port.published).collect();
        assert_eq!((web.change, numbers), (Change::Scale, vec![30_000, 30_002]));
    }

    #[test]
    fn number_of_services_is_limited() {
        let new = deploy("1", 0, &[]);
        let mut state = cluster_with(&new);
        for number in 1..MAX_SERVICES {
            commit(&mut state, |state| {
                create_service(state, &ServiceId::new(&number.to_string()), &new)
            });
        }
        let message = create_service(&state, &ServiceId::new("last"), &new)
            .unwrap_err()
            .to_string();
        assert_eq!(message, "a cluster has at most 1000 services");
    }

    #[test]
    fn conflicts_are_rejected_while_their_cause_exists() {
        let (mut same_name, mut host_port) = (deploy("2", 1, &[]), deploy("2", 1, &[80]));
        same_name.parsed.name = "SERVICE-web".to_owned();
        host_port.parsed.task.host_ports = std::mem::take(&mut host_port.parsed.settings.ingress);
        let binding = |target: &str, port: &str| {
            let options = json!({ "PortBindings": { target: [{ "HostPort": port }] } });
            deploy_spec("2", &spec_with_options(&options))
        };
        for (new, wanted, is_caused_by_web) in [
            (binding("1/tcp", "2379"), "Berth's store", false),
            (binding("1/TCP", "2380"), "Berth's store", false),
            (binding("1", "4000-4002"), "Berth's store", false),
            (same_name, "already exists", true),
            (host_port, "in use by service 'service-web'", true),
            (deploy("2", 1, &[80]), "in use by service 'service-web'", true),
            (deploy("2", MAX_SLOTS, &[]), "at most 5000", true),
            (deploy("2", 1, &[30_001]), "a container on host a", false),
            (deploy("2", 1, &[2377]), "cluster port", false),
            (deploy("2", 1, &[2380]), "Berth's store", false),
        ] {
            let mut state = cluster_with(&deploy("1", 1, &[80]));
            let message = create_service(&state, &ServiceId::new("new"), &new)
                .unwrap_err()
                .to_string();
            assert!(message.contains(wanted), "{message}");
            commit(&mut state, |state| remove_service(state, &ServiceId::new("web"), 2));
            assert_eq!(
                create_service(&state, &ServiceId::new("new"), &new).is_ok(),
                is_caused_by_web,
                "{wanted}"
            );
        }
    }

    #[test]
    fn a_container_name_belongs_to_one_service() {
        let mut spec = spec_with("TaskTemplate.ContainerSpec.Labels", json!({ ALIAS_LABEL: "db" }));
        let mut state = cluster();
        commit(&mut state, |state| {
            create_service(state, &ServiceId::new("web"), &deploy_spec("1", &spec))
        });
        commit(&mut state, |state| {
            update_service(state, &ServiceId::new("web"), 1, &deploy_spec("2", &spec))
        });
        spec["Name"] = json!("other");
        let message = create_service(&state, &ServiceId::new("other"), &deploy_spec("3", &spec))
            .unwrap_err()
            .to_string();
        assert!(
            message.starts_with("the container name db is already in use by service"),
            "{message}"
        );
    }

    #[test]
    fn a_job_keeps_its_mode_and_runs_again_when_it_is_scaled() {
        let job = |total: u64| deploy_spec("1", &spec_with("Mode.ReplicatedJob.TotalCompletions", json!(total)));
        let mut state = cluster();
        commit(&mut state, |state| {
            create_service(state, &ServiceId::new("web"), &job(1))
        });
        let replicated = deploy("1", 1, &[]);
        assert!(matches!(
            update_service(&state, &ServiceId::new("web"), 1, &replicated).unwrap_err(),
            CommandError::Unsupported(_)
        ));
        commit(&mut state, |state| {
            update_service(state, &ServiceId::new("web"), 1, &job(2))
        });
        assert_eq!(summary(&state).0, Change::Update);
    }
}
