//! Partitions a host's volumes into the sets that must move together, and finds what keeps a set from moving.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::data::connected_sets;
use berth_wire::docker::{ContainerSummary, MountPoint};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::maps::CollectMap as _;
use berth_wire::message::Fragment as _;

use crate::causes::{Cause, DrainCause, text_of};
use crate::containers::group::{ColocationGroup, GroupMember};
use crate::schema::{ContainerState, Image, State};
use crate::services::constraints::{meets_constraints, task_volumes};
use crate::services::template::{expand, slot_in_name, volume_pattern};
use crate::services::{Service, Task, TaskRef};
use crate::volumes::users::stand_in_task;
use crate::volumes::{is_anonymous_volume, is_volume_reported, original_name};

/// Limits the volumes, and likewise the containers, of a move, whose document every host receives each second. A
/// larger set stays.
const MAX_SET_SIZE: usize = 256;
/// The name of a volume's old copy must fit into a directory entry. A volume with a longer name stays.
const MAX_NAME_BYTES: usize = 230;
/// Identifies a task's container in a status that is older than the task's deletion.
const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// Why a set does not move now.
#[derive(Debug, Clone)]
pub(super) enum SetHold {
    /// The cause passes by itself.
    Waits,
    /// The drain finishes without the set, for this reason.
    Stays(Cause),
}

impl SetHold {
    pub(super) fn stays(cause: impl Into<Cause>) -> Self {
        Self::Stays(cause.into())
    }

    /// Of several holds, the one with the greatest key counts: any reason to stay goes before a wait, and the text
    /// decides among reasons, so that every round stores the same one.
    fn precedence(&self) -> Option<String> {
        match self {
            Self::Waits => None,
            Self::Stays(cause) => Some(text_of(cause)),
        }
    }
}

/// Volumes with all their users.
#[derive(Debug, Default)]
pub(super) struct VolumeSet<'a> {
    /// Empty only with an obstacle.
    pub(super) volumes: BTreeSet<String>,
    pub(super) groups: Vec<ColocationGroup<'a>>,
    /// The members of `groups`, as in [`crate::volumes::VolumeMove::containers`].
    pub(super) containers: BTreeMap<ContainerId, BTreeMap<String, String>>,
    /// The active tasks that follow the volumes, including those that have ended.
    pub(super) tasks: Vec<TaskRef<'a>>,
    /// The services without an active task whose next one will need the volumes.
    pub(super) idle_services: Vec<&'a Service>,
    pub(super) obstacle: Option<SetHold>,
}

impl<'a> VolumeSet<'a> {
    fn of(volumes: impl IntoIterator<Item = String>) -> Self {
        Self {
            volumes: volumes.into_iter().collect(),
            ..Self::default()
        }
    }

    pub(super) fn is_used(&self) -> bool {
        !self.groups.is_empty() || !self.tasks.is_empty()
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &GroupMember<'a>> {
        self.groups.iter().flat_map(|group| &group.members)
    }

    pub(super) fn live_tasks(&self) -> Vec<TaskRef<'a>> {
        self.tasks.iter().copied().filter(|task| !task.has_ended()).collect()
    }

    /// The images that the users need on `host`, each once.
    pub(super) fn images_for(&self, state: &State, host: &HostId) -> Vec<Image> {
        let architecture = state.hosts.get(host).and_then(|host| host.facts.get("architecture"));
        let of_tasks = self.live_tasks().into_iter().filter_map(|task| {
            let revision = state.services.revision(&task.task.revision)?;
            Some(revision.images_for(architecture.map(String::as_str)))
        });
        let images = self
            .members()
            .flat_map(|member| member.request.images().cloned())
            .chain(of_tasks.flatten().map(|(image, _)| image.clone()));
        let by_id: BTreeMap<String, Image> = images.map(|image| (image.id.clone(), image)).collect_map();
        by_id.into_values().collect()
    }

    fn add_obstacle(&mut self, obstacle: Option<SetHold>) {
        let obstacles = self.obstacle.take().into_iter().chain(obstacle);
        self.obstacle = obstacles.max_by_key(SetHold::precedence);
    }

    fn absorb(&mut self, other: Self) {
        self.volumes.extend(other.volumes);
        self.groups.extend(other.groups);
        self.containers.extend(other.containers);
        self.tasks.extend(other.tasks);
        self.idle_services.extend(other.idle_services);
        self.add_obstacle(other.obstacle);
    }

    fn exceeded_limit(&self) -> Option<DrainCause> {
        if self.volumes.len().max(self.containers.len()) > MAX_SET_SIZE {
            return Some(DrainCause::SetTooLarge { limit: MAX_SET_SIZE });
        }
        self.volumes.iter().find_map(|name| {
            if original_name(name).is_some() {
                return Some(DrainCause::OldCopyInUse { old_copy: name.clone() });
            }
            (name.len() > MAX_NAME_BYTES).then(|| DrainCause::NameTooLong {
                volume: name.clone(),
                limit: MAX_NAME_BYTES,
            })
        })
    }
}

/// The sets of `host`, those in use first. `groups` are all colocation groups of the cluster.
pub(super) fn volume_sets<'a>(
    state: &'a State,
    host: &'a HostId,
    groups: &[ColocationGroup<'a>],
) -> Vec<VolumeSet<'a>> {
    let status = state.status.get(host);
    let containers = status.into_iter().flat_map(|status| &status.containers);
    let none = BTreeSet::new();
    let inventory = status.map_or(&none, |status| &status.inventory.volumes);
    let mut partition = Partition {
        state,
        host,
        listed: containers.map(|row| (ContainerId::new(&row.id), row)).collect_map(),
        sets: Vec::new(),
        disposable: BTreeSet::new(),
        obstacles: Vec::new(),
    };

    groups.iter().for_each(|group| partition.add_group(group));
    for task in state.services.tasks_where(|task| task.data_host() == Some(host)) {
        partition.add_task(task);
    }
    for service in state.services.live() {
        partition.add_service(service, inventory);
    }
    partition.add_other_containers();
    partition.finish(inventory)
}

/// The users of one host's volumes.
struct Partition<'a> {
    state: &'a State,
    host: &'a HostId,
    /// The containers in the host's status, by ID.
    listed: BTreeMap<ContainerId, &'a ContainerSummary>,
    /// One for each user.
    sets: Vec<VolumeSet<'a>>,
    /// The volumes of stateless services, which move only if they have another user.
    disposable: BTreeSet<String>,
    /// The volumes of each user that does not follow them, and so joins no sets.
    obstacles: Vec<(BTreeSet<String>, SetHold)>,
}

impl<'a> Partition<'a> {
    /// Adds a set for a group that is at least partly on this host, if it has volumes.
    fn add_group(&mut self, group: &ColocationGroup<'a>) {
        let is_here = |member: &GroupMember<'a>| {
            member.placement.host == *self.host || member.container.instance_host() == Some(self.host)
        };
        if !group.members.iter().any(is_here) {
            return;
        }

        let mut set = VolumeSet::default();
        for member in &group.members {
            let mut anonymous = BTreeMap::new();
            for mount in self.listed.get(member.id).copied().into_iter().flat_map(volume_mounts) {
                set.volumes.insert(mount.name.clone());
                if is_anonymous_volume(&mount.name) {
                    anonymous.insert(mount.destination.clone(), mount.name.clone());
                }
            }

            // The request names the volumes too. Until the status lists the container, they would otherwise pass for
            // unused, and move without it.
            let named = member
                .request
                .named_volumes()
                .chain(member.observed.requirements.bound_volume());
            set.volumes.extend(named.map(str::to_owned));
            set.containers.insert(member.id.clone(), anonymous);
            set.add_obstacle(self.member_obstacle(member));
        }

        // The status may not show the anonymous volumes yet, and the group must not leave without them.
        let has_anonymous = |member: &GroupMember<'a>| !member.observed.anonymous_volumes.is_empty();
        if !set.volumes.is_empty() || group.members.iter().any(has_anonymous) {
            set.add_obstacle(group.reason_to_stay_with_volumes().map(SetHold::Stays));
            set.groups.push(group.clone());
            self.sets.push(set);
        }
    }

    /// What keeps a container from moving with its volumes now.
    fn member_obstacle(&self, member: &GroupMember<'a>) -> Option<SetHold> {
        let container = member.container;
        let name = &member.observed.name;
        if container.state() != ContainerState::Settled || member.placement.host != *self.host {
            // A failed handover is reverted by itself.
            return Some(
                match container.current_failure().filter(|_| !container.is_handing_over()) {
                    Some(failure) => SetHold::stays(DrainCause::ContainerFailed {
                        container: name.clone(),
                        error: failure.to_message(),
                    }),
                    None => SetHold::Waits,
                },
            );
        }

        let Some(listed) = self.listed.get(member.id) else {
            return Some(SetHold::Waits);
        };
        let is_trimmed = !member.observed.anonymous_volumes.is_empty() && volume_mounts(listed).next().is_none();
        is_trimmed.then(|| {
            SetHold::stays(DrainCause::MountsUnreported {
                container: name.clone(),
            })
        })
    }

    /// Adds a task whose data is on this host: as a set if its slot follows the volumes, and otherwise as an obstacle
    /// for as long as it uses them.
    fn add_task(&mut self, stored: TaskRef<'a>) {
        let state = self.state;
        let task = stored.task;
        let Some(service) = state
            .services
            .all
            .get(&task.service)
            .filter(|service| !service.is_removed())
        else {
            return;
        };

        let mut volumes = task_volumes(state, task);
        let is_live = task.is_on(self.host) && !stored.has_ended();
        if is_live && service.current.settings.job.is_some() && !task.is_retired() {
            let job = service.name.clone();
            self.obstacles
                .push((volumes.clone(), SetHold::stays(DrainCause::JobRuns { job })));
        }

        if service.current.settings.is_stateless {
            if is_live && !volumes.is_empty() {
                self.obstacles
                    .push((volumes.clone(), stateless_obstacle(state, service, task)));
            }
            self.disposable.extend(volumes);
            return;
        }

        // A live task is about to create its missing volumes. Those of any other task do not exist.
        let is_reported = |name: &String| is_volume_reported(state, self.host, name);
        volumes.retain(|name| is_live || is_reported(name));
        if task.is_retired() || volumes.is_empty() {
            return;
        }

        let waits_for_report = (!volumes.iter().all(is_reported)).then_some(SetHold::Waits);
        self.sets.push(VolumeSet {
            tasks: vec![stored],
            obstacle: task_pin(state, service, task).map(SetHold::stays).or(waits_for_report),
            ..VolumeSet::of(volumes)
        });
    }

    /// Keeps together what the service's next task will need, even if it has none now. `inventory` has the names of the
    /// host's volumes.
    fn add_service(&mut self, service: &'a Service, inventory: &BTreeSet<String>) {
        let state = self.state;
        let host = self.host;
        let present_volumes = |slot: u64| &volumes_of_slot(state, service, slot, Some(host)) & inventory;
        if service.current.settings.is_stateless {
            self.disposable.extend(present_volumes(0));
            return;
        }

        // The names of the host's volumes show which slots have run there, even if they have been scaled away.
        let mut slots = BTreeSet::from([0]);
        for template in volume_templates(state, service) {
            let pattern = volume_pattern(template, state, service, &service.current, Some(host));
            slots.extend(inventory.iter().filter_map(|name| slot_in_name(&pattern, name)));
        }

        let active = state
            .services
            .tasks_where(|task| task.service == service.id && !task.is_retired());
        let is_idle = active.is_empty() && meets_constraints(state, service, host);
        for slot in slots {
            let volumes = present_volumes(slot);
            if volumes.is_empty() {
                continue;
            }

            let mut idle_services = Vec::new();
            if is_idle {
                // On another host, the next task would look for other names.
                let named_after_host = &volumes - &volumes_of_slot(state, service, slot, None);
                let cause = DrainCause::NamedAfterHost {
                    service_name: service.name.clone(),
                    template: None,
                };
                self.obstacles.push((named_after_host, SetHold::stays(cause)));
                idle_services.push(service);
            }
            self.sets.push(VolumeSet {
                idle_services,
                ..VolumeSet::of(volumes)
            });
        }
    }

    /// Adds the obstacles from containers that cannot move with their volumes: those that are being created or removed,
    /// and those that were created directly on the host's engine rather than through the cluster socket.
    fn add_other_containers(&mut self) {
        let state = self.state;
        let host = self.host;
        let uncreated = state
            .containers
            .values()
            .filter(|container| container.host() == Some(host) && container.reported_status().is_none());
        for request in uncreated.filter_map(|container| container.request.as_ref()) {
            self.obstacles
                .push((request.named_volumes().map(str::to_owned).collect(), SetHold::Waits));
        }

        for (_, row) in self.listed.iter().filter(|(id, _)| state.eviction(host, id).is_some()) {
            self.obstacles.push((mounted_volumes(row), SetHold::Waits));
        }

        for row in state.containers_listed_on(host) {
            let is_task = state.services.tasks.contains_key(row.id.as_str()) || row.labels.contains_key(TASK_LABEL);
            let is_placed = state.containers.contains_key(row.id.as_str());
            if is_task || is_placed {
                continue;
            }
            let container = row.names.first().unwrap_or(&row.id).trim_start_matches('/').to_owned();
            self.obstacles.push((
                mounted_volumes(row),
                SetHold::stays(DrainCause::LocalContainer { container }),
            ));
            // The inventory lacks anonymous volumes, so only a set made here lets the drain report that they stay.
            for volume in mounted_volumes(row) {
                self.sets.push(VolumeSet::of([volume]));
            }
        }
    }

    /// Joins the users' sets, adds one for each unused volume, and gives each set its obstacle.
    fn finish(self, inventory: &BTreeSet<String>) -> Vec<VolumeSet<'a>> {
        let mut sets = join(self.sets);
        let mut covered = self.disposable;
        covered.extend(sets.iter().flat_map(|set| set.volumes.iter().cloned()));
        let unused = inventory
            .difference(&covered)
            .filter(|name| original_name(name).is_none());
        sets.extend(unused.map(|name| VolumeSet::of([name.clone()])));

        for set in &mut sets {
            let relevant = self
                .obstacles
                .iter()
                .filter(|(volumes, _)| !volumes.is_disjoint(&set.volumes));
            let worst = relevant
                .map(|(_, obstacle)| obstacle)
                .max_by_key(|obstacle| obstacle.precedence())
                .cloned();
            let limit = set.exceeded_limit().map(SetHold::stays);
            set.add_obstacle(limit.or(worst));
        }

        sets.sort_by_cached_key(|set| (!set.is_used(), set.volumes.first().cloned()));
        sets
    }
}

/// Merges the sets that share a volume.
fn join(mut parts: Vec<VolumeSet<'_>>) -> Vec<VolumeSet<'_>> {
    let mut pairs = Vec::new();
    for (index, part) in parts.iter().enumerate() {
        pairs.extend(part.volumes.iter().map(|name| (index, name.as_str())));
    }
    let mut sets = Vec::new();
    for (users, _) in connected_sets(pairs) {
        let mut set = VolumeSet::default();
        users
            .into_iter()
            .for_each(|index| set.absorb(std::mem::take(&mut parts[index])));
        sets.push(set);
    }
    // Their containers have only anonymous volumes, which the host has not reported.
    sets.extend(parts.into_iter().filter(VolumeSet::is_used));
    sets
}

/// The volumes in a service's current spec, with their placeholders.
fn volume_templates<'a>(state: &'a State, service: &Service) -> impl Iterator<Item = &'a String> + use<'a> {
    let revision = state.services.revision(&service.current.revision);
    revision.into_iter().flat_map(|revision| &revision.spec.volumes)
}

/// The names of the volumes that the next task of a slot would have on `host`. With `None`, the host's placeholders are
/// empty.
fn volumes_of_slot(state: &State, service: &Service, slot: u64, host: Option<&HostId>) -> BTreeSet<String> {
    let settings = &service.current.settings;
    let mut task = Task {
        slot,
        ..stand_in_task(service)
    };
    let is_global = settings.replicas.is_none();
    if is_global {
        // A global slot is named by its host's ID, also in a job.
        task.home = host.cloned();
    } else if settings.job.is_some() && slot == 0 {
        // The names of a replicated job's slots count from 0.
        task.slot = 1;
        task.iteration = Some(0);
    }

    let expanded = volume_templates(state, service).map(|template| expand(template, state, service, &task, host));
    expanded.chain(settings.shared_volumes.iter().cloned()).collect()
}

fn mounted_volumes(container: &ContainerSummary) -> BTreeSet<String> {
    volume_mounts(container).map(|mount| mount.name.clone()).collect()
}

fn volume_mounts(container: &ContainerSummary) -> impl Iterator<Item = &MountPoint> {
    container
        .mounts
        .iter()
        .filter(|mount| !mount.name.is_empty() && mount.kind != "image")
}

/// Why the task's slot cannot use its volumes on another host.
fn task_pin(state: &State, service: &Service, task: &Task) -> Option<DrainCause> {
    if task.is_global() {
        return Some(DrainCause::GlobalService {
            service_name: service.name.clone(),
        });
    }

    let templates = &state.services.revision(&task.revision)?.spec.volumes;
    let name_on = |template: &str, host: Option<&HostId>| expand(template, state, service, task, host);
    let template = templates
        .iter()
        .find(|template| name_on(template, task.data_host()) != name_on(template, None))?;
    Some(DrainCause::NamedAfterHost {
        service_name: service.name.clone(),
        template: Some(template.clone()),
    })
}

/// The ordinary drain replaces a stateless task, unless the service's new tasks do not come up.
fn stateless_obstacle(state: &State, service: &Service, task: &Task) -> SetHold {
    let active = state
        .services
        .tasks_where(|other| other.service == service.id && !other.is_retired());
    let is_stuck = |new: &TaskRef<'_>| {
        let has_failed = new.task.failures > 0 || !new.error().is_empty();
        new.task.is_planned && !new.is_serving() && (has_failed || !new.task.pending_reason.is_empty())
    };
    if !task.is_retired() && active.iter().any(is_stuck) {
        SetHold::stays(DrainCause::TaskNotReplaceable {
            service_name: service.name.clone(),
        })
    } else {
        SetHold::Waits
    }
}
