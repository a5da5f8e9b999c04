//! For how long the scheduler has seen something. A timer runs as long as each round asks for it.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::State;

/// Milliseconds between the end of a lease and the first move: leases that end together are seen one after the other.
const FAILOVER_DELAY_MS: u64 = 250;
/// Milliseconds for which nothing moves after more than half of the hosts have vanished.
const MASS_LOSS_DELAY_MS: u64 = 60_000;
/// Milliseconds between two searches for a stand-by that was not found: each asks every host, and many groups never have one.
const STANDBY_SEARCH_INTERVAL_MS: u64 = 2_000;

/// What is timed. The numbers are indexes of the store, which tell one case from the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// A host has no lease.
    HostLost(String),
    /// A host has had a lease since a restore.
    HostReturned(String),
    /// No host schedules after this term.
    NoScheduler(u64),
    /// In a term, a request is not scheduled.
    Unscheduled(u64, u64),
    /// No host fits a request.
    Unschedulable(u64),
    /// The host of a place has not taken it.
    Unclaimed(u64),
    /// The host of a place has failed, and no other one fits.
    Failed(u64),
}

/// The hosts without a lease, as far as their containers may move.
#[derive(Debug, Default)]
pub(super) struct HostLosses {
    /// Those whose lease has only just ended.
    pub(super) recent: BTreeSet<String>,
    /// Those that vanished with most of the others: that is a network, and not so many deaths.
    pub(super) mass_loss: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    now: u64,
    /// When each began, as of the last round and of this one.
    previous: BTreeMap<Timer, u64>,
    running: BTreeMap<Timer, u64>,
    due: Option<u64>,
    /// The places for which no stand-by was found, since this time and version of the state.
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

    /// When the next one runs out.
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

    /// Whether to search a stand-by for the place of this index now. If not, a round follows when it is time.
    pub(super) fn may_search(&mut self, placement: u64, state: &State) -> bool {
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

    pub(super) fn found_no_standby(&mut self, placement: u64) {
        self.without_standby.insert(placement);
    }

    /// Every host times the losses, so that one that becomes the scheduler knows how old they are.
    pub(super) fn losses(&mut self, state: &State) -> HostLosses {
        let mut losses = HostLosses::default();
        let mut old = 0;
        // Both lists are sorted, and every host walks them at every change: that is cheaper than a look-up for each.
        let mut leases = state.leases.keys().peekable();
        for host in state.hosts.keys() {
            while leases.next_if(|lease| *lease < host).is_some() {}
            if leases.next_if_eq(&host).is_some() {
                continue;
            }
            if self.has_elapsed(Timer::HostLost(host.clone()), MASS_LOSS_DELAY_MS) {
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
