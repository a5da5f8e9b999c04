//! What the agent of a host does next about each container: it compares the state with what its engine has.
//!
//! ```text
//!   placed here ─► (a moved one: fetch the image) ─► take ─► make ─► report ─► (a moved one: start) ─► report each change
//!   in a planned move: see `handover`
//!   evicted ─► remove ─► confirm             removed by a client ─► forget it in the store ─► drop the record
//!   here, and unknown to the store (a backup was restored) ─► claim it back
//! ```

mod handover;
mod report_order;
pub(crate) mod start_order;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_wire::transaction::Transaction;

use crate::documents::{
    ContainerStatus, Failure, Health, Image, Placement, Plan, Report, Request, RunState, Upload,
};
use crate::keys;
use crate::ledger::reserved_resources;
use crate::state::{Container, ContainerState, State};
use crate::writes::{MAX_EVICTIONS, TransactionBuilder};

/// A container that this host has made for the cluster. The host keeps a record of it on its disk.
#[derive(Debug, Clone)]
pub struct Instance {
    /// That of the place that it was made for.
    pub generation: u64,
    /// What the client asked for.
    pub request: Arc<Request>,
    /// What Compose has copied into it.
    pub uploads: Arc<Vec<Upload>>,
    /// How it is now; none when a client has removed it.
    pub observed: Option<ContainerStatus>,
    /// The index of the placement of a planned move that has not taken effect. Until it is started, the instance needs no
    /// eviction to be removed.
    pub staged: Option<u64>,
    /// The index of the placement of the last planned move that has begun to stop it.
    pub stopped_for: Option<u64>,
}

impl Instance {
    fn run_state(&self) -> Option<RunState> {
        self.observed.as_ref().map(|observed| observed.run_state)
    }
}

/// What a host knows of itself.
#[derive(Debug, Clone, Default)]
pub struct LocalState {
    /// By their ids.
    pub instances: BTreeMap<String, Instance>,
    /// The last step that failed for each container.
    pub failures: BTreeMap<String, Failure>,
    /// For each container, the index of the placement under which `Start` or `Stop` last succeeded.
    pub completed: BTreeMap<String, u64>,
    /// The ids of the engine's images.
    pub images: BTreeSet<String>,
}

impl LocalState {
    fn failure(&self, id: &str, container: &Container) -> Option<&Failure> {
        let index = container.placement.as_ref()?.index;
        self.failures.get(id).filter(|failure| failure.placement == index)
    }

    fn has_completed(&self, id: &str, container: &Container) -> bool {
        let index = container.placement.as_ref().map(|placement| &placement.index);
        index.is_some() && self.completed.get(id) == index
    }

    /// Whether an aborted move has stopped a container or is stopping it, and it has not started since. One that has ended by
    /// itself stays so.
    fn is_interrupted(&self, id: &str, container: &Container) -> bool {
        // The end of each aborted move writes a new report.
        let stopped_for = self.instances.get(id).and_then(|instance| instance.stopped_for);
        let is_stopped_by_move =
            container.is_old_stopped() || stopped_for > container.report.as_ref().map(|report| report.index);
        container.state() == ContainerState::Resuming
            && is_stopped_by_move
            && container.run_state() == RunState::Running
            && !self.has_completed(id, container)
    }

    /// Whether this host has to start its instance of a container that is placed here.
    fn needs_start(&self, id: &str, container: &Container) -> bool {
        let run_state = self.instances.get(id).and_then(Instance::run_state);
        if container.state() == ContainerState::Resuming {
            let is_down = run_state.is_some_and(|run_state| run_state != RunState::Running);
            return is_down && self.is_interrupted(id, container);
        }
        run_state == Some(RunState::Created) && container.plan.as_ref().is_some_and(|plan| plan.starts)
    }
}

/// The next thing to do about a container. When `Fetch`, `Create` or `Start` fails, that goes into [`LocalState::failures`] with the
/// index of the container's placement.
#[derive(Debug, Clone, PartialEq)]
pub enum ReconcileStep {
    /// Send this to the store.
    Write(Transaction),
    /// Get the image for a container that moves here.
    Fetch,
    /// Get the image for a container that may move here. A failure is tried again later.
    Prefetch(Image),
    /// Write the record, get the image if need be, and create the container.
    Create,
    /// Start it.
    Start,
    /// Set [`Instance::stopped_for`], stop it, and keep it.
    Stop,
    /// Send this to the store once the container is not registered by this host.
    Release(Transaction),
    /// After a restore: send this to the store once that knows this host's volumes.
    Confirm(Transaction),
    /// Put this into [`LocalState::failures`].
    Fail(Failure),
    /// Clear [`Instance::staged`].
    Adopt,
    /// Stop and remove the container if it is there, and drop the record.
    Remove,
}

/// The process of a host.
#[derive(Debug, Clone, Copy)]
pub struct Agent<'a> {
    /// The host's id.
    pub host: &'a str,
    /// The value of its lease.
    pub lease: &'a str,
}

/// The cluster has given the container to another host, or removed it: this instance is not registered and not shown.
#[must_use]
pub fn is_superseded(state: &State, id: &str, instance: &Placement) -> bool {
    let placement = state
        .containers
        .get(id)
        .and_then(|container| container.placement.as_deref());
    state
        .eviction(&instance.host, id)
        .is_some_and(|eviction| eviction.generation >= instance.generation)
        || placement
            .is_some_and(|placement| placement != instance && placement.generation >= instance.generation)
}

/// Whether an instance may start after a reboot: the state is as new as this process's lease, and has the container here.
#[must_use]
pub fn may_run(state: &State, agent: Agent<'_>, id: &str, generation: u64) -> bool {
    let is_allowed = |container: &Container| {
        let placement = container.placement.as_ref();
        placement.is_some_and(|placement| placement.host == agent.host && placement.generation == generation)
            && (!container.is_handing_over() || container.is_old_stopped())
    };
    agent.is_current(state) && state.containers.get(id).is_some_and(is_allowed)
}

impl Agent<'_> {
    /// The state has this process's lease, and so everything that happened before it was taken.
    #[must_use]
    pub fn is_current(&self, state: &State) -> bool {
        state
            .leases
            .get(self.host)
            .is_some_and(|lease| lease == self.lease)
            && state.hosts.contains_key(self.host)
    }

    /// The next step for each container that needs one. The caller does one step for a container at a time.
    #[must_use]
    pub fn reconcile(&self, state: &State, local: &LocalState) -> Vec<(String, ReconcileStep)> {
        let evicted = state
            .evictions
            .keys()
            .filter(|(host, _)| host == self.host)
            .map(|(_, id)| id);
        let relevant = state.containers.iter().filter(|(_, container)| {
            container.host() == Some(self.host)
                || container.instance_host() == Some(self.host)
                || container
                    .plan
                    .as_ref()
                    .is_some_and(|plan| plan.standby == self.host)
        });
        let ids: BTreeSet<&String> = evicted
            .chain(relevant.map(|(id, _)| id))
            .chain(local.instances.keys())
            .collect();
        let mut steps: Vec<(String, ReconcileStep)> = ids
            .into_iter()
            .filter_map(|id| Some((id.clone(), self.step(state, local, id)?)))
            .collect();
        let is_correction = |(_, step): &(String, ReconcileStep)| {
            matches!(step, ReconcileStep::Write(_) | ReconcileStep::Release(_))
        };
        if state.restored.contains_key(self.host)
            && self.is_current(state)
            && !steps.iter().any(is_correction)
        {
            // The store has its containers as they are now. This step is about none of them.
            let confirm = self.writes().delete(keys::of("restored", self.host)).build();
            steps.push((String::new(), ReconcileStep::Confirm(confirm)));
        }
        steps
    }

    fn writes(&self) -> TransactionBuilder {
        let mut writes = TransactionBuilder::default();
        writes.if_lease(self.host, self.lease);
        writes
    }

    fn step(&self, state: &State, local: &LocalState, id: &str) -> Option<ReconcileStep> {
        let instance = local.instances.get(id);
        if let Some(eviction) = state.eviction(self.host, id) {
            let observed = instance.and_then(|instance| instance.observed.as_ref());
            let is_spared = eviction.is_unmade
                && observed.is_some_and(|observed| observed.run_state != RunState::Created);
            if !is_spared && instance.is_some_and(|instance| instance.generation <= eviction.generation) {
                return Some(ReconcileStep::Remove);
            }
            let key = keys::eviction(self.host, id);
            return Some(ReconcileStep::Write(
                TransactionBuilder::default()
                    .if_key_unchanged(key.clone(), Some(eviction))
                    .delete(key)
                    .build(),
            ));
        }
        if !self.is_current(state) {
            return None;
        }
        let empty = Container::default();
        let container = state.containers.get(id).unwrap_or(&empty);
        let is_here = container.host() == Some(self.host);
        if let Some(instance) = instance {
            let index = container.placement.as_ref().map(|placement| placement.index);
            match (instance.staged, self.is_reported(container, instance)) {
                (None, true) => {}
                (Some(_), true) => return Some(ReconcileStep::Adopt),
                (staged, false) if staged == index && is_here && container.is_handing_over() => {}
                (Some(_), false)
                    if instance
                        .run_state()
                        .is_none_or(|run_state| run_state == RunState::Created) =>
                {
                    return Some(ReconcileStep::Remove);
                }
                (_, false) => return Some(self.unknown_instance(state, id, container, instance)),
            }
        }
        match container.state() {
            ContainerState::HandingOver if is_here => return self.take_over(state, local, id, container),
            ContainerState::HandingOver if container.instance_host() == Some(self.host) => {
                return self.hand_over(state, local, id, container);
            }
            _ if is_here => return self.reconcile_placed(state, local, id, container),
            ContainerState::Pending
            | ContainerState::Assigned
            | ContainerState::HandingOver
            | ContainerState::Creating
            | ContainerState::Resuming
            | ContainerState::Settled => {}
        }
        let is_standby = container
            .plan
            .as_ref()
            .is_some_and(|plan| plan.standby == self.host);
        let image = &container.request.as_ref()?.image;
        (is_standby && !local.images.contains(&image.id)).then(|| ReconcileStep::Prefetch(image.clone()))
    }

    fn is_reported(&self, container: &Container, instance: &Instance) -> bool {
        let placement = container.report.as_ref().map(|report| &report.placement);
        placement.is_some_and(|placement| {
            placement.host == self.host && placement.generation == instance.generation
        })
    }

    /// An instance without a report and without an eviction: a client has removed it, or the store has gone back to a backup.
    fn unknown_instance(
        &self,
        state: &State,
        id: &str,
        container: &Container,
        instance: &Instance,
    ) -> ReconcileStep {
        let Some(observed) = &instance.observed else {
            return ReconcileStep::Remove;
        };
        let other = container.report.as_ref().map(|report| &report.placement);
        // A later instance wins if it can stand in. One that was made for a restored request has no client to start it.
        let is_later =
            other.is_some_and(|other| other.generation > instance.generation && !state.is_lost(&other.host));
        let is_in_use = container.run_state() != RunState::Created || observed.run_state == RunState::Created;
        // A move that never took effect was aborted, if the old host has confirmed since the restore that its instance runs.
        let is_aborted = instance.staged.is_some()
            && state.restored.contains_key(self.host)
            && !state.is_unconfirmed(container)
            && container
                .instance_host()
                .is_some_and(|holder| state.is_ready(holder))
            && container.run_state() == RunState::Running;
        if (is_later && is_in_use || is_aborted) && container.is_settled() {
            return ReconcileStep::Remove;
        }
        let placement = Placement {
            host: self.host.to_owned(),
            generation: instance.generation,
        };
        let mut writes = self.writes();
        writes
            .if_unchanged(id, container)
            .if_missing(keys::eviction(self.host, id));
        // The evictions of the moves since the backup are lost, and a host that was away has not carried its own out.
        let mut evicted = BTreeMap::new();
        if let Some(earlier) = instance.generation.checked_sub(1).filter(|earlier| *earlier > 0) {
            evicted.extend(
                state
                    .restored
                    .keys()
                    .take(MAX_EVICTIONS)
                    .map(|host| (host.clone(), earlier)),
            );
        }
        if let Some(other) = other {
            let generation = evicted.entry(other.host.clone()).or_default();
            *generation = other.generation.max(*generation);
        }
        for (host, generation) in evicted {
            if host != self.host
                && state
                    .eviction(&host, id)
                    .is_none_or(|existing| existing.generation <= generation)
            {
                writes.evict(id, &Placement { host, generation });
            }
        }
        writes.end_handover(id, container);
        let plan = Plan {
            reasons: vec!["its host had it when the store did not".to_owned()],
            ..Plan::default()
        };
        writes
            .set(keys::container(id, "plan"), &plan)
            .set(keys::container(id, "place"), &placement);
        let report = Report {
            placement,
            is_created: true,
            observed: Some(observed.clone()),
        };
        if !instance.uploads.is_empty() {
            writes.set(keys::container(id, "uploads"), &*instance.uploads);
        }
        // The request comes last: without it the scheduler leaves the container alone.
        writes
            .set(keys::container(id, "report"), &report)
            .set(keys::container(id, "request"), &*instance.request);
        ReconcileStep::Write(writes.build())
    }

    /// The container is not here: a client has removed it, or it has left since a backup.
    fn delete_records(
        &self,
        state: &State,
        local: &LocalState,
        id: &str,
        container: &Container,
    ) -> ReconcileStep {
        let mut writes = self.writes();
        writes.if_unchanged(id, container).evict_staged(id, container);
        // Before this host has confirmed its containers, the client may have removed a copy that it knew to be replaced.
        if local.instances.contains_key(id) && !state.restored.contains_key(self.host) {
            writes.evict_on_restored_hosts(state, id, false);
        }
        ReconcileStep::Write(writes.delete_container(id).build())
    }

    /// The write that reports a failure, unless the store has it.
    fn report_failure(&self, id: &str, container: &Container, failure: &Failure) -> Option<Transaction> {
        let key = keys::container(id, "failure");
        container.failed().is_none().then(|| {
            self.writes()
                .if_placement_unchanged(id, container)
                .set(key, failure)
                .build()
        })
    }

    fn reconcile_placed(
        &self,
        state: &State,
        local: &LocalState,
        id: &str,
        container: &Container,
    ) -> Option<ReconcileStep> {
        let request = container.request.as_ref()?;
        let instance = local.instances.get(id).filter(|_| container.is_claimed());
        if instance.map_or(container.is_settled(), |instance| instance.observed.is_none()) {
            return Some(self.delete_records(state, local, id, container));
        }
        let is_unstarted = instance.is_none_or(|instance| {
            instance.run_state() == Some(RunState::Created) || local.needs_start(id, container)
        });
        if let Some(failure) = local.failure(id, container).filter(|_| is_unstarted) {
            return self
                .report_failure(id, container, failure)
                .map(ReconcileStep::Write);
        }
        let has_moved = container.observed().is_some();
        match (
            container.state(),
            instance.and_then(|instance| instance.observed.as_ref()),
        ) {
            // The old instance is given up as late as can be: its host may come back meanwhile.
            (ContainerState::Assigned, _) if has_moved && !local.images.contains(&request.image.id) => {
                Some(ReconcileStep::Fetch)
            }
            (ContainerState::Assigned, _) => self.claim(state, id, container).map(ReconcileStep::Write),
            (ContainerState::Resuming, _) if is_unstarted && local.needs_start(id, container) => self
                .may_start(state, local, id, container)
                .then_some(ReconcileStep::Start),
            (_, Some(observed)) => self.report(state, local, (id, container), observed.clone()),
            // A new container waits for none that it names: if that has left, the client gets the engine's error.
            (_, None) => {
                let is_next = !has_moved || self.may_create(state, local, container);
                (is_next && !self.conflicts_with_evicted(state, local, container))
                    .then_some(ReconcileStep::Create)
            }
        }
    }

    /// Brings the report of an instance up to date, and then starts one that has moved here.
    fn report(
        &self,
        state: &State,
        local: &LocalState,
        (id, container): (&str, &Container),
        mut observed: ContainerStatus,
    ) -> Option<ReconcileStep> {
        let (needs_start, is_unstarted) = (
            local.needs_start(id, container),
            observed.run_state == RunState::Created,
        );
        if needs_start {
            // If this host is lost before the start, the next one starts it.
            (observed.run_state, observed.health) = (RunState::Running, Health::Starting);
        } else if is_unstarted && container.run_state() == RunState::Ended {
            // It had ended before it moved, and the scheduler has reserved nothing for it.
            observed.run_state = RunState::Ended;
        }
        let is_stale_failure = container.failed().is_some() && !is_unstarted;
        if container.state() == ContainerState::Settled
            && container.observed() == Some(&observed)
            && !is_stale_failure
        {
            return (needs_start && self.may_start(state, local, id, container))
                .then_some(ReconcileStep::Start);
        }
        if report_order::must_wait(state, local, (id, container), &observed) {
            return None;
        }
        // On condition of the last report: one that arrives late would say that a running container was never started.
        let report = Report {
            placement: container.placement.as_deref()?.clone(),
            is_created: true,
            observed: Some(observed),
        };
        let mut writes = self.writes();
        writes
            .if_unchanged(id, container)
            .set(keys::container(id, "report"), &report)
            .end_handover(id, container);
        if is_stale_failure {
            writes.delete(keys::container(id, "failure"));
        }
        Some(ReconcileStep::Write(writes.build()))
    }

    /// Becomes the host with the instance. From then on the container does not go back to the host before.
    fn claim(&self, state: &State, id: &str, container: &Container) -> Option<Transaction> {
        let (placement, plan) = (container.placement.as_ref()?, container.plan.as_ref()?);
        let mut writes = self.writes();
        writes.if_unchanged(id, container);
        if let Some(report) = &container.report {
            let old = &report.placement;
            if !plan.is_final {
                writes.evict_reported(id, report);
            } else if state.eviction(&old.host, id).is_none() {
                writes.if_missing(keys::eviction(&old.host, id));
            } else if state.is_lost(&old.host) && !state.registrations.contains_key(&old.host) {
                writes.if_lost_and_unregistered(&old.host);
            } else {
                return None;
            }
        }
        let report = Report {
            placement: Placement::clone(placement),
            is_created: false,
            observed: container.observed().cloned(),
        };
        Some(
            writes
                .set(keys::container(id, "report"), &report)
                .end_handover(id, container)
                .build(),
        )
    }

    /// Whether an evicted instance still has the name or a port of a container: the cluster has given those away already.
    fn conflicts_with_evicted(&self, state: &State, local: &LocalState, container: &Container) -> bool {
        let evicted = state.evictions.keys().filter(|(host, _)| host == self.host);
        let mut instances = evicted.filter_map(|(_, id)| local.instances.get(id)?.observed.as_ref());
        instances.any(|observed| {
            let has = |port: &str| {
                observed.requirements.reserved.ports.contains(port) || observed.chosen_ports.contains(port)
            };
            observed.name == container.name()
                || reserved_resources(container).is_some_and(|(_, mut ports)| ports.any(has))
        })
    }
}
