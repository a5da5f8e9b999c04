//! Chooses among the endpoints that the store lists. That list may be old, so a host adds what it observes itself.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::HostNetwork;

/// What a host knows against endpoints. Hosts are given by number.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Liveness {
    /// The hosts that have missed a few probes, or are shutting down.
    pub down: BTreeSet<u8>,
    /// The hosts that have missed so many probes that the path counts as broken.
    pub silent: BTreeSet<u8>,
    /// The hosts without a lease.
    pub lost: BTreeSet<u8>,
    /// The addresses of tasks that do not run or are unhealthy: this host's and, without quorum, its peers'.
    pub withdrawn: BTreeSet<Ipv4Addr>,
}

impl HostNetwork {
    /// The endpoints that get new connections. Probes alone never take the last one, since they may be all that fails.
    #[must_use]
    pub fn live(&self, endpoints: &BTreeSet<Ipv4Addr>) -> BTreeSet<Ipv4Addr> {
        let Liveness {
            down,
            silent,
            lost,
            withdrawn,
        } = &self.liveness;
        let is_bad = |address: Ipv4Addr| {
            withdrawn.contains(&address) || self.is_task_on(address, silent) && self.is_task_on(address, lost)
        };
        let usable = endpoints.iter().copied().filter(|address| !is_bad(*address));
        let (doubtful, good): (BTreeSet<Ipv4Addr>, BTreeSet<Ipv4Addr>) =
            usable.partition(|address| self.is_task_on(*address, down));
        if good.is_empty() { doubtful } else { good }
    }

    /// The addresses for a DNS answer. A name keeps resolving if none is live, or the search would continue.
    #[must_use]
    pub fn live_or_all(&self, addresses: &BTreeSet<Ipv4Addr>) -> BTreeSet<Ipv4Addr> {
        let live = self.live(addresses);
        if live.is_empty() { addresses.clone() } else { live }
    }

    fn is_task_on(&self, address: Ipv4Addr, hosts: &BTreeSet<u8>) -> bool {
        !hosts.is_empty() && self.task_hosts.get(&address).is_some_and(|host| hosts.contains(host))
    }

    /// The tasks that this host has given up since `old`, and that cannot end their connections themselves.
    #[must_use]
    pub fn tasks_lost_since(&self, old: &Self) -> BTreeSet<Ipv4Addr> {
        let mut tasks = self.abandoned_tasks();
        for (address, host) in old.task_hosts.iter().filter(|(_, host)| **host != self.number) {
            let is_cut_off = self.liveness.silent.contains(host)
                || self.liveness.lost.contains(host)
                || !self.peers.contains_key(host);
            if is_cut_off && !self.task_hosts.contains_key(address) {
                tasks.insert(*address);
            }
        }
        &tasks - &old.abandoned_tasks()
    }

    /// The tasks on silent hosts that get no new connections.
    fn abandoned_tasks(&self) -> BTreeSet<Ipv4Addr> {
        let all = self.task_hosts.keys().copied();
        let mut tasks: BTreeSet<Ipv4Addr> = all
            .filter(|task| self.is_task_on(*task, &self.liveness.silent))
            .collect();
        if !tasks.is_empty() {
            let lists = self
                .virtual_addresses
                .values()
                .chain(self.mesh.iter().map(|port| &port.endpoints));
            for address in lists.flat_map(|endpoints| self.live(endpoints)) {
                tasks.remove(&address);
            }
        }
        tasks
    }
}
