//! Each host keeps the services of its tasks on disk, and writes back what the restore of a backup has lost.
//! A service that is scaled to 0 stays there, or it would start again with the volumes that it had in the backup.
//!
//! The agent does nothing else while there is something to write back. So each transaction must be one that can apply,
//! and must include what keeps the scheduler from deleting its documents as unused.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_wire::ids::{HostId, ServiceId};
use berth_wire::maps::CollectMap as _;
use berth_wire::transaction::Transaction;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::agent::{LocalTask, LocalTasks};
use super::ownership::needed_versions;
use super::secrets::with_same_name;
use super::stopping::last_change;
use super::{Change, Desired, Port, Revision, Secret, Service, Task, guard, keys};
use crate::schema::{Agent, RunState, Scope, State, Stored, TransactionBuilder};

/// Each task takes two of a transaction's 100 conditions and writes. The others follow in the next one.
const MAX_TASKS_PER_WRITE: usize = 40;

/// A service and the documents that it needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedService {
    /// The service.
    pub service: Arc<Service>,
    /// Its current and previous revision and those of the host's active tasks, by ID.
    pub revisions: BTreeMap<String, Arc<Revision>>,
    /// The secrets and configs of its current revision.
    pub secrets: Vec<Arc<Secret>>,
    /// The encrypted data of those revisions and secrets, by version.
    pub data: BTreeMap<String, Arc<String>>,
}

/// The services on a host's disk, by ID.
pub type SavedServices = BTreeMap<ServiceId, SavedService>;

/// Whether the store has lost changes. A change since the restore wins, although its generation may be lower.
fn is_newer_service(saved: &Service, stored: &Service) -> bool {
    !stored.is_removed()
        && (stored.generation, stored.switched) < (saved.generation, saved.switched)
        && last_change(stored) <= last_change(saved)
}

fn is_newer_secret(saved: &Secret, stored: &Secret) -> bool {
    stored.generation < saved.generation && stored.updated <= saved.updated
}

/// Whether the service is stopped or scaled to 0.
fn is_stopped(service: &Service) -> bool {
    !service.is_removed() && service.is_leaving()
}

fn deployed_revisions(service: &Service) -> impl Iterator<Item = &str> {
    service
        .kept_deployments()
        .map(|deployment| deployment.revision.as_str())
}

/// What the disk should hold: the services of `local` and of the host's active tasks, and the stopped ones that last
/// ran or have a volume here. Keeps from `saved` what the view lacks or has older. Call it only while the view shows
/// the host's own lease and [`write_back`] returns `None`.
#[must_use]
pub fn services_to_save(state: &State, host: &HostId, local: &LocalTasks, saved: &SavedServices) -> SavedServices {
    // Every service with a task here is saved, with the revisions of its active tasks.
    let stored = state.services.tasks_on(host).map(|stored| &*stored.task.value);
    let assigned = stored.filter(|task| !task.is_retired());
    let mut used: BTreeMap<&ServiceId, BTreeSet<&str>> = BTreeMap::new();
    for task in local.values().map(|task| &task.record).chain(assigned) {
        let revisions = used.entry(&task.service).or_default();
        if !task.is_retired() {
            revisions.insert(task.revision.as_str());
        }
    }

    let record = state.slot_volumes.get(host);
    let copies = record.into_iter().flat_map(|record| record.volumes.values());
    let volume_users = copies.flat_map(|copy| copy.users.values()).map(|user| &user.id);
    for id in volume_users.chain(saved.keys()) {
        if state.services.all.get(id).is_some_and(|service| is_stopped(service)) || state.is_held(Scope::Service(id)) {
            used.entry(id).or_default();
        }
    }

    used.into_iter()
        .filter_map(|(id, revisions)| Some((id.clone(), service_to_save(state, id, &revisions, saved.get(id))?)))
        .collect_map()
}

/// What this host's disk should hold of one service, so that the host can write it back if the store loses it. `used`
/// has the revision IDs of the service's tasks on this host, and `saved` is what the disk holds now. Each document
/// comes from `state`, unless the saved one is newer or the only one. `None` if neither has the service or its current
/// revision.
fn service_to_save(
    state: &State,
    id: &ServiceId,
    used: &BTreeSet<&str>,
    saved: Option<&SavedService>,
) -> Option<SavedService> {
    let stored = &state.services;
    let service = newest(stored.all.get(id), saved.map(|saved| &saved.service), is_newer_service)?;
    let revision_ids = deployed_revisions(&service).chain(used.iter().copied()).collect();
    let revisions = select(revision_ids, &stored.revisions, saved.map(|saved| &saved.revisions));
    let current = revisions.get(&service.current.revision)?;

    // The secrets with a route's certificate and passwords are needed although no task mounts them.
    let mut secret_ids: BTreeSet<&str> = current.spec.files.iter().map(|file| file.secret.as_str()).collect();
    let saved_secrets = saved.map_or(&[][..], |saved| &saved.secrets);
    let known_secrets = stored.secrets.values().map(|secret| &secret.value).chain(saved_secrets);
    let of_routes = known_secrets.filter(|secret| service.is_route_secret(secret));
    secret_ids.extend(of_routes.map(|secret| secret.id.as_str()));
    let newest_secret = |id: &str| {
        let saved_secret = saved_secrets.iter().find(|secret| secret.id == id);
        newest(stored.secrets.get(id), saved_secret, is_newer_secret)
    };
    let secrets: Vec<_> = secret_ids.into_iter().filter_map(newest_secret).collect();

    // A revision may mount an earlier version of the data than its secret now has, so both versions are saved.
    let files = revisions.values().flat_map(|revision| &revision.spec.files);
    let mut versions: BTreeSet<&str> = files.map(|file| file.version.as_str()).collect();
    versions.extend(secrets.iter().map(|secret| secret.version.as_str()));
    let data = select(versions, &stored.secret_data, saved.map(|saved| &saved.data));

    Some(SavedService {
        service,
        revisions,
        secrets,
        data,
    })
}

/// The stored document, unless there is none or `is_newer(saved, stored)` holds.
fn newest<T>(stored: Option<&Stored<T>>, saved: Option<&Arc<T>>, is_newer: fn(&T, &T) -> bool) -> Option<Arc<T>> {
    match (stored, saved) {
        (Some(stored), Some(saved)) if is_newer(saved, &stored.value) => Some(Arc::clone(saved)),
        (Some(stored), _) => Some(Arc::clone(&stored.value)),
        (None, saved) => saved.cloned(),
    }
}

/// The immutable documents with these IDs, from the store or else from the disk.
fn select<T>(
    ids: BTreeSet<&str>,
    stored: &OrdMap<String, Stored<T>>,
    saved: Option<&BTreeMap<String, Arc<T>>>,
) -> BTreeMap<String, Arc<T>> {
    let entry = |id: &str| {
        let document = stored.get(id).map(|stored| &stored.value).or_else(|| saved?.get(id))?;
        Some((id.to_owned(), Arc::clone(document)))
    };
    ids.into_iter().filter_map(entry).collect_map()
}

/// The next transaction that writes back what this host's tasks need and the store has lost, as in a restore from a
/// backup. `saved` is the host's copy on disk. `None` if nothing is missing, or `state` lacks the host's current
/// lease. While there is a transaction, commit it instead of calling [`super::agent::plan_steps`].
#[must_use]
pub fn write_back(state: &State, agent: Agent<'_>, local: &LocalTasks, saved: &SavedServices) -> Option<Transaction> {
    if !agent.sees_own_lease(state) {
        return None;
    }

    // A survivor is a task on this host that the store should have.
    let mut survivors: BTreeMap<&ServiceId, Vec<&LocalTask>> = BTreeMap::new();
    for task in local.values().filter(|task| is_survivor(state, agent.host, task)) {
        survivors.entry(&task.record.service).or_default().push(task);
    }

    // Stopped services and secrets are written back only after a restore. At any other time, a missing one is one that
    // a user has removed.
    let is_restored = state.restored.contains_key(agent.host);
    if is_restored {
        for (id, _) in saved.iter().filter(|(_, saved)| is_stopped(&saved.service)) {
            survivors.entry(id).or_default();
        }
    }

    // What is unreadable is not lost.
    survivors.retain(|id, _| !state.is_held(Scope::Service(id)));
    let is_allowed = |writes: &TransactionBuilder| state.check_holds(&writes.0).is_ok();

    // Services come first, since data and secrets are written back only for those that the store has.
    let needed = || survivors.keys().filter_map(|id| saved.get(*id));
    let mut services = survivors.iter();
    let mut next =
        services.find_map(|(id, tasks)| restore_service(state, id, saved.get(*id), tasks).filter(is_allowed));
    if next.is_none() {
        next = needed().find_map(|saved| restore_data(state, saved).filter(is_allowed));
    }
    if next.is_none() && is_restored {
        next = needed().find_map(|saved| restore_secrets(state, saved).filter(is_allowed));
    }

    let mut writes = next?;
    writes
        .if_lease(agent.host, agent.lease)
        .if_exists(crate::schema::keys::document_key("hosts", agent.host));
    Some(guard::finish(state, &mut writes))
}

/// Whether the store should have this task. After a restore that includes a stopped one, as the host may have rebooted.
fn is_survivor(state: &State, host: &HostId, task: &LocalTask) -> bool {
    let Some(container) = &task.container else { return false };
    let may_still_run = container.run_state == RunState::Running || state.restored.contains_key(host);
    if task.record.is_retired() || !may_still_run {
        return false;
    }

    match state.services.tasks.get(&task.record.id) {
        Some(stored) => !stored.is_retired() && (stored.host.is_none() || stored.is_on(host)),
        None => true,
    }
}

/// The next writes that bring back what the store has lost of a service: a newer spec from `saved`, the host's copy on
/// disk, or some of the `survivors`, its tasks on this host. `None` if the store has lost neither. If another service
/// must yield the name or a port, that write comes first, alone.
///
/// A service is written back together with its first tasks. Without them, the scheduler would delete a removed service,
/// and create new tasks for any other.
fn restore_service(
    state: &State,
    id: &ServiceId,
    saved: Option<&SavedService>,
    survivors: &[&LocalTask],
) -> Option<TransactionBuilder> {
    let services = &state.services;
    let stored = services.all.get(id);
    let saved_revision = |id: &str| saved?.revisions.get(id);
    let tasks = lost_tasks(state, survivors, |id| {
        services.revisions.contains_key(id) || saved_revision(id).is_some()
    });

    // This is `None` if only tasks are lost.
    let mut lost_service = saved
        .map(|saved| &*saved.service)
        .filter(|saved| stored.is_none_or(|stored| is_newer_service(saved, stored)))
        .cloned();
    if let Some(service) = &mut lost_service
        && let Some(writes) = reclaim_name(state, service).or_else(|| reclaim_ports(state, service))
    {
        return Some(writes);
    }

    // A revision is lost by itself if an operator has deleted it as unreadable.
    let live = stored.filter(|stored| !stored.is_removed());
    let mut lost_revisions = Vec::from_iter(live.into_iter().flat_map(|stored| deployed_revisions(stored)));
    lost_revisions.retain(|id| !services.revisions.contains_key(*id) && saved_revision(id).is_some());

    let has_lasting_effect = match &lost_service {
        // The scheduler would delete a removed service without tasks at once.
        Some(service) => !service.is_removed() || stored.is_some() || !tasks.is_empty(),
        // Tasks are of no use without their service.
        None => (stored.is_some() && !tasks.is_empty()) || !lost_revisions.is_empty(),
    };
    if !has_lasting_effect {
        return None;
    }

    let mut writes = TransactionBuilder::default();
    let mut revisions: BTreeSet<&str> = lost_service.iter().flat_map(deployed_revisions).collect();
    revisions.extend(tasks.iter().map(|task| task.revision.as_str()));
    revisions.extend(lost_revisions);
    for id in revisions {
        let stored_revision = services.revisions.get(id);
        set_if_missing(&mut writes, keys::revision(id), stored_revision, saved_revision(id));
    }

    writes.if_key_unchanged(keys::service(id), stored);
    if let Some(service) = &lost_service {
        writes.set(keys::service(id), service);
    }
    set_tasks(state, &mut writes, id, &tasks);
    Some(writes)
}

/// Of two services with one name, the later one keeps it, since the name was free when that was created. If that is
/// `lost`, returns the write that removes the other. Otherwise marks `lost` as removed.
fn reclaim_name(state: &State, lost: &mut Service) -> Option<TransactionBuilder> {
    if lost.is_removed() {
        return None;
    }
    let is_namesake = |other: &Service| other.id != lost.id && other.name.eq_ignore_ascii_case(&lost.name);
    let rival = state.services.live().find(|other| is_namesake(other))?;
    if (rival.created, &rival.id) > (lost.created, &lost.id) {
        *lost = as_removed(lost);
        return None;
    }

    let mut writes = TransactionBuilder::default();
    writes.if_key_unchanged(keys::service(&rival.id), Some(rival));
    writes.set(keys::service(&rival.id), &as_removed(rival));
    Some(writes)
}

/// Of two services with one ingress port, the one that was changed last keeps it. If that is `lost`, returns the write
/// that takes the port from the other. Otherwise takes it from `lost`.
fn reclaim_ports(state: &State, lost: &mut Service) -> Option<TransactionBuilder> {
    if lost.is_removed() {
        return None;
    }

    let is_in = |ports: &[Port], port: &Port| {
        let mut ports = ports.iter();
        ports.any(|other| other.published == port.published && other.protocol == port.protocol)
    };
    let lost_ports = &mut lost.current.settings.ingress;
    for rival in state.services.live().filter(|other| other.id != lost.id) {
        let rival_ports = &rival.current.settings.ingress;
        if rival.updated > lost.updated {
            lost_ports.retain(|port| !is_in(rival_ports, port));
        } else if rival_ports.iter().any(|port| is_in(lost_ports, port)) {
            // The rival keeps its generation, so that its own hosts can still write back a later one.
            let mut service = Service::clone(rival);
            service.current.settings.ingress.retain(|port| !is_in(lost_ports, port));

            let mut writes = TransactionBuilder::default();
            writes.if_key_unchanged(keys::service(&service.id), Some(rival));
            writes.set(keys::service(&service.id), &service);
            return Some(writes);
        }
    }
    None
}

fn as_removed(service: &Service) -> Service {
    Service {
        change: Change::Remove,
        generation: service.generation + 1,
        ..service.clone()
    }
}

/// The next survivors that are missing or unplaced in the store. They have one revision, which bounds the size of
/// their transaction.
fn lost_tasks(state: &State, survivors: &[&LocalTask], has_revision: impl Fn(&str) -> bool) -> Vec<Task> {
    let mut tasks: Vec<Task> = Vec::new();
    for LocalTask { record, container, .. } in survivors {
        let stored = state.services.tasks.get(&record.id);
        let is_lost = stored.is_none_or(|stored| stored.host.is_none());
        let is_of_batch = tasks.first().is_none_or(|first| first.revision == record.revision);
        if !is_lost || !is_of_batch || !has_revision(&record.revision) {
            continue;
        }

        // The record is from the container's creation, when the task may not have been meant to start yet.
        let was_started = container
            .as_ref()
            .is_some_and(|container| container.run_state != RunState::Created);
        let desired = if was_started { Desired::Running } else { record.desired };
        tasks.push(Task {
            desired,
            ..record.clone()
        });
        if tasks.len() == MAX_TASKS_PER_WRITE {
            break;
        }
    }
    tasks
}

fn set_tasks(state: &State, writes: &mut TransactionBuilder, service: &ServiceId, tasks: &[Task]) {
    let stored = &state.services.tasks;
    for task in tasks {
        writes.if_key_unchanged(keys::task(&task.id), stored.get(&task.id));
        writes.set(keys::task(&task.id), task);
    }

    // The scheduler may be placing one of them on another host. Its write compares the status, not the task.
    if let Some(status) = state.services.statuses.get(service)
        && tasks.iter().any(|task| stored.contains_key(&task.id))
    {
        writes.if_key_unchanged(keys::status(service), Some(status));
        writes.set(keys::status(service), &status.value);
    }
}

/// A stored document is compared too, since the scheduler deletes unused ones without changing the guard.
fn set_if_missing<T: Serialize>(
    writes: &mut TransactionBuilder,
    key: String,
    stored: Option<&Stored<T>>,
    saved: Option<&Arc<T>>,
) {
    writes.if_key_unchanged(key.clone(), stored);
    if let (None, Some(document)) = (stored, saved) {
        writes.set(key, document);
    }
}

/// Writes back one version of data that a service needs. Two might not fit in a transaction.
fn restore_data(state: &State, saved: &SavedService) -> Option<TransactionBuilder> {
    saved.revisions.keys().find_map(|id| {
        let revision = state.services.revisions.get(id)?;
        let versions = revision.spec.files.iter().map(|file| file.version.as_str());
        let (version, data) = versions
            .filter(|version| !state.services.secret_data.contains_key(*version))
            .filter_map(|version| saved.data.get_key_value(version))
            .find(|(version, _)| needed_versions(&state.services).contains(version.as_str()))?;

        let mut writes = TransactionBuilder::default();
        writes.if_key_unchanged(keys::revision(id), Some(revision));
        set_if_missing(&mut writes, keys::secret_data(version), None, Some(data));
        Some(writes)
    })
}

/// Writes back one of the secrets that the stored service uses.
fn restore_secrets(state: &State, saved: &SavedService) -> Option<TransactionBuilder> {
    let service = state.services.all.get(&saved.service.id)?;
    if service.is_removed() {
        return None;
    }

    let files = &state.services.revision(&service.current.revision)?.spec.files;
    let is_mounted = |secret: &Secret| files.iter().any(|file| file.secret == secret.id);
    let mut used = saved
        .secrets
        .iter()
        .filter(|secret| is_mounted(secret) || service.is_route_secret(secret));
    used.find_map(|secret| restore_secret(state, secret, saved.data.get(&secret.version)?))
}

/// Writes back a secret with its data, unless the store has a version that is no older.
fn restore_secret(state: &State, secret: &Secret, data: &Arc<String>) -> Option<TransactionBuilder> {
    let stored = state.services.secrets.get(&secret.id);
    if stored.is_some_and(|stored| !is_newer_secret(secret, stored)) {
        return None;
    }

    // Of two secrets with one name, the later one stays.
    let mut writes = TransactionBuilder::default();
    if let Some(rival) = with_same_name(state, secret) {
        if (rival.created, &rival.id) > (secret.created, &secret.id) {
            return None;
        }
        writes.delete(keys::secret(&rival.id));
    }

    let stored_data = state.services.secret_data.get(&secret.version);
    set_if_missing(&mut writes, keys::secret_data(&secret.version), stored_data, Some(data));
    writes.if_key_unchanged(keys::secret(&secret.id), stored);
    writes.set(keys::secret(&secret.id), secret);
    Some(writes)
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use berth_wire::ids::TaskId;

    use super::*;
    use crate::services::agent::Observed;
    use crate::services::guard::tests::Store;

    static HOST: LazyLock<HostId> = LazyLock::new(|| HostId::new("a"));

    fn agent() -> Agent<'static> {
        Agent {
            host: &HOST,
            lease: "1",
        }
    }

    fn secret(id: &str, created: i64) -> Secret {
        Secret {
            id: id.to_owned(),
            version: "v2".to_owned(),
            created,
            ..Secret::default()
        }
    }

    /// A restored store without services, and the running tasks and the disk of its host.
    fn after_restore(count: usize) -> (Store, LocalTasks, SavedServices) {
        let (mut before, mut local) = (Store::default(), LocalTasks::new());
        before.add_service();
        before.put("secrets/x", &secret("x", 0));
        before.put("secret-data/v1", &"one");
        before.put("secret-data/v2", &"two");
        for number in 0..count {
            let record = Task {
                revision: "r".to_owned(),
                host: Some(HOST.clone()),
                ..Task::new(TaskId::new(&number.to_string()), ServiceId::new("s"))
            };
            let task = local.entry(record.id.clone()).or_insert(LocalTask::new(record));
            task.container = Some(Observed {
                run_state: RunState::Running,
                ..Observed::default()
            });
        }
        let saved = services_to_save(&before.state, &HOST, &local, &SavedServices::new());
        let mut store = Store::default();
        store.add_host("a");
        store.put("restored/a", &true);
        (store, local, saved)
    }

    fn settle(store: &mut Store, local: &LocalTasks, saved: &SavedServices) {
        while let Some(transaction) = write_back(&store.state, agent(), local, saved) {
            assert!(store.write(&transaction));
            assert!(!store.write(&transaction), "a duplicate has no effect");
            assert!(store.state.index < 1_000, "the writes do not end");
            let services = &store.state.services;
            let is_removed = services.all.get("s").is_some_and(|service| service.is_removed());
            assert!(
                !is_removed || !services.tasks.is_empty(),
                "the scheduler would delete it"
            );
        }
    }

    #[test]
    fn everything_on_disk_is_kept_and_written_back() {
        let (mut store, local, saved) = after_restore(100);
        assert_eq!(services_to_save(&store.state, &HOST, &local, &saved), saved);
        settle(&mut store, &local, &saved);
        assert_eq!(
            services_to_save(&store.state, &HOST, &local, &SavedServices::new()),
            saved
        );
        let services = &store.state.services;
        let tasks = services.tasks_where(|task| task.desired == Desired::Running).len();
        assert_eq!((tasks, services.secrets.len(), services.secret_data.len()), (100, 1, 2));
    }

    #[test]
    fn change_since_the_restore_wins() {
        for (change, updated, generation) in [(Change::Update, -1, 2), (Change::Update, 1, 1), (Change::Remove, -1, 1)]
        {
            let (mut store, local, saved) = after_restore(1);
            let mut service = store.add_service();
            (service.generation, service.change, service.updated) = (1, change, updated);
            store.put("services/s", &service);
            settle(&mut store, &local, &saved);
            assert_eq!(store.state.services.all.get("s").unwrap().generation, generation);
        }
    }

    #[test]
    fn later_service_or_secret_keeps_a_name() {
        for (service_created, secret_created, winners) in
            [(-1, -1, ["s", "x"]), (-1, 1, ["s", "y"]), (1, -1, ["t", "y"])]
        {
            let (mut store, local, saved) = after_restore(1);
            let mut rival = Service::clone(&saved["s"].service);
            (rival.id, rival.created) = (ServiceId::new("t"), service_created);
            store.put("services/t", &rival);
            store.put("secrets/y", &secret("y", secret_created));
            settle(&mut store, &local, &saved);
            let services = &store.state.services;
            let ids = services
                .live()
                .map(|service| service.id.as_str())
                .chain(services.secrets.keys().map(String::as_str));
            assert_eq!(ids.collect::<Vec<_>>(), winners);
        }
    }

    #[test]
    fn service_that_was_changed_last_keeps_a_port() {
        for (updated, counts) in [(-1, [1, 0]), (1, [0, 1])] {
            let (mut store, local, mut saved) = after_restore(1);
            let service = Arc::make_mut(&mut saved.get_mut("s").unwrap().service);
            service.current.settings.ingress = vec![Port {
                protocol: berth_wire::network::Transport::Tcp,
                published: 80,
                target: 80,
            }];
            let mut other = service.clone();
            (other.id, other.name, other.updated) = (ServiceId::new("t"), "other".to_owned(), updated);
            store.put("services/t", &other);
            settle(&mut store, &local, &saved);
            assert_eq!(
                ["s", "t"].map(|id| store.state.services.all[id].current.settings.ingress.len()),
                counts
            );
        }
    }

    #[test]
    fn stopped_task_is_written_back_only_after_a_restore() {
        let (mut store, mut local, saved) = after_restore(1);
        local.get_mut("0").unwrap().container = Some(Observed::default());
        assert!(write_back(&store.state, agent(), &local, &saved).is_some());
        store.delete("restored/a");
        assert_eq!(write_back(&store.state, agent(), &local, &saved), None);
    }

    #[test]
    fn stopped_service_is_written_back_only_after_a_restore() {
        let ((mut store, _, mut saved), local) = (after_restore(1), LocalTasks::new());
        let service = Arc::make_mut(&mut saved.get_mut("s").unwrap().service);
        service.current.settings.replicas = Some(0);
        settle(&mut store, &local, &saved);
        assert_eq!(services_to_save(&store.state, &HOST, &local, &saved), saved);
        assert_eq!(store.state.services.secrets.len(), 1);
        store.delete("restored/a");
        store.delete("services/s");
        assert_eq!(write_back(&store.state, agent(), &local, &saved), None);
        assert!(services_to_save(&store.state, &HOST, &local, &saved).is_empty());
    }
}
