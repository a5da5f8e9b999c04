//! What each host has given away: to the containers of its own socket, to those that the cluster has placed there, and to those
//! that the present round is about to place.

use std::collections::BTreeMap;

use berth_wire::cluster::{Availability, HostDocument, HostSettings, HostStatus, Reserved};

use crate::documents::RunState;
use crate::state::{Container, State};

/// Billionths in a processor.
const NANO_CPUS_PER_CPU: u64 = 1_000_000_000;

/// One host.
#[derive(Debug)]
pub(crate) struct HostUsage<'a> {
    pub(crate) host: &'a HostDocument,
    pub(crate) settings: Option<&'a HostSettings>,
    pub(crate) status: Option<&'a HostStatus>,
    pub(crate) is_ready: bool,
    pub(crate) memory: u64,
    pub(crate) nano_cpus: u64,
    /// How many containers have each port.
    pub(crate) ports: BTreeMap<&'a str, usize>,
    /// The cluster's containers, also those that have ended.
    pub(crate) containers: Vec<(&'a str, &'a Container)>,
    /// Containers that take something of it.
    pub(crate) count: usize,
    /// How many of them each service has.
    pub(crate) replicas: BTreeMap<&'a str, usize>,
    /// Containers for which it is the stand-by.
    pub(crate) standby_count: usize,
}

/// What a container takes while it has not ended: its reservations, and all of its ports.
pub(crate) fn reserved_resources(container: &Container) -> Option<(&Reserved, impl Iterator<Item = &str>)> {
    let requirements = container
        .requirements()
        .filter(|_| container.run_state() != RunState::Ended)?;
    let chosen = container
        .observed()
        .into_iter()
        .flat_map(|observed| &observed.chosen_ports);
    let ports = requirements.reserved.ports.iter().chain(chosen);
    Some((&requirements.reserved, ports.map(String::as_str)))
}

/// The hosts on which a container counts: that of its place, and that of an instance which may still run.
pub(crate) fn accounted_hosts(container: &Container) -> impl Iterator<Item = &str> {
    let instance = container
        .report
        .as_ref()
        .map(|report| report.placement.host.as_str());
    let placement = container.host();
    placement
        .into_iter()
        .chain(instance.filter(|instance| Some(*instance) != placement))
}

impl<'a> HostUsage<'a> {
    pub(crate) fn new(state: &'a State, host: &'a HostDocument) -> Self {
        let status = state.status.get(&host.id).map(|status| &status.host);
        let local = status.map(|status| &status.inventory.reserved);
        let containers = state.listed_on(&host.id);
        let running = containers.filter(|container| {
            container.state == "running" && !state.containers.contains_key(&container.id)
        });
        let ports = local.into_iter().flat_map(|local| &local.ports);
        Self {
            host,
            settings: state.settings.get(&host.id).map(|settings| &settings.value.host),
            status,
            is_ready: state.is_ready(&host.id),
            memory: local.map_or(0, |local| local.memory),
            nano_cpus: local.map_or(0, |local| local.nano_cpus),
            ports: ports.map(|port| (port.as_str(), 1)).collect(),
            containers: Vec::new(),
            count: running.count(),
            replicas: BTreeMap::new(),
            standby_count: 0,
        }
    }

    pub(crate) fn add(&mut self, id: &'a str, container: &'a Container) {
        self.containers.push((id, container));
        let Some((reserved, ports)) = reserved_resources(container) else {
            return;
        };
        self.memory = self.memory.saturating_add(reserved.memory);
        self.nano_cpus = self.nano_cpus.saturating_add(reserved.nano_cpus);
        for port in ports {
            *self.ports.entry(port).or_default() += 1;
        }
        self.count += 1;
        if let Some(request) = &container.request {
            *self.replicas.entry(&request.value.service).or_default() += 1;
        }
    }

    pub(crate) fn availability(&self) -> Availability {
        self.settings
            .map(|settings| settings.availability)
            .unwrap_or_default()
    }

    pub(crate) fn total_nano_cpus(&self) -> u64 {
        u64::from(self.host.cpus) * NANO_CPUS_PER_CPU
    }

    /// Its reserved share of memory and that of processors, added, in millionths.
    pub(crate) fn utilization(&self) -> u128 {
        let share = |part: u64, total: u64| u128::from(part) * 1_000_000 / u128::from(total.max(1));
        share(self.memory, self.host.memory) + share(self.nano_cpus, self.total_nano_cpus())
    }

    pub(crate) fn has_image(&self, id: &str) -> bool {
        self.status
            .is_some_and(|status| status.inventory.images.contains_key(id))
    }

    /// The value of a label, or of a fact, in whichever case its name is written.
    pub(crate) fn label(&self, name: &str) -> Option<&'a str> {
        let operator_labels = self.settings.into_iter().flat_map(|settings| &settings.labels);
        let mut all = operator_labels.chain(&self.host.labels).chain(&self.host.facts);
        all.find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }
}

/// All hosts, in the order of their ids.
#[derive(Debug)]
pub(crate) struct ResourceLedger<'a> {
    pub(crate) state: &'a State,
    pub(crate) accounts: Vec<HostUsage<'a>>,
    /// The cluster's containers by the copy of a compose service that they are.
    pub(crate) slots: BTreeMap<&'a str, Vec<&'a Container>>,
}

impl<'a> ResourceLedger<'a> {
    pub(crate) fn of(state: &'a State) -> Self {
        let mut ledger = Self {
            state,
            accounts: state
                .hosts
                .values()
                .map(|host| HostUsage::new(state, host))
                .collect(),
            slots: BTreeMap::new(),
        };
        for (id, container) in &state.containers {
            for host in accounted_hosts(container) {
                ledger.add(host, id, container);
            }
            if let Some(account) = container
                .plan
                .as_ref()
                .and_then(|plan| ledger.account_mut(&plan.standby))
            {
                account.standby_count += 1;
            }
            if let Some(request) = container
                .request
                .as_ref()
                .filter(|request| !request.slot.is_empty())
            {
                ledger
                    .slots
                    .entry(&request.value.slot)
                    .or_default()
                    .push(container);
            }
        }
        ledger
    }

    fn position(&self, host: &str) -> Option<usize> {
        self.accounts
            .binary_search_by(|account| account.host.id.as_str().cmp(host))
            .ok()
    }

    pub(crate) fn account(&self, host: &str) -> Option<&HostUsage<'a>> {
        self.accounts.get(self.position(host)?)
    }

    pub(crate) fn account_mut(&mut self, host: &str) -> Option<&mut HostUsage<'a>> {
        let at = self.position(host)?;
        self.accounts.get_mut(at)
    }

    pub(crate) fn add(&mut self, host: &str, id: &'a str, container: &'a Container) {
        if let Some(account) = self.account_mut(host) {
            account.add(id, container);
        }
    }
}

/// Bytes of memory and billionths of processors that containers have reserved, by the id of their host.
#[must_use]
pub fn reserved_by_host(state: &State) -> BTreeMap<&str, (u64, u64)> {
    let accounts = ResourceLedger::of(state).accounts.into_iter();
    accounts
        .map(|account| (account.host.id.as_str(), (account.memory, account.nano_cpus)))
        .collect()
}
