//! Implements `berth leave` and `berth hosts rm`. Each step is based on a quorum read, and steps that can be
//! rejected run first.

use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::keys::document_key as key;
use berth_cluster_model::services::binds::before_host_removal;
use berth_cluster_model::services::constraints::stranded_services;
use berth_cluster_model::services::protection::check_giving_up;
use berth_cluster_model::volumes::orders::{abandon_on_host, check_removal, departing_volumes, record_removal};
use berth_cluster_model::{Container, Departure, Scope, State};
use berth_sdk::{EtcdClient, SdkError};
use berth_services::key_count::KeyCount;
use berth_wire::cluster::{DIRECTORY, HostDocument};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message;
use berth_wire::message::{Fragment as _, Message, Remedy};
use berth_wire::transaction::{DeleteWrite, Transaction, Write};
use tokio::time::{Instant, sleep, timeout};

use super::init_join::not_joined_error;
use super::project_names::LocalProjectNames;
use super::{Cluster, JoinedHost};
use crate::agent::last_known::LastKnown;
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::identity::{former_ids, former_stacks};
use crate::membership::protection::{DEFAULT_DIRECTORIES, Protection};
use crate::membership::roles::StoreRole;
use crate::membership::store_flags::ClientPorts;
use crate::remedies;
use crate::state::commit::{is_conflict, write_error};
use crate::state::view::{QuorumView, View};
use crate::state::{ClusterStore, Consistency};

/// How long a store operation is retried while removing a host. Long enough for a leader election.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between retries while leaving the cluster or removing a host.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a forced leave waits for a container to finish moving between hosts. Stopping the container can
/// take ten seconds.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// The store's limit on the conditions and writes of one transaction.
const MAX_TRANSACTION_WRITES: usize = 100;
/// How long a leaving host waits for the cluster's authentication settings. It then assumes the strictest.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// What the operator should know after a leave.
#[derive(Debug, Default)]
pub(crate) struct LeaveReport {
    /// What became of containers and data.
    pub(crate) notes: Vec<Message>,
    /// Changes in who may use the keys.
    pub(crate) warnings: Vec<Message>,
    /// Whether a warning is about clients that the cluster kept out.
    pub(crate) is_exposed: bool,
}

impl Cluster {
    /// Removes another host from the cluster. It must join again to return. Returns warnings about its volumes.
    ///
    /// Without `force`, the host must be lost. Service replicas that have a volume there keep waiting for it, unless it
    /// is named in `abandoned`.
    pub(crate) async fn remove_host(
        &self,
        host: &HostDocument,
        force: bool,
        abandoned: &[&str],
    ) -> Result<Vec<Message>, ClusterError> {
        let _guard = self.change_lock.lock().await;
        let joined = self.joined().ok_or_else(not_joined_error)?;
        let id = HostId::new(&host.id);
        let failed = |error: SdkError| {
            let reason = error.chain();
            ClusterError::unavailable(format!("{} is still a host of the cluster: {reason}", host.name))
        };
        let state = retry(|| joined.store.quorum_view()).await.map_err(failed)?;
        if !force {
            state.require_readable(Scope::Owners)?;
        }
        for volume in abandoned {
            check_giving_up(&state, volume)?;
        }

        let members = joined.store.client.standings().await.unwrap_or_default();
        let voters = members.iter().filter(|known| !known.is_learner);
        let has_only_vote = voters.map(|known| &known.member.name).eq([&host.name]);
        if has_only_vote && host.name != joined.identity.name() {
            return Err(ClusterError::bad_request(message!(
                "node {} is not down and can't be removed: it has the store's only vote. To hand that over, run \
                 there: {}",
                host.name,
                remedies::leave().on_host(&host.name)
            )));
        }
        if !state.is_host_lost(&id) && !force {
            return Err(ClusterError::bad_request(message!(
                "node {} is not down and can't be removed. Repeat this with --force, or run there: {}",
                host.name,
                remedies::leave().on_host(&host.name)
            )));
        }
        check_removal(&state, &id, force, abandoned)?;

        // Also remove a Raft member with this host's name when the host record does not show it as a member
        // yet. Skip that if another host shares the name, since the member may be that one's.
        let is_name_shared = state
            .hosts
            .values()
            .any(|other| other.name == host.name && other.id != host.id);
        if host.is_member || !is_name_shared {
            self.remove_member(&joined, &host.name).await?;
        }
        super::member::remove_incomplete_members(&joined, &[host]).await?;

        let keeps_no_container = |_: &ContainerId| false;
        retry(|| delete_host(&joined.store, &id, abandoned, keeps_no_container))
            .await
            .map_err(|error| write_error(&error))?;

        let is_in_cluster_network = self.local_network.current().is_some();
        if is_in_cluster_network {
            // Respond only once this host has closed its tunnel to the removed one.
            joined
                .store
                .wait_for_cached_state(STORE_TIMEOUT, |view| (!view.hosts.contains_key(&id)).then_some(()))
                .await;
            joined.network.flush().await;
        }

        tracing::info!(host = host.name, "a host was removed from the cluster");
        Ok(departing_volumes(&state, &id, abandoned))
    }

    /// Leaves the cluster and returns to a standalone store. The last host keeps the cluster's services for its next
    /// cluster, unless it `discards_services`.
    ///
    /// # Errors
    /// Fails if the other hosts cannot be notified, unless `force` is set.
    pub(crate) async fn leave(&self, force: bool, discards_services: bool) -> Result<LeaveReport, ClusterError> {
        let _guard = self.change_lock.lock().await;
        let joined = self.joined().ok_or_else(not_joined_error)?;

        // Read now who may use the cluster's keys. The report warns of changes in that, and the cluster's store
        // cannot be read after the leave.
        let (protection, container_keys, project_names) = tokio::join!(
            timeout(
                SETTINGS_TIMEOUT,
                Protection::read(&joined.store.client, Consistency::Stale)
            ),
            timeout(SETTINGS_TIMEOUT, may_have_container_keys(&joined.store.client)),
            LocalProjectNames::read(self),
        );
        let protection = protection.ok().and_then(Result::ok);
        let may_have_container_keys = container_keys.unwrap_or(true);
        let last_view = joined.store.snapshot();

        let mut still_listed_note = None;
        let was_last = match self.deregister_local_host(&joined, force, discards_services).await {
            Ok(was_last) => was_last,
            // `force` does not override a conflict, which says that the leave would cost data.
            Err(error) if force && !matches!(error, ClusterError::Conflict(_)) => {
                tracing::warn!(reason = %error, "the host leaves without notifying the others");
                still_listed_note = Some(message!(
                    "if the other hosts still list this one, use another host: {}",
                    remedies::force_remove_host_remotely(&joined.identity.name())
                ));
                false
            }
            Err(error) => return Err(error),
        };

        // There is no way back now, so each step runs even if an earlier one has failed.
        let has_discarded_services = discards_services && was_last;
        let stacks_note = self.remember_stacks(&joined, &last_view, has_discarded_services);
        let prune_note = if has_discarded_services {
            None
        } else {
            // Protect the volumes and images of services from `prune`, since the host may return with its disk.
            self.retain_owned(&joined, &last_view).await
        };
        let tasks_note = self.remove_tasks(&joined).await;
        let id_note = self.remember_id(&joined);
        let switched = self.become_standalone(&joined, was_last).await;
        self.abandon_moves_if_standalone().await;

        let step_notes = [tasks_note, still_listed_note, id_note, stacks_note, prune_note];
        let mut notes = Vec::from_iter(step_notes.into_iter().flatten());
        notes.extend(self.kept_services_note());
        for path in self.store_control.take_archived_dirs() {
            let path = path.display();
            notes.push(message!("store data that is no longer in use is kept in {path}"));
        }
        if let Err(error) = switched {
            notes.insert(0, error.to_message());
            return Err(ClusterError::unavailable(Message::join(notes, "; ")));
        }

        project_names.write(self).await;

        let containers = if joined.identity.is_cloned_host() {
            "the placed containers of its original were removed here, and their volumes kept"
        } else {
            "its containers keep running"
        };
        notes.insert(0, message!("this host is on its own again; {containers}"));

        let mut report = self.compare_protection(protection.as_ref()).await;
        if !was_last {
            let warnings = remaining_cluster_warnings(&joined, &last_view, may_have_container_keys);
            report.warnings.extend(warnings);
        }
        Ok(LeaveReport { notes, ..report })
    }

    /// Lets a cluster recognize this disk after a join, unless it is only a copy. Returns a note if that fails.
    fn remember_id(&self, joined: &JoinedHost) -> Option<Message> {
        let written = if joined.identity.is_cloned_host() {
            former_ids::clear(&self.settings.data_dir)
        } else {
            former_ids::add(&self.settings.data_dir, &joined.identity.id)
        };
        let error = written.err()?;
        Some(message!(
            "after a join, services may not recognize this host's volumes and paths: {}",
            error
        ))
    }

    /// Keeps the protections, and lets clients that still deploy here learn that their project runs elsewhere. Returns
    /// a note if that fails.
    fn remember_stacks(&self, joined: &JoinedHost, view: &View, are_discarded: bool) -> Option<Message> {
        let host = &joined.identity.id;
        let known = if view.knows_owners() {
            Some(LastKnown::of(view, host))
        } else {
            LastKnown::read(&self.dir)
        };
        let (mut stacks, protected) = known.map(|known| (known.stacks, known.protected)).unwrap_or_default();
        if are_discarded {
            stacks.clear();
        }

        let error = former_stacks::add(&self.dir, host, stacks, protected).err()?;
        Some(message!(
            "no project is protected on this host any more, and a deploy will not say that it has left its cluster: {}",
            error
        ))
    }

    /// Compares the standalone store with the cluster's, which is `None` if it did not respond.
    async fn compare_protection(&self, cluster: Option<&Protection>) -> LeaveReport {
        let mut report = LeaveReport::default();
        match retry(|| Protection::read(&self.store, Consistency::Quorum)).await {
            Ok(own) => {
                report.warnings.extend(own.lowered_by_leave(cluster));
                let is_open = self.settings.client_ports == ClientPorts::Network;
                report.is_exposed = !report.warnings.is_empty() && (cluster.is_some() || is_open);
                report
                    .warnings
                    .extend(own.container_access_change(cluster.unwrap_or(&Protection::default())));
            }
            Err(error) => report
                .warnings
                .push(message!("this host's own store may be unprotected: {}", error)),
        }
        report
    }

    /// Removes this host's tasks, which nothing would update or stop outside the cluster. If there were any, returns a
    /// note for the operator.
    async fn remove_tasks(&self, joined: &JoinedHost) -> Option<Message> {
        if joined.agent.tasks.is_empty() {
            crate::agent::tasks::kept_logs::discard_all(&joined.agent).await;
            return None;
        }
        self.stop_agents().await;
        Some(match crate::agent::tasks::remove_all(&joined.agent).await {
            Ok(()) => message!("the tasks of services were removed here, and their named volumes kept"),
            Err(error) => message!(
                "some tasks of services are left here: {}. Remove them: {}",
                error,
                Remedy::new("docker rm -f CONTAINER")
            ),
        })
    }

    /// Switches to a standalone store. The last host keeps the cluster's keys.
    async fn become_standalone(&self, joined: &JoinedHost, was_last: bool) -> Result<(), ClusterError> {
        // If this host is cut off, a move to it may have ended unseen, and the old instance is gone.
        joined
            .remove_foreign_containers(&joined.store.snapshot(), Container::active_host)
            .await?;
        let holds_member = joined.identity.local_config().is_member
            || self.store_control.has_pre_join_data()
            || self.store_control.was_removed();
        if holds_member && !was_last {
            return self.revert_to_standalone(StoreRole::Restored).await;
        }
        let alone = self.revert_to_standalone(StoreRole::Standalone).await;
        self.store_control.archive_pre_join_data()?;
        alone
    }

    /// Takes this host out of the cluster's store: first its Raft member, then its records. Returns whether it was the
    /// last host. After an error the host is still in the cluster, though perhaps as a gateway.
    ///
    /// With `force`, it waits for a container that is moving between hosts instead of failing. `discards_services`
    /// matters only to the last host.
    async fn deregister_local_host(
        &self,
        joined: &Arc<JoinedHost>,
        force: bool,
        discards_services: bool,
    ) -> Result<bool, ClusterError> {
        // A clone runs from a copy of another host's disk. It leaves without notifying anyone, since the records
        // are those of its original.
        if joined.identity.is_cloned_host() {
            return Ok(false);
        }
        let read = || retry(|| joined.store.quorum_view());
        let mut state = match read().await {
            Ok(state) => state,
            Err(error) => {
                return Err(no_majority_error(
                    &error,
                    Box::pin(joined.clock_advice(&joined.transport)).await,
                ));
            }
        };
        let own = joined.identity.local_config();
        // This machine may be a clone without knowing it, so ask at the recorded address.
        if let Some(recorded) = state.hosts.get(&own.id)
            && joined.detect_identity_conflict(&recorded.address).await
        {
            return Ok(false);
        }

        if !force {
            state.require_readable(Scope::Owners)?;
            check_no_container_moving(&state, &own.id)?;
        } else if check_no_container_moving(&state, &own.id).is_err() {
            joined
                .store
                .wait_for_cached_state(MOVE_TIMEOUT, |view| check_no_container_moving(view, &own.id).ok())
                .await;
        }
        let abandoned_volumes = [];
        check_removal(&state, &own.id, force, &abandoned_volumes).map_err(|error| ClusterError::conflict(&error))?;

        // Once it has left, any host must still record what is protected here. A forced leave proceeds despite errors,
        // so failing here would make the host leave without first removing its Raft member.
        if !force {
            self.dir.check_space()?;
        }

        let is_alone = |state: &QuorumView| state.hosts.keys().all(|id| *id == own.id);
        if own.is_member && !is_alone(&state) {
            check_remaining_members(&state, &own.id)?;
            match self.remove_member(joined, &own.name).await {
                Ok(()) => self.demote_to_proxy(joined).await?,
                // The last member cannot be removed, so go on if all other hosts have left meanwhile.
                Err(error) => match read().await {
                    Ok(latest) if is_alone(&latest) => state = latest,
                    Ok(_) | Err(_) => {
                        return Err(ClusterError::unavailable(message!(
                            "the host stays in its cluster: {}",
                            error
                        )));
                    }
                },
            }
        }

        let is_last = is_alone(&state);
        let has_kept_services = is_last && self.keep_services(joined, &state, discards_services).await?;

        self.stop_agents().await;
        // A container may have started moving while the member was being removed, so check again. Use the
        // newer of the cached state and the quorum read, because the cache can lag after a partition.
        let view = joined.store.snapshot();
        let latest: &State = if view.index > state.index { &view } else { &state };
        if !force && let Err(error) = check_no_container_moving(latest, &own.id) {
            self.restart_agents(joined);
            return Err(error);
        }

        // Remove local containers that belong to other hosts while this host still holds its lease, so that
        // they are gone before another host starts them.
        if let Err(error) = joined.remove_foreign_containers(latest, Container::instance_host).await {
            tracing::warn!(reason = %error, "cannot remove a container that belongs to another host");
        }

        let deleted = joined.delete_records(&state, is_last).await;
        let Err(error) = deleted else { return Ok(is_last) };

        // After a conflict, another host has joined, and the services stay in the cluster.
        if has_kept_services && is_conflict(&error) {
            self.delete_kept_services();
        }
        self.restart_agents(joined);
        Err(self.unconfirmed_leave_error(&error, is_last))
    }

    fn unconfirmed_leave_error(&self, error: &SdkError, is_last: bool) -> ClusterError {
        if is_last && is_conflict(error) {
            return ClusterError::unavailable(
                "the host stays in its cluster, which another host has just joined: try again",
            );
        }
        let kept = self.store_control.take_archived_dirs().into_iter();
        let kept: String = kept
            .map(|path| format!(" Its member's data is kept in {}.", path.display()))
            .collect();
        ClusterError::unavailable(message!(
            "the store has not confirmed that this host has left: {}.{kept} If another host still lists it, repeat \
             the command. Otherwise: {}",
            error.chain(),
            remedies::force_leave()
        ))
    }

    fn restart_agents(&self, joined: &Arc<JoinedHost>) {
        let agents = self.start_agents(joined);
        if let Some(running) = self.lock_tasks().as_mut() {
            running.agents = agents;
        }
    }
}

/// The warnings about what a leaving host loses of a cluster that goes on, and that cluster of the host.
fn remaining_cluster_warnings(joined: &JoinedHost, last_view: &State, may_have_container_keys: bool) -> Vec<Message> {
    let mut warnings = Vec::new();
    if may_have_container_keys {
        warnings.push(message!(
            "any keys under /projects/ and /containers/ stay in the cluster: containers here find older ones or none, \
             so restart those that use them"
        ));
    }

    // When a clone leaves, its original stays in the cluster.
    if last_view.hosts.len() > 1 && !joined.identity.is_cloned_host() {
        let id = &joined.identity.id;
        warnings.extend(stranded_services(last_view, id));
        warnings.extend(departing_volumes(last_view, id, &[]));
    }
    warnings
}

fn no_majority_error(error: &SdkError, wrong_clock: Option<Message>) -> ClusterError {
    if let Some(cause) = wrong_clock {
        return ClusterError::unavailable(message!("the host stays in its cluster, because {}", cause));
    }
    ClusterError::unavailable(message!(
        "the host stays in its cluster, because no majority of the store's members confirms that it leaves: {}. If \
         the other hosts have removed it: {}. If they are gone for good, that gives up the cluster's services and \
         secrets. To keep those: {}",
        error.chain(),
        remedies::force_leave(),
        remedies::restore_quorum()
    ))
}

impl JoinedHost {
    /// Deletes this host's records; the last host deletes those of the whole cluster.
    async fn delete_records(&self, state: &QuorumView, is_last: bool) -> Result<(), SdkError> {
        if is_last {
            let transaction = Transaction {
                conditions: vec![state.no_host_joined()],
                writes: vec![delete_tree(DIRECTORY.to_owned())],
            };
            return self.store.client.transaction(&transaction).await.map(drop);
        }
        // Delete the records of local containers too. Otherwise they would keep running here and also fail
        // over elsewhere.
        let keeps = |id: &ContainerId| self.agent.records.get(id).is_some();
        retry(|| delete_host(&self.store, &self.identity.id, &[], keeps)).await
    }

    /// Removes local containers that would otherwise run on two hosts: all of them if this machine is a
    /// clone, those created for an unfinished move to this host, and those evicted from it. `owner` decides
    /// whom a moving container belongs to.
    async fn remove_foreign_containers(
        &self,
        view: &State,
        owner: fn(&Container) -> Option<&HostId>,
    ) -> Result<(), ClusterError> {
        for id in self.agent.records.ids() {
            let Some(record) = self.agent.records.get(&id) else {
                continue;
            };

            let is_evicted = view
                .eviction(&self.identity.id, &id)
                .is_some_and(|eviction| !eviction.is_unmade && eviction.generation >= record.generation);
            let is_elsewhere = view
                .containers
                .get(&id)
                .is_some_and(|container| owner(container) != Some(&self.identity.id));
            let is_staged_for_other_host = record.staged.is_some() && is_elsewhere;

            if self.identity.is_cloned_host() || is_evicted || is_staged_for_other_host {
                crate::agent::steps::remove_container(&self.agent, &id).await?;
            }
        }
        Ok(())
    }
}

/// Fails if a container is moving to or from this host, because it may be stopped on one host and not yet
/// started on the other.
fn check_no_container_moving(state: &State, own: &HostId) -> Result<(), ClusterError> {
    let is_moving = |container: &&Container| {
        container.is_moving() && [container.host(), container.instance_host()].contains(&Some(own))
    };
    let Some(container) = state.containers.values().find(is_moving) else {
        return Ok(());
    };

    let name = container.name();
    Err(ClusterError::unavailable(message!(
        "the host stays in its cluster: {name} is moving. Repeat the command once it runs: {}",
        Remedy::new("berth why").arg(name)
    )))
}

/// A member may leave only if the others have a majority without it.
fn check_remaining_members(state: &QuorumView, own: &HostId) -> Result<(), ClusterError> {
    let others = state.hosts.iter().filter(|(id, host)| host.is_member && *id != own);
    let (lost, alive): (Vec<_>, Vec<_>) = others.partition(|(id, _)| state.is_host_lost(id));
    if lost.is_empty() || alive.len() > lost.len() {
        return Ok(());
    }
    let names: Vec<&str> = lost.iter().map(|(_, host)| host.name.as_str()).collect();
    Err(ClusterError::unavailable(message!(
        "the host stays in its cluster: without it the store would have no majority. First start the silent members: \
         {}. Or remove them: {}",
        names.join(", "),
        Remedy::new("berth hosts rm HOST")
    )))
}

/// Retries an idempotent operation until `STORE_TIMEOUT`.
pub(super) async fn retry<T, E, F: Future<Output = Result<T, E>>>(step: impl Fn() -> F) -> Result<T, E> {
    let deadline = Instant::now() + STORE_TIMEOUT;
    loop {
        match step().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

fn delete_tree(key: String) -> Write {
    Write::Delete(DeleteWrite {
        key,
        recursive: true,
        ..DeleteWrite::default()
    })
}

/// Deletes a host's keys from the store, along with the records of the containers that it takes out of the cluster
/// (`keeps` returns true). Service replicas stop waiting for its volumes named in `abandoned`.
///
/// This takes several transactions, and may be repeated after an error.
async fn delete_host(
    store: &ClusterStore,
    host: &HostId,
    abandoned: &[&str],
    keeps: impl Fn(&ContainerId) -> bool,
) -> Result<(), SdkError> {
    let state = store.quorum_view().await?;
    let mut writes = host_deletions(&state, host, keeps);

    for transaction in before_host_removal(&state, host) {
        store.client.transaction(&transaction).await?;
    }

    // The last transaction records the host's volumes, and takes as many of the final writes as fit. That record
    // comes first in it, so that no view lacks both the record and the host's inventory.
    let mut last = record_removal(&state, host).unwrap_or_default();
    let capacity = MAX_TRANSACTION_WRITES - last.conditions.len() - last.writes.len();
    let final_writes = writes.split_off(writes.len().saturating_sub(capacity));
    last.writes.extend(final_writes);

    for batch in writes.chunks(MAX_TRANSACTION_WRITES) {
        let transaction = Transaction {
            conditions: Vec::new(),
            writes: batch.to_vec(),
        };
        store.client.transaction(&transaction).await?;
    }
    store.client.transaction(&last).await?;

    // Abandon the volumes only now: while the scheduler still sees the host, it would record them again.
    if !abandoned.is_empty() {
        let state = store.quorum_view().await?;
        if let Some(transaction) = abandon_on_host(&state, host, abandoned) {
            store.client.transaction(&transaction).await?;
        }
    }
    Ok(())
}

/// The writes of [`delete_host`], in the order in which they must be applied.
fn host_deletions(state: &State, host: &HostId, keeps: impl Fn(&ContainerId) -> bool) -> Vec<Write> {
    let mut writes = Vec::new();
    for (id, container) in &state.containers {
        // While a container is being handed over to another host, it still belongs to the old host.
        let owner = if container.is_handing_over() {
            container.instance_host()
        } else {
            container.host()
        };
        if owner == Some(host) && keeps(id) {
            writes.push(delete_tree(key("containers", id)));
        }
    }

    // This key makes the members reject the host's certificate.
    let departure = Departure {
        name: state.host_name(host).to_owned(),
        time: now(),
    };
    let departure = serde_json::to_string(&departure).unwrap_or_default();
    writes.push(Write::set(key("removed", host), departure));
    if let Some(number) = state.network.number_of(host) {
        writes.push(Write::delete(key("tunnels", number.to_string())));
    }
    if state.leases.contains_key(host) {
        writes.push(Write::delete(key("leases", host)));
    }
    writes.extend(state.status_removal(host));

    // Delete the host record last: once it is gone, the scheduler moves the host's containers.
    for (kind, exists) in [
        ("settings", state.settings.contains_key(host)),
        ("faults", state.faults.contains_key(host)),
        ("hosts", state.hosts.contains_key(host)),
    ] {
        if exists {
            writes.push(Write::delete(key(kind, host)));
        }
    }
    writes
}

/// Whether the directories that containers use by default have keys, or cannot be read.
async fn may_have_container_keys(store: &EtcdClient) -> bool {
    for directory in DEFAULT_DIRECTORIES {
        let count = KeyCount::read(store, directory).await;
        let is_empty = count.is_ok_and(|count| count.directories + count.v3 == 0);
        if !is_empty {
            return true;
        }
    }
    false
}
