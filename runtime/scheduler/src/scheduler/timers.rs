//! Tracks how long the scheduler has observed a condition. A timer keeps running only while every round queries it.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::State;

/// Milliseconds between a lease expiry and the first move, because leases that expire together are observed
/// one at a time.
const FAILOVER_DELAY_MS: u64 = 250;
/// Milliseconds for which failover is suspended after more than half of the hosts are lost.
const MAJORITY_DOWN_FAILOVER_MS: u64 = 60_000;
/// Milliseconds between retries of a failed standby search. Each search checks every host, and many groups
/// never find a standby.
const STANDBY_SEARCH_INTERVAL_MS: u64 = 2_000;

/// A timed condition. The numbers are store indexes, which distinguish one occurrence from the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// A host has no lease.
    HostLost(String),
    /// A host has regained its lease after a restore.
    HostReturned(String),
    /// There has been no active scheduler since this term.
    NoScheduler(u64),
    /// A request is still unscheduled in this term.
    Unscheduled(u64, u64),
    /// No host fits a request.
    Unschedulable(u64),
    /// The assigned host has not claimed a placement.
    Unclaimed(u64),
    /// A placement failed on its host, and no other host fits.
    Failed(u64),
}

/// Lost hosts whose containers must not fail over yet.
#[derive(Debug, Default)]
pub(super) struct HostLosses {
    /// Hosts whose lease has only just expired.
    pub(super) recent: BTreeSet<String>,
    /// Hosts lost together with most others, which suggests a network failure rather than crashes.
    pub(super) mass_loss: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    now: u64,
    /// The start time of each timer, in the previous round and in the current one.
    previous: BTreeMap<Timer, u64>,
    running: BTreeMap<Timer, u64>,
    due: Option<u64>,
    /// Placements (by store index) for which no standby host was found since `last_search`.
    without_standby: BTreeSet<u64>,
    last_search: (u64, u64),
}

impl Timers {
    pub(super) fn start_round(&mut self, now: u64) {
        self.now = now;
        self.due = None;
        self.previous = std::mem::take(&mut self.running);
    }

    pub(super) fn finish_round(&mut self) {
        self.previous.clear();
    }

    /// When the next timer expires.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.due
    }

    pub(super) fn has_elapsed(&mut self, timer: Timer, duration_ms: u64) -> bool {
        let since = self.previous.get(&timer).copied().unwrap_or(self.now);
        let end = *self.running.entry(timer).or_insert(since) + duration_ms;
        if self.now < end {
            self.wake_at(end);
        }
        self.now >= end
    }

    fn wake_at(&mut self, time: u64) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }

    /// Rate-limits searches for a standby host: whether to search now for the placement with this store
    /// index. If not, a later round is scheduled for the search.
    pub(super) fn may_search_for_standby(&mut self, placement: u64, state: &State) -> bool {
        if self.now >= self.last_search.0 + STANDBY_SEARCH_INTERVAL_MS {
            self.without_standby.clear();
            self.last_search = (self.now, state.version);
        }
        let (since, version) = self.last_search;
        let recently_failed = self.without_standby.contains(&placement);
        if recently_failed && version != state.version {
            self.wake_at(since + STANDBY_SEARCH_INTERVAL_MS);
        }
        !recently_failed
    }

    pub(super) fn record_failed_standby_search(&mut self, placement: u64) {
        self.without_standby.insert(placement);
    }

    /// Every host tracks how long others have been lost, so that a new scheduler already has those times.
    pub(super) fn track_host_losses(&mut self, state: &State) -> HostLosses {
        let mut losses = HostLosses::default();
        let mut old = 0;
        // Merge the two sorted lists instead of looking up each host, because every host runs this on every change.
        let mut leases = state.leases.keys().peekable();
        for host in state.hosts.keys() {
            while leases.next_if(|lease| *lease < host).is_some() {}
            if leases.next_if_eq(&host).is_some() {
                continue;
            }
            if self.has_elapsed(Timer::HostLost(host.clone()), MAJORITY_DOWN_FAILOVER_MS) {
                old += 1;
                continue;
            }
            if !self.has_elapsed(Timer::HostLost(host.clone()), FAILOVER_DELAY_MS) {
                losses.recent.insert(host.clone());
            }
            losses.mass_loss.insert(host.clone());
        }
        if losses.mass_loss.len() * 2 <= state.hosts.len() - old {
            losses.mass_loss.clear();
        }
        losses
    }
}
