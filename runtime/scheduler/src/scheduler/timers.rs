//! For how long the scheduler has seen something. A timer runs as long as each round asks for it.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::State;

/// Milliseconds between the end of a lease and the first move: leases that end together are seen one after the other.
const SETTLING: u64 = 250;
/// Milliseconds for which nothing moves after more than half of the hosts have vanished.
const MASS_LOSS: u64 = 60_000;
/// Milliseconds between two searches for a stand-by that was not found: each asks every host, and many groups never have one.
const SEARCH: u64 = 2_000;

/// What is timed. The numbers are indexes of the store, which tell one case from the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// A host has no lease.
    Lost(String),
    /// A host has had a lease since a restore.
    Returned(String),
    /// No host schedules after this term.
    Vacant(u64),
    /// In a term, a request is not scheduled.
    Unscheduled(u64, u64),
    /// No host fits a request.
    Unfit(u64),
    /// The host of a place has not taken it.
    Untaken(u64),
    /// The host of a place has failed, and no other one fits.
    Failed(u64),
}

/// The hosts without a lease, as far as their containers may move.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// Those whose lease has only just ended.
    pub(super) fresh: BTreeSet<String>,
    /// Those that vanished with most of the others: that is a network, and not so many deaths.
    pub(super) en_masse: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    now: u64,
    /// When each began, as of the last round and of this one.
    before: BTreeMap<Timer, u64>,
    running: BTreeMap<Timer, u64>,
    due: Option<u64>,
    /// The places for which no stand-by was found, since this time and version of the state.
    without_standby: BTreeSet<u64>,
    searched: (u64, u64),
}

impl Timers {
    pub(super) fn begin(&mut self, now: u64) {
        self.now = now;
        self.due = None;
        self.before = std::mem::take(&mut self.running);
    }

    pub(super) fn end(&mut self) {
        self.before.clear();
    }

    /// When the next one runs out.
    pub(super) fn due(&self) -> Option<u64> {
        self.due
    }

    pub(super) fn has_lasted(&mut self, timer: Timer, span: u64) -> bool {
        let since = self.before.get(&timer).copied().unwrap_or(self.now);
        let end = *self.running.entry(timer).or_insert(since) + span;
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
        if self.now >= self.searched.0 + SEARCH {
            self.without_standby.clear();
            self.searched = (self.now, state.version);
        }
        let (since, version) = self.searched;
        let is_known = self.without_standby.contains(&placement);
        if is_known && version != state.version {
            self.wake_at(since + SEARCH);
        }
        !is_known
    }

    pub(super) fn found_no_standby(&mut self, placement: u64) {
        self.without_standby.insert(placement);
    }

    /// Every host times the losses, so that one that becomes the scheduler knows how old they are.
    pub(super) fn losses(&mut self, state: &State) -> Losses {
        let mut losses = Losses::default();
        let mut old = 0;
        // Both lists are sorted, and every host walks them at every change: that is cheaper than a look-up for each.
        let mut leases = state.leases.keys().peekable();
        for host in state.hosts.keys() {
            while leases.next_if(|lease| *lease < host).is_some() {}
            if leases.next_if_eq(&host).is_some() {
                continue;
            }
            if self.has_lasted(Timer::Lost(host.clone()), MASS_LOSS) {
                old += 1;
                continue;
            }
            if !self.has_lasted(Timer::Lost(host.clone()), SETTLING) {
                losses.fresh.insert(host.clone());
            }
            losses.en_masse.insert(host.clone());
        }
        if losses.en_masse.len() * 2 <= state.hosts.len() - old {
            losses.en_masse.clear();
        }
        losses
    }
}
