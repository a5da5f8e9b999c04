//! Chooses among the endpoints that the store lists. That list may be old, so a host adds what it observes itself.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{HostNetwork, changed_keys};

/// What a host knows against endpoints. Hosts are given by number.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Liveness {
    /// The hosts that have missed a few probes, are shutting down, or report a fault of their network.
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

    /// The addresses that [`Self::live`] may judge differently than in `old`. Only a changed host makes this visit all.
    #[must_use]
    pub fn tasks_changed_since(&self, old: &Self) -> BTreeSet<Ipv4Addr> {
        let (before, after) = (&old.liveness, &self.liveness);
        let mut tasks = &before.withdrawn ^ &after.withdrawn;
        tasks.extend(changed_keys(&old.task_hosts, &self.task_hosts).copied());
        let mut hosts = &before.down ^ &after.down;
        hosts.extend(&before.silent ^ &after.silent);
        hosts.extend(&before.lost ^ &after.lost);
        if !hosts.is_empty() {
            let on_hosts = self.task_hosts.iter().filter(|(_, host)| hosts.contains(*host));
            tasks.extend(on_hosts.map(|(address, _)| *address));
        }
        tasks
    }

    /// Whether this host has given up a task since `old` that cannot end its connections itself. `was_live` and
    /// `is_live` say whether any virtual address or port sends it new ones.
    #[must_use]
    pub fn has_lost_task(&self, old: &Self, address: Ipv4Addr, was_live: bool, is_live: bool) -> bool {
        let Liveness { silent, lost, .. } = &self.liveness;
        let is_cut_off = |host: &u8| {
            *host != self.number && (silent.contains(host) || lost.contains(host) || !self.peers.contains_key(host))
        };
        let is_removed =
            !self.task_hosts.contains_key(&address) && old.task_hosts.get(&address).is_some_and(is_cut_off);
        let is_abandoned = !is_live && self.is_task_on(address, silent);
        let was_abandoned = !was_live && old.is_task_on(address, &old.liveness.silent);
        (is_removed || is_abandoned) && !was_abandoned
    }
}
