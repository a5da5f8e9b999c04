//! Tracks the resources reserved on each host: by its local containers, by containers and tasks scheduled onto it,
//! and by assignments made in the current scheduling pass.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::{Availability, HostDocument, HostSettings, Reserved};
use berth_wire::ids::{ContainerId, HostId, TaskId};
use berth_wire::maps::CollectMap as _;
use berth_wire::network::port_key;

use crate::placement::topology::Topology;
use crate::schema::services::{Port, Task, TaskRef, TaskSpec};
use crate::schema::volumes::original_name;
use crate::schema::{Container, RunState, State, StoredStatus};

/// Nano-CPUs per CPU.
const NANO_CPUS_PER_CPU: u64 = 1_000_000_000;
/// A host with less is chosen last: it would probably reject the container or task.
const MIN_FREE_DISK_BYTES: u64 = 64 << 20;

/// The resources reserved on one host.
#[derive(Debug)]
pub(crate) struct HostUsage<'a> {
    pub(crate) id: &'a HostId,
    pub(crate) host: &'a HostDocument,
    pub(crate) settings: Option<&'a HostSettings>,
    pub(crate) status: Option<&'a StoredStatus>,
    pub(crate) is_ready: bool,
    pub(crate) is_disk_full: bool,
    pub(crate) memory: u64,
    pub(crate) nano_cpus: u64,
    /// The number of containers and tasks that hold each port.
    pub(crate) ports: BTreeMap<Cow<'a, str>, usize>,
    /// The containers placed on this host, including exited ones.
    pub(crate) containers: Vec<(&'a ContainerId, &'a Container)>,
    /// The number of containers that reserve resources on this host.
    pub(crate) count: usize,
    /// The number of active replicas on this host, by service.
    pub(crate) replicas: BTreeMap<&'a str, usize>,
    /// The number of containers for which this host is the standby (the expected failover target).
    pub(crate) standby_count: usize,
    /// The number of tasks on this host that have not ended.
    pub(crate) task_count: usize,
    /// The local volumes of those tasks, which the host may not have created or reported yet.
    task_volumes: BTreeSet<&'a String>,
    /// The volumes that a restore has replaced, although the host may still list them.
    replaced_volumes: BTreeSet<&'a String>,
}

/// A container's reservations and all its host ports; `None` if it has exited.
pub(crate) fn reserved_resources(container: &Container) -> Option<(&Reserved, impl Iterator<Item = &str>)> {
    let requirements = container
        .requirements()
        .filter(|_| container.run_state() != RunState::Ended)?;
    let chosen = container
        .reported_status()
        .into_iter()
        .flat_map(|observed| &observed.chosen_ports);
    let ports = requirements.reserved.ports.iter().chain(chosen);
    Some((&requirements.reserved, ports.map(String::as_str)))
}

/// The hosts on which a container reserves resources: its assigned host and, during a move, the old host
/// where it may still be running.
pub(crate) fn accounted_hosts(container: &Container) -> impl Iterator<Item = &HostId> {
    let placement = container.host();
    let instance = container.instance_host();
    placement
        .into_iter()
        .chain(instance.filter(|instance| Some(*instance) != placement))
}

/// What a task holds on its host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TaskResources<'a> {
    pub(crate) reserved: &'a Reserved,
    volumes: &'a BTreeSet<String>,
    reported_ports: &'a [Port],
}

impl<'a> TaskResources<'a> {
    /// `None` if the task has ended.
    pub(crate) fn of(state: &'a State, task: TaskRef<'a>) -> Option<Self> {
        if task.has_ended() {
            return None;
        }
        let spec = &state.services.revision(&task.task.revision)?.spec;
        Some(Self {
            reserved: &spec.reserved,
            volumes: &spec.volumes,
            reported_ports: task.report.map(|report| report.ports.as_slice()).unwrap_or_default(),
        })
    }

    /// The fixed host ports and those that the engine chose, such as `80/tcp`.
    pub(crate) fn ports(self) -> impl Iterator<Item = Cow<'a, str>> {
        let fixed = &self.reserved.ports;
        let reported = self.reported_ports.iter();
        let reported = reported.map(|port| port_key(port.published, port.protocol));
        let chosen = reported.filter(move |port| !fixed.contains(port));
        fixed
            .iter()
            .map(|port| Cow::Borrowed(port.as_str()))
            .chain(chosen.map(Cow::Owned))
    }
}

impl<'a> HostUsage<'a> {
    /// The usage that a host's status reports for containers that the scheduler has not placed. Placed containers and
    /// tasks are added afterwards.
    pub(crate) fn new(state: &'a State, id: &'a HostId, host: &'a HostDocument) -> Self {
        let status = state.status.get(id).map(|status| &**status);
        let disk = state.status.get(id).and_then(|status| status.monitoring.disk);
        let local = status.map(|status| &status.inventory.reserved);
        let ports = local.into_iter().flat_map(|local| &local.ports);

        // Placed containers are counted by `add`, whether or not the status lists them yet.
        let containers = state.containers_listed_on(id);
        let is_placed = |id: &str| state.containers.contains_key(id);
        let running = containers.filter(|container| container.state == "running" && !is_placed(&container.id));

        Self {
            id,
            host,
            settings: state.settings.get(id).map(|settings| &settings.value.host),
            status,
            is_ready: state.is_host_ready(id),
            replaced_volumes: state
                .releases_due(id)
                .into_iter()
                .flat_map(|(_, restore)| restore.value.volumes.keys())
                .collect(),
            is_disk_full: disk.is_some_and(|disk| disk.free < MIN_FREE_DISK_BYTES),
            memory: local.map_or(0, |local| local.memory),
            nano_cpus: local.map_or(0, |local| local.nano_cpus),
            ports: ports.map(|port| (Cow::Borrowed(port.as_str()), 1)).collect_map(),
            containers: Vec::new(),
            count: running.count(),
            replicas: BTreeMap::new(),
            standby_count: 0,
            task_count: 0,
            task_volumes: BTreeSet::new(),
        }
    }

    pub(crate) fn add(&mut self, id: &'a ContainerId, container: &'a Container) {
        self.containers.push((id, container));
        let Some((reserved, ports)) = reserved_resources(container) else {
            return;
        };
        self.reserve(reserved, ports.map(Cow::Borrowed));
        self.count += 1;
        if let Some(request) = &container.request {
            *self.replicas.entry(&request.value.service).or_default() += 1;
        }
    }

    /// Leaves `count` alone, which has the running tasks from the host's status.
    fn add_task(&mut self, resources: TaskResources<'a>) {
        self.reserve(resources.reserved, resources.ports());
        self.task_count += 1;
        self.task_volumes.extend(resources.volumes);
    }

    fn reserve(&mut self, reserved: &Reserved, ports: impl Iterator<Item = Cow<'a, str>>) {
        self.memory = self.memory.saturating_add(reserved.memory);
        self.nano_cpus = self.nano_cpus.saturating_add(reserved.nano_cpus);
        for port in ports {
            *self.ports.entry(port).or_default() += 1;
        }
    }

    fn release(&mut self, reserved: &Reserved, ports: impl Iterator<Item = Cow<'a, str>>) {
        self.memory = self.memory.saturating_sub(reserved.memory);
        self.nano_cpus = self.nano_cpus.saturating_sub(reserved.nano_cpus);
        for port in ports {
            self.ports
                .entry(port)
                .and_modify(|holders| *holders = holders.saturating_sub(1));
        }
    }

    pub(crate) fn availability(&self) -> Availability {
        self.settings.map(|settings| settings.availability).unwrap_or_default()
    }

    pub(crate) fn total_nano_cpus(&self) -> u64 {
        u64::from(self.host.cpus) * NANO_CPUS_PER_CPU
    }

    /// The host's load: the reserved fraction of its memory plus that of its CPUs, in parts per million.
    pub(crate) fn utilization(&self) -> u128 {
        let share = |part: u64, total: u64| u128::from(part) * 1_000_000 / u128::from(total.max(1));
        share(self.memory, self.host.memory) + share(self.nano_cpus, self.total_nano_cpus())
    }

    pub(crate) fn has_image(&self, id: &str) -> bool {
        self.status
            .is_some_and(|status| status.inventory.images.contains_key(id))
    }

    pub(crate) fn has_volume(&self, name: &String) -> bool {
        let is_listed = self.status.is_some_and(|status| status.has_volume(name) == Some(true));
        (is_listed || self.task_volumes.contains(name)) && !self.replaced_volumes.contains(name)
    }

    /// Whether no volume of this name may move here. One whose disk is missing keeps its name, but is not listed.
    pub(crate) fn is_volume_name_taken(&self, name: &String) -> bool {
        self.has_volume(name)
            || self
                .status
                .is_some_and(|status| status.monitoring.unmounted.contains_key(name))
    }

    /// Whether a volume has moved away from this host, which still keeps its old copy.
    pub(crate) fn has_only_old_copy(&self, name: &str) -> bool {
        self.status.is_some_and(|status| {
            let volumes = &status.inventory.volumes;
            !volumes.contains(name) && volumes.iter().any(|other| original_name(other) == Some(name))
        })
    }

    pub(crate) fn label(&self, name: &str) -> Option<&'a str> {
        host_label(self.host, self.settings, name)
    }
}

/// Looks up a host label or built-in attribute, ignoring the case of its name.
pub(crate) fn host_label<'a>(
    host: &'a HostDocument,
    settings: Option<&'a HostSettings>,
    name: &str,
) -> Option<&'a str> {
    let operator_labels = settings.into_iter().flat_map(|settings| &settings.labels);
    let mut all = operator_labels.chain(&host.labels).chain(&host.facts);
    all.find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.as_str())
}

/// The resource usage of all hosts, sorted by host id.
#[derive(Debug)]
pub(crate) struct ResourceLedger<'a> {
    pub(crate) state: &'a State,
    pub(crate) accounts: Vec<HostUsage<'a>>,
    /// The cluster's containers, keyed by the Compose service replica that they run as.
    pub(crate) slots: BTreeMap<&'a str, Vec<&'a Container>>,
    pub(crate) topology: Topology<'a>,
    /// The host and capacity of each [`Self::hold`], by task ID.
    holds: BTreeMap<&'a TaskId, (&'a HostId, &'a Reserved)>,
}

impl<'a> ResourceLedger<'a> {
    /// Counts all placed containers, and all tasks that have a host and have not ended.
    pub(crate) fn from_state(state: &'a State) -> Self {
        let mut ledger = Self {
            state,
            accounts: state
                .hosts
                .iter()
                .map(|(id, host)| HostUsage::new(state, id, host))
                .collect(),
            slots: BTreeMap::new(),
            topology: Topology::new(state),
            holds: BTreeMap::new(),
        };

        for (id, container) in &state.containers {
            ledger.add_stored_container(id, container);
        }
        for task in state.services.tasks_where(|task| task.host.is_some()) {
            if let Some(resources) = TaskResources::of(state, task)
                && let Some(account) = ledger.usage_of_task_host(task.task)
            {
                account.add_task(resources);
            }
        }
        ledger
    }

    fn add_stored_container(&mut self, id: &'a ContainerId, container: &'a Container) {
        for host in accounted_hosts(container) {
            if let Some(account) = self.host_usage_mut(host) {
                account.add(id, container);
            }
        }
        if let Some(host) = container.host() {
            self.topology.assign(host, id, container);
        }

        if let Some(plan) = &container.plan
            && let Some(standby) = &plan.standby
            && let Some(account) = self.host_usage_mut(standby)
        {
            account.standby_count += 1;
        }
        if let Some(request) = container.request.as_ref().filter(|request| !request.slot.is_empty()) {
            self.slots.entry(&request.value.slot).or_default().push(container);
        }
    }

    /// The IDs of the hosts that pass.
    pub(crate) fn hosts_where<C: FromIterator<&'a HostId>>(&self, passes: impl Fn(&HostUsage<'a>) -> bool) -> C {
        let hosts = self.accounts.iter().filter(|usage| passes(usage));
        hosts.map(|usage| usage.id).collect()
    }

    fn host_index(&self, host: &HostId) -> Option<usize> {
        self.accounts.binary_search_by(|account| account.id.cmp(host)).ok()
    }

    pub(crate) fn host_usage(&self, host: &HostId) -> Option<&HostUsage<'a>> {
        self.accounts.get(self.host_index(host)?)
    }

    pub(crate) fn host_usage_mut(&mut self, host: &HostId) -> Option<&mut HostUsage<'a>> {
        let at = self.host_index(host)?;
        self.accounts.get_mut(at)
    }

    /// `None` also while the task has no host.
    fn usage_of_task_host(&mut self, task: &Task) -> Option<&mut HostUsage<'a>> {
        self.host_usage_mut(task.host.as_ref()?)
    }

    pub(crate) fn add(&mut self, host: &'a HostId, id: &'a ContainerId, container: &'a Container) {
        self.topology.assign(host, id, container);
        if let Some(account) = self.host_usage_mut(host) {
            account.add(id, container);
        }
    }

    /// Leaves a task that is about to end out of its host's `task_count`. It holds its reservations until it has ended.
    pub(crate) fn discount_task(&mut self, task: TaskRef<'a>) {
        if TaskResources::of(self.state, task).is_some()
            && let Some(account) = self.usage_of_task_host(task.task)
        {
            account.task_count = account.task_count.saturating_sub(1);
        }
    }

    /// Frees a task's reservations, for a plan that looks beyond its end. Its volumes stay.
    pub(crate) fn remove_task(&mut self, task: TaskRef<'a>) {
        if let Some(resources) = TaskResources::of(self.state, task)
            && let Some(account) = self.usage_of_task_host(task.task)
        {
            account.release(resources.reserved, resources.ports());
            account.task_count = account.task_count.saturating_sub(1);
        }
    }

    /// Likewise for a task that the current pass has placed.
    pub(crate) fn remove_new_task(&mut self, task: &Task) {
        if let Some(revision) = self.state.services.revision(&task.revision)
            && let Some(account) = self.usage_of_task_host(task)
        {
            let reserved = &revision.spec.reserved;
            account.release(reserved, reserved.ports.iter().map(Cow::from));
            account.task_count = account.task_count.saturating_sub(1);
        }
    }

    /// Keeps capacity on `host` for the slot of a task that occupies none.
    pub(crate) fn hold(&mut self, task: &'a TaskId, host: &'a HostId, reserved: &'a Reserved) {
        if let Some(account) = self.host_usage_mut(host) {
            account.reserve(reserved, reserved.ports.iter().map(Cow::from));
            self.holds.insert(task, (host, reserved));
        }
    }

    /// Undoes [`Self::hold`], and returns its arguments.
    pub(crate) fn release_hold(&mut self, task: &'a TaskId) -> Option<(&'a TaskId, &'a HostId, &'a Reserved)> {
        let (host, reserved) = self.holds.remove(task)?;
        self.host_usage_mut(host)?
            .release(reserved, reserved.ports.iter().map(Cow::from));
        Some((task, host, reserved))
    }

    /// Records a task that the current pass has placed.
    pub(crate) fn add_task(&mut self, host: &'a HostId, spec: &'a TaskSpec) {
        for overlay in spec.overlays.keys() {
            self.topology.assign_task(host, overlay);
        }
        if let Some(account) = self.host_usage_mut(host) {
            account.add_task(TaskResources {
                reserved: &spec.reserved,
                volumes: &spec.volumes,
                reported_ports: &[],
            });
        }
    }
}

/// Reserved memory in bytes and nano-CPUs, by host id.
#[must_use]
pub fn reservations_by_host(state: &State) -> BTreeMap<&HostId, (u64, u64)> {
    let accounts = ResourceLedger::from_state(state).accounts.into_iter();
    accounts
        .map(|account| (account.id, (account.memory, account.nano_cpus)))
        .collect_map()
}
