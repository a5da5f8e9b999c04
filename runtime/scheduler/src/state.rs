//! Everything below the cluster's directory, as one host has followed it so far. A copy is cheap.
//!
//! The keys of one transaction arrive one after the other, so that a state may show the first half of one. Transactions order their
//! writes for that: an eviction before the report that replaces an instance, a plan before its place.

use std::ops::Deref;
use std::sync::Arc;

use berth_wire::cluster::{Availability, DIRECTORY, HostDocument, Strategy};
use berth_wire::docker::ContainerSummary;
use imbl::OrdMap;
use serde::de::DeserializeOwned;

use crate::documents::{
    AWAY, ContainerStatus, Eviction, Failure, HANDOVER_ATTRIBUTE, Handover, Health, HostFaults, MoveOrder,
    Placement, Plan, Rejection, Report, Request, Requirements, ReschedulePolicy, RunState, SchedulerRole,
    Settings, StoredStatus, Upload,
};

/// A document with the index of the write that made it.
#[derive(Debug)]
pub struct Stored<T> {
    /// The index.
    pub index: u64,
    /// The document.
    pub value: Arc<T>,
}

impl<T> Clone for Stored<T> {
    fn clone(&self) -> Self {
        Self {
            index: self.index,
            value: Arc::clone(&self.value),
        }
    }
}

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The documents about one container.
#[derive(Debug, Clone, Default)]
pub struct Container {
    /// What the client asked for.
    pub request: Option<Stored<Request>>,
    /// Its host.
    pub placement: Option<Stored<Placement>>,
    /// What else the scheduler says.
    pub plan: Option<Stored<Plan>>,
    /// Its instance.
    pub report: Option<Stored<Report>>,
    /// The last failure of a host.
    pub failure: Option<Stored<Failure>>,
    /// Where an operator wants it.
    pub order: Option<Stored<MoveOrder>>,
    /// The progress of a planned move.
    pub handover: Option<Stored<Handover>>,
    /// Files for each new instance.
    pub uploads: Option<Stored<Vec<Upload>>>,
}

/// Where a container is on its way to a host, derived from its documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerState {
    /// It has no host yet.
    Pending,
    /// It has a new host, which has not taken it.
    Assigned,
    /// In a planned move: the old host keeps its instance until the new host runs another one.
    HandingOver,
    /// Its host has taken it, and has no instance yet.
    Creating,
    /// A planned move was aborted, and the old host starts its instance again.
    Resuming,
    /// Its host has an instance.
    Settled,
}

impl Container {
    /// Its state.
    #[must_use]
    pub fn state(&self) -> ContainerState {
        let Some(placement) = self.placement.as_deref() else {
            return ContainerState::Pending;
        };
        match &self.report {
            Some(report) if report.placement == *placement => match (report.is_created, &self.handover) {
                (false, _) => ContainerState::Creating,
                (true, Some(_)) => ContainerState::Resuming,
                (true, None) => ContainerState::Settled,
            },
            Some(_) if self.plan.as_ref().is_some_and(|plan| !plan.handover.is_empty()) => {
                ContainerState::HandingOver
            }
            Some(_) | None => ContainerState::Assigned,
        }
    }

    /// Whether it is in a planned move.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        self.state() == ContainerState::HandingOver
    }

    /// In a planned move: the old instance is stopped.
    pub(crate) fn is_old_stopped(&self) -> bool {
        self.handover.as_ref().is_some_and(|handover| handover.is_stopped)
    }

    /// The id of the host that has its instance; during a move that is the old one.
    #[must_use]
    pub fn instance_host(&self) -> Option<&str> {
        self.report.as_ref().map(|report| report.placement.host.as_str())
    }

    /// The host whose instance clients mean: in a planned move the new one, as soon as the old instance has stopped.
    #[must_use]
    pub fn active_host(&self) -> Option<&str> {
        if self.is_handing_over() && self.is_old_stopped() && self.failed().is_none() {
            self.host()
        } else {
            self.instance_host()
        }
    }

    /// Whether another host would start it, if its own were lost while it runs.
    #[must_use]
    pub fn restarts_elsewhere(&self) -> bool {
        let reschedule = self.request.as_ref().map(|request| request.reschedule);
        self.observed().is_some_and(|observed| {
            let is_movable =
                observed.requirements.bound.is_none() && reschedule != Some(ReschedulePolicy::Never);
            is_movable && (observed.restarts || reschedule == Some(ReschedulePolicy::Always))
        })
    }

    /// Whether it is between two hosts or about to start on the new one, and nothing has failed.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        let is_underway = self.state() != ContainerState::Settled || self.is_starting_after_move();
        self.is_handing_over() || is_underway && self.observed().is_some() && self.failed().is_none()
    }

    /// It has moved, and is not ready for requests yet.
    pub(crate) fn is_starting_after_move(&self) -> bool {
        let is_starting = self
            .observed()
            .is_some_and(|observed| observed.health == Health::Starting);
        is_starting && self.plan.as_ref().is_some_and(|plan| plan.starts)
    }

    /// What is wrong with a container that was started by a move.
    pub(crate) fn problem_after_move(&self) -> Option<String> {
        let is_moved = self.is_settled() && self.plan.as_ref().is_some_and(|plan| plan.starts);
        let observed = self.observed().filter(|_| is_moved)?;
        if observed.run_state == RunState::Ended && observed.exit_code != 0 {
            return Some(format!("has exited with code {}", observed.exit_code));
        }
        (observed.health == Health::Unhealthy).then(|| "is unhealthy".to_owned())
    }

    /// How it was last seen; none before it was first made.
    #[must_use]
    pub fn observed(&self) -> Option<&ContainerStatus> {
        self.report.as_ref()?.observed.as_ref()
    }

    /// Its present name.
    #[must_use]
    pub fn name(&self) -> &str {
        let requested = self.request.as_ref().map_or("", |request| &request.name);
        self.observed().map_or(requested, |observed| &observed.name)
    }

    /// What it takes and shares now.
    #[must_use]
    pub fn requirements(&self) -> Option<&Requirements> {
        let requested = self.request.as_ref().map(|request| &request.requirements);
        self.observed()
            .map(|observed| &observed.requirements)
            .or(requested)
    }

    /// The id of its host.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.placement.as_ref().map(|placement| placement.host.as_str())
    }

    /// Whether it runs.
    #[must_use]
    pub fn run_state(&self) -> RunState {
        self.observed()
            .map_or(RunState::Created, |observed| observed.run_state)
    }

    /// Its host has taken it.
    #[must_use]
    pub fn is_claimed(&self) -> bool {
        let placement = self.placement.as_deref();
        self.report
            .as_ref()
            .is_some_and(|report| Some(&report.placement) == placement)
    }

    /// Its host has made it.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        matches!(self.state(), ContainerState::Settled | ContainerState::Resuming)
    }

    /// The placement of its instance, if that was created and nothing has evicted it.
    pub(crate) fn intact_instance(&self) -> Option<&Placement> {
        let is_evicted = !self.is_claimed() && self.plan.as_ref().is_some_and(|plan| plan.is_final);
        let report = self
            .report
            .as_ref()
            .filter(|report| report.is_created && !is_evicted)?;
        Some(&report.placement)
    }

    /// Why its present host could not make or start it.
    #[must_use]
    pub fn failed(&self) -> Option<&Failure> {
        let placement = self.placement.as_ref()?;
        self.failure
            .as_deref()
            .filter(|failure| failure.placement == placement.index)
    }

    /// A copy of its plan, to change.
    pub(crate) fn clone_plan(&self) -> Plan {
        self.plan.as_deref().cloned().unwrap_or_default()
    }

    /// The highest generation that it has been placed with.
    pub(crate) fn last_generation(&self) -> u64 {
        let aborted = self.plan.as_ref().and_then(|plan| plan.aborted_generation);
        aborted
            .max(self.placement.as_ref().map(|placement| placement.generation))
            .unwrap_or(0)
    }

    /// Its plan after a planned move that was aborted.
    pub(crate) fn aborted_plan(&self, reason: String) -> Plan {
        Plan {
            reasons: vec![reason],
            from: String::new(),
            handover: Vec::new(),
            aborted_generation: Some(self.last_generation()),
            ..self.clone_plan()
        }
    }
}

/// The hosts and containers of a cluster.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// The index of the last change that was applied.
    pub index: u64,
    /// Counts the changes that can alter a decision; a host's load is none.
    pub version: u64,
    /// What each host is.
    pub hosts: OrdMap<String, Arc<HostDocument>>,
    /// What each host has.
    pub status: OrdMap<String, Arc<StoredStatus>>,
    /// The value of each lease.
    pub leases: OrdMap<String, String>,
    /// The key of the lease on which the services of a host hang.
    pub registrations: OrdMap<String, Stored<String>>,
    /// What operators have said about hosts.
    pub settings: OrdMap<String, Stored<Settings>>,
    /// Which of several hosts that fit gets a container.
    pub strategy: Strategy,
    /// The process that schedules.
    pub scheduler: Option<Stored<SchedulerRole>>,
    /// The containers that clients of the cluster socket have asked for.
    pub containers: OrdMap<String, Container>,
    /// By host and container.
    pub evictions: OrdMap<(String, String), Stored<Eviction>>,
    /// By the id that the container would have had.
    pub rejections: OrdMap<String, Stored<Rejection>>,
    /// What does not work on each host.
    pub faults: OrdMap<String, Stored<HostFaults>>,
    /// Names that are about to be given.
    pub claimed_names: OrdMap<String, ()>,
    /// Hosts whose records come from a backup, and that may not have corrected them yet.
    pub restored: OrdMap<String, ()>,
}

/// What a newer berth writes in another way is as good as nothing.
fn parse_document<T: DeserializeOwned>(value: Option<&str>, index: u64) -> Option<Stored<T>> {
    let value = Arc::new(serde_json::from_str(value?).ok()?);
    Some(Stored { index, value })
}

fn put<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
}

impl State {
    /// A key has this value from now on; without one the key is gone, or the directory with all that is in it.
    pub fn apply(&mut self, key: &str, value: Option<&str>, index: u64) {
        self.index = self.index.max(index);
        let Some(name) = key
            .strip_prefix(DIRECTORY)
            .and_then(|rest| rest.strip_prefix('/'))
        else {
            return;
        };
        let (kind, rest) = name.split_once('/').unwrap_or((name, ""));
        let id = rest.to_owned();
        match kind {
            "status" => {
                let status = parse_document::<StoredStatus>(value, index).map(|stored| stored.value);
                let is_same = status
                    .as_ref()
                    .zip(self.status.get(rest))
                    .is_some_and(|(new, old)| {
                        new.inventory == old.inventory && new.containers == old.containers
                    });
                put(&mut self.status, id, status);
                if is_same {
                    return;
                }
            }
            "hosts" => put(
                &mut self.hosts,
                id,
                parse_document(value, index).map(|stored| stored.value),
            ),
            "leases" => put(&mut self.leases, id, value.map(str::to_owned)),
            "registrations" => {
                let value = value.map(|value| Arc::new(value.to_owned()));
                put(
                    &mut self.registrations,
                    id,
                    value.map(|value| Stored { index, value }),
                );
            }
            "faults" => put(&mut self.faults, id, parse_document(value, index)),
            "settings" => put(&mut self.settings, id, parse_document(value, index)),
            "strategy" => {
                self.strategy = parse_document(value, index)
                    .map(|stored| *stored)
                    .unwrap_or_default()
            }
            "scheduler" => self.scheduler = parse_document(value, index),
            "containers" => self.apply_to_container(rest, value, index),
            "evictions" => {
                let (host, id) = rest.split_once('.').unwrap_or_default();
                put(
                    &mut self.evictions,
                    (host.to_owned(), id.to_owned()),
                    parse_document(value, index),
                );
            }
            "refusals" => put(&mut self.rejections, id, parse_document(value, index)),
            "names" => put(&mut self.claimed_names, id, value.map(drop)),
            "restored" => put(&mut self.restored, id, value.map(drop)),
            _ => return,
        }
        self.version += 1;
    }

    fn apply_to_container(&mut self, path: &str, value: Option<&str>, index: u64) {
        let Some((id, document)) = path.split_once('/') else {
            return drop(self.containers.remove(path));
        };
        let container = self.containers.entry(id.to_owned()).or_default();
        match document {
            "request" => container.request = parse_document(value, index),
            "place" => container.placement = parse_document(value, index),
            "plan" => container.plan = parse_document(value, index),
            "report" => container.report = parse_document(value, index),
            "failure" => container.failure = parse_document(value, index),
            "handover" => container.handover = parse_document(value, index),
            "uploads" => container.uploads = parse_document(value, index),
            "order" => container.order = parse_document(value, index),
            _ => {}
        }
    }

    /// The host has no lease, or does not belong to the cluster any more.
    #[must_use]
    pub fn is_lost(&self, host: &str) -> bool {
        !self.leases.contains_key(host)
    }

    /// The process of the host runs and reaches the store.
    #[must_use]
    pub fn is_ready(&self, host: &str) -> bool {
        self.leases.get(host).is_some_and(|lease| lease != AWAY) && self.hosts.contains_key(host)
    }

    /// Whether the record of a container comes from a backup, and its host has not confirmed it.
    pub(crate) fn is_unconfirmed(&self, container: &Container) -> bool {
        container
            .instance_host()
            .is_some_and(|host| self.restored.contains_key(host))
    }

    /// The lost host of a container, if it has not corrected its records since a restore.
    pub(crate) fn awaited_host<'a>(&self, container: &'a Container) -> Option<&'a str> {
        let mut hosts = container.host().into_iter().chain(container.instance_host());
        hosts.find(|host| {
            self.restored.contains_key(*host) && self.is_lost(host) && self.hosts.contains_key(*host)
        })
    }

    /// What a container waits for. After a restore the scheduler may be unable to write that into its plan.
    #[must_use]
    pub fn wait_reason(&self, container: &Container) -> Option<String> {
        if let Some(host) = self.awaited_host(container) {
            let name = self.host_name(host);
            return Some(format!(
                "waits for host {name}: it has not confirmed its containers since the store was restored"
            ));
        }
        Some(container.plan.as_ref()?.waits.clone()).filter(|waits| !waits.is_empty())
    }

    /// Whether the host gets containers.
    #[must_use]
    pub fn availability(&self, host: &str) -> Availability {
        self.settings
            .get(host)
            .map(|settings| settings.host.availability)
            .unwrap_or_default()
    }

    /// The index of the last command that set a host's availability. Repeating `drain` is one, and changing a label is not.
    #[must_use]
    pub fn availability_index(&self, host: &str) -> Option<u64> {
        let settings = self.settings.get(host)?;
        Some(settings.availability_index.unwrap_or(settings.index))
    }

    /// What people call a host.
    #[must_use]
    pub fn host_name<'a>(&'a self, host: &'a str) -> &'a str {
        self.hosts.get(host).map_or(host, |host| &host.name)
    }

    /// The containers in the last status of a host, without the placed ones that were removed since.
    pub fn listed_on(&self, host: &str) -> impl Iterator<Item = &ContainerSummary> {
        self.status.get(host).into_iter().flat_map(|status| {
            status.containers.iter().filter(|container| {
                !status.placed.contains(StoredStatus::short_id(&container.id))
                    || self.containers.contains_key(&container.id)
            })
        })
    }

    /// The same without those that another host has taken over while this one is lost.
    pub fn remaining_on<'a>(&'a self, host: &'a str) -> impl Iterator<Item = &'a ContainerSummary> {
        self.listed_on(host).filter(move |container| {
            let active = self
                .containers
                .get(&container.id)
                .and_then(Container::active_host);
            !self.is_lost(host) || active.is_none_or(|active| active == host)
        })
    }

    /// Whether a host has reported an image.
    #[must_use]
    pub fn has_image(&self, host: &str, image: &str) -> bool {
        self.status
            .get(host)
            .is_some_and(|status| status.inventory.images.contains_key(image))
    }

    /// Whether every host knows [`Handover`].
    pub(crate) fn supports_handover(&self) -> bool {
        self.hosts
            .values()
            .all(|host| host.facts.contains_key(HANDOVER_ATTRIBUTE))
    }

    /// The containers that are in one planned move with this one, itself included.
    pub(crate) fn moving_with<'a>(
        &'a self,
        container: &'a Container,
    ) -> impl Iterator<Item = (&'a str, &'a Container)> {
        let ids = container.plan.iter().flat_map(|plan| &plan.value.handover);
        ids.filter_map(|id| Some((id.as_str(), self.containers.get(id)?)))
    }

    /// The eviction of a host's instance of a container.
    #[must_use]
    pub fn eviction(&self, host: &str, id: &str) -> Option<&Stored<Eviction>> {
        if self.evictions.is_empty() {
            return None;
        }
        self.evictions.get(&(host.to_owned(), id.to_owned()))
    }
}
