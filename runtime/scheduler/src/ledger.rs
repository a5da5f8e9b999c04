//! What each host has given away: to the containers of its own socket, to those that the cluster has placed there, and to those
//! that the present round is about to place.

use std::collections::BTreeMap;

use berth_wire::cluster::{Availability, HostDocument, HostSettings, HostStatus, Reserved};

use crate::documents::RunState;
use crate::state::{Container, State};

/// Billionths in a processor.
const NANO: u64 = 1_000_000_000;

/// One host.
#[derive(Debug)]
pub(crate) struct Account<'a> {
    pub(crate) host: &'a HostDocument,
    pub(crate) settings: Option<&'a HostSettings>,
    pub(crate) status: Option<&'a HostStatus>,
    pub(crate) is_ready: bool,
    pub(crate) memory: u64,
    pub(crate) nano_cpus: u64,
    /// How many containers have each port.
    pub(crate) ports: BTreeMap<&'a str, usize>,
    /// The cluster's containers, also those that have ended.
    pub(crate) residents: Vec<(&'a str, &'a Container)>,
    /// Containers that take something of it.
    pub(crate) count: usize,
    /// How many of them each service has.
    pub(crate) replicas: BTreeMap<&'a str, usize>,
    /// Containers for which it is the stand-by.
    pub(crate) standing_by: usize,
}

/// What a container takes while it has not ended: its reservations, and all of its ports.
pub(crate) fn taken(container: &Container) -> Option<(&Reserved, impl Iterator<Item = &str>)> {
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
pub(crate) fn hosts_of(container: &Container) -> impl Iterator<Item = &str> {
    let instance = container
        .report
        .as_ref()
        .map(|report| report.placement.host.as_str());
    let placement = container.host();
    placement
        .into_iter()
        .chain(instance.filter(|instance| Some(*instance) != placement))
}

impl<'a> Account<'a> {
    pub(crate) fn new(state: &'a State, host: &'a HostDocument) -> Self {
        let status = state.status.get(&host.id).map(|status| &status.host);
        let own = status.map(|status| &status.inventory.reserved);
        let containers = state.listed_on(&host.id);
        let running =
            containers.filter(|one| one.state == "running" && !state.containers.contains_key(&one.id));
        let ports = own.into_iter().flat_map(|own| &own.ports);
        Self {
            host,
            settings: state.settings.get(&host.id).map(|settings| &settings.value.host),
            status,
            is_ready: state.is_ready(&host.id),
            memory: own.map_or(0, |own| own.memory),
            nano_cpus: own.map_or(0, |own| own.nano_cpus),
            ports: ports.map(|port| (port.as_str(), 1)).collect(),
            residents: Vec::new(),
            count: running.count(),
            replicas: BTreeMap::new(),
            standing_by: 0,
        }
    }

    pub(crate) fn add(&mut self, id: &'a str, container: &'a Container) {
        self.residents.push((id, container));
        let Some((reserved, ports)) = taken(container) else {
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

    pub(crate) fn all_nano_cpus(&self) -> u64 {
        u64::from(self.host.cpus) * NANO
    }

    /// Its reserved share of memory and that of processors, added, in millionths.
    pub(crate) fn fullness(&self) -> u128 {
        let share = |part: u64, all: u64| u128::from(part) * 1_000_000 / u128::from(all.max(1));
        share(self.memory, self.host.memory) + share(self.nano_cpus, self.all_nano_cpus())
    }

    pub(crate) fn has_image(&self, id: &str) -> bool {
        self.status
            .is_some_and(|status| status.inventory.images.contains_key(id))
    }

    /// The value of a label, or of a fact, in whichever case its name is written.
    pub(crate) fn label(&self, name: &str) -> Option<&'a str> {
        let said = self.settings.into_iter().flat_map(|settings| &settings.labels);
        let mut all = said.chain(&self.host.labels).chain(&self.host.facts);
        all.find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }
}

/// All hosts, in the order of their ids.
#[derive(Debug)]
pub(crate) struct Ledger<'a> {
    pub(crate) state: &'a State,
    pub(crate) accounts: Vec<Account<'a>>,
    /// The cluster's containers by the copy of a compose service that they are.
    pub(crate) slots: BTreeMap<&'a str, Vec<&'a Container>>,
}

impl<'a> Ledger<'a> {
    pub(crate) fn of(state: &'a State) -> Self {
        let mut ledger = Self {
            state,
            accounts: state
                .hosts
                .values()
                .map(|host| Account::new(state, host))
                .collect(),
            slots: BTreeMap::new(),
        };
        for (id, container) in &state.containers {
            for host in hosts_of(container) {
                ledger.add(host, id, container);
            }
            if let Some(account) = container
                .plan
                .as_ref()
                .and_then(|plan| ledger.account_mut(&plan.standby))
            {
                account.standing_by += 1;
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

    pub(crate) fn account(&self, host: &str) -> Option<&Account<'a>> {
        self.accounts.get(self.position(host)?)
    }

    pub(crate) fn account_mut(&mut self, host: &str) -> Option<&mut Account<'a>> {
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
    let accounts = Ledger::of(state).accounts.into_iter();
    accounts
        .map(|one| (one.host.id.as_str(), (one.memory, one.nano_cpus)))
        .collect()
}
