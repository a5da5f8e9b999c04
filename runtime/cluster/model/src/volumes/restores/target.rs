//! The users of the volumes that are restored, and the hosts that fit them.

use std::collections::BTreeSet;

use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::docker::ContainerSummary;
use berth_wire::ids::HostId;
use berth_wire::labels::STACK_LABEL;

use crate::causes::{Cause, Requirement, StayingUser};
use crate::containers::group::{ColocationGroup, GroupMember, groups_on};
use crate::containers::host_selection::{HostCheck, PlacementQuery};
use crate::placement::ResourceLedger;
use crate::schema::State;
use crate::services::constraints::query::hosts_for_all;
use crate::services::constraints::{meets_constraints, task_volumes};
use crate::services::jobs::cron_of;
use crate::services::{Service, Task, TaskRef};
use crate::volumes::is_anonymous_volume;
use crate::volumes::users::users_of;

/// All that uses some volumes on one host.
pub(super) struct Users<'a> {
    state: &'a State,
    pub(super) replicas: Vec<(&'a Service, Task)>,
    /// The placed containers that can follow the volumes.
    groups: Vec<ColocationGroup<'a>>,
    /// The users that cannot.
    pub(super) staying: Vec<Staying>,
    /// The names of the containers that run, including tasks.
    pub(super) running: Vec<&'a str>,
}

/// A container that cannot follow its volumes to another host.
pub(super) struct Staying {
    pub(super) user: StayingUser,
    pub(super) is_running: bool,
}

/// An anonymous volume of a placed container.
pub(super) struct AnonymousVolume {
    /// Where it is mounted.
    pub(super) path: String,
    pub(super) container: String,
}

impl<'a> Users<'a> {
    /// The users of these volumes on `host`. Without a host, these are the replicas on all hosts.
    pub(super) fn find(state: &'a State, host: Option<&'a HostId>, volumes: &BTreeSet<String>) -> Self {
        let mut users = Self {
            state,
            replicas: users_of(state, volumes, host),
            groups: Vec::new(),
            staying: Vec::new(),
            running: Vec::new(),
        };
        let Some(host) = host else { return users };

        users
            .replicas
            .retain(|(_, task)| task.data_host().is_none_or(|data_host| data_host == host));
        for group in groups_on(state, host) {
            if group.volumes().iter().any(|name| volumes.contains(*name)) {
                users.add_group(group);
            }
        }
        for container in state.containers_listed_on(host) {
            if container.mounts.iter().any(|mount| volumes.contains(&mount.name)) {
                users.add_listed(container);
            }
        }
        users
    }

    /// Adds placed containers, which follow or stay together.
    fn add_group(&mut self, group: ColocationGroup<'a>) {
        let Some(pin) = group.reason_to_stay_after_restore() else {
            self.groups.push(group);
            return;
        };
        let name = group.first().observed.name.clone();
        self.staying.push(Staying {
            user: StayingUser::PinnedContainer { name, pin },
            is_running: group.members.iter().any(GroupMember::is_running),
        });
    }

    /// Adds a container of the host's status. Only that shows global tasks, and containers of the host's own socket.
    fn add_listed(&mut self, container: &'a ContainerSummary) {
        let name = container.names.first().unwrap_or(&container.id).trim_start_matches('/');
        let is_running = super::is_active(&container.state);
        if is_running {
            self.running.push(name);
        }

        let is_placed = self.state.containers.contains_key(container.id.as_str());
        let user = match self.state.services.tasks.get(container.id.as_str()) {
            Some(task) if task.slot == 0 && is_running => StayingUser::GlobalTask { name: name.into() },
            None if !is_placed => StayingUser::LocalContainer { name: name.into() },
            Some(_) | None => return,
        };
        self.staying.push(Staying { user, is_running });
    }

    /// The volumes that these users need on one host.
    pub(super) fn volumes(&self) -> BTreeSet<String> {
        let of_groups = self.groups.iter().flat_map(ColocationGroup::volumes);
        let mut volumes: BTreeSet<String> = of_groups.map(str::to_owned).collect();
        for (service, task) in &self.replicas {
            volumes.extend(task_volumes(self.state, task));
            volumes.extend(service.current.settings.shared_volumes.iter().cloned());
        }
        volumes
    }

    fn live_tasks(&self) -> Vec<TaskRef<'a>> {
        let state = self.state;
        let tasks = self
            .replicas
            .iter()
            .filter_map(|(_, task)| state.services.task(&task.id));
        tasks.filter(|task| !task.has_ended()).collect()
    }

    /// The best host that passes `filter`, or why there is none.
    pub(super) fn select_host(
        &self,
        ledger: &ResourceLedger<'a>,
        filter: HostCheck<'a>,
        preferences: Vec<HostCheck<'a>>,
    ) -> Result<&'a HostId, Cause> {
        let mut query = PlacementQuery::new(ledger, self.groups.iter().flat_map(ColocationGroup::containers));
        let fitting = hosts_for_all(ledger, &self.live_tasks())?;
        query.filters = vec![filter];
        query.preferences = preferences;

        for (service, _) in &self.replicas {
            let hosts = ledger.hosts_where(|usage| meets_constraints(self.state, service, usage.id));
            let requirement = Requirement::ServiceConstraints {
                service_name: &service.name,
            };
            query.filters.push(HostCheck::OneOf(requirement, hosts));
        }
        query
            .filters
            .push(HostCheck::OneOf(Requirement::ActiveAndFitsTasks, fitting));
        for group in &self.groups {
            query.filters.push(HostCheck::has_no_id_conflict(self.state, group));
        }

        query.select_host(ledger).into_result()
    }

    /// Counts the users on `host`, for the further restores of a plan.
    pub(super) fn reserve(&self, ledger: &mut ResourceLedger<'a>, host: &'a HostId) {
        for member in self.placed() {
            ledger.add(host, member.id, member.container);
        }
        for task in self.live_tasks() {
            if let Some(revision) = self.state.services.revision(&task.task.revision) {
                ledger.add_task(host, &revision.spec);
            }
        }
    }

    /// The placed containers that follow the volumes.
    pub(super) fn placed(&self) -> impl Iterator<Item = &GroupMember<'a>> {
        self.groups.iter().flat_map(|group| &group.members)
    }

    /// The anonymous volumes that the placed containers have on `host`.
    pub(super) fn anonymous_volumes(&self, host: &HostId) -> Vec<AnonymousVolume> {
        let mut volumes = Vec::new();
        for member in self.placed() {
            let listed = self
                .state
                .containers_listed_on(host)
                .filter(|container| container.id == *member.id);
            for mount in listed.flat_map(|container| &container.mounts) {
                if is_anonymous_volume(&mount.name) {
                    volumes.push(AnonymousVolume {
                        path: mount.destination.clone(),
                        container: member.observed.name.clone(),
                    });
                }
            }
        }
        volumes
    }

    /// The one-time jobs among the users or in their stacks that may have run after `time`, in Unix seconds.
    pub(super) fn jobs_since(&self, time: i64) -> Vec<&'a Service> {
        let services = &self.state.services;
        let mut jobs = Vec::new();
        for job in services.live() {
            if job.current.settings.job.is_none() || cron_of(job).is_some() {
                continue;
            }

            let stack = job.current.spec.labels.get(STACK_LABEL);
            let is_in_stack = |user: &Service| stack.is_some() && user.current.spec.labels.get(STACK_LABEL) == stack;
            let is_related = self
                .replicas
                .iter()
                .any(|(user, _)| user.id == job.id || is_in_stack(user));

            let reports = services.tasks_of(&job.id).filter_map(|task| task.report);
            let last_activity = reports.map(|report| report.time).max().unwrap_or(job.updated);
            if is_related && last_activity / NANOS_PER_SECOND >= time {
                jobs.push(&**job);
            }
        }
        jobs
    }
}
