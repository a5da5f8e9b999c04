//! The scheduler. Every host has one; that of the host which the key `scheduler` names decides, and the others wait.
//!
//! ```text
//!   waits ──(the key is free, its host is lost, or a request of this host is not placed)───► writes the key
//!     ▲                                                                                          │
//!     └──(another host has written it)── decides, on condition of the key's index ◄──(sees it)───┘
//! ```
//!
//! A scheduler that sees its own key has seen every write of all earlier ones, and later writes of theirs are refused. So when an
//! outcome is unknown it writes the key again: the doubtful write is then in the state, or void.

mod handover;
mod moves;
mod requests;
mod round;
mod timers;

use berth_wire::cluster::HostDocument;
use berth_wire::transaction::Transaction;

use crate::documents::Role;
use crate::keys;
use crate::state::State;
use crate::writes::Writes;
use round::Round;
use timers::{Timer, Timers};

/// Milliseconds that each host waits longer than the one before it to become the scheduler, so that few try at once.
const TURN: u64 = 500;
/// Hosts behind this one in that order wait no longer than it does.
const LAST_TURN: u64 = 10;
/// Milliseconds after which an unscheduled request shows that the scheduler is gone, though its lease is not.
const SCHEDULER_TIMEOUT: u64 = 2_500;

/// The scheduler of one process.
#[derive(Debug)]
pub struct Scheduler {
    role: Role,
    /// The term of the last decisions.
    term: Option<u64>,
    /// A term in which the outcome of a write is unknown.
    doubted: Option<u64>,
    timers: Timers,
    /// The version of the state for which there was nothing to do.
    idle: Option<u64>,
}

impl Scheduler {
    /// For a host whose lease has this value.
    #[must_use]
    pub fn new(host: &str, lease: &str) -> Self {
        Self {
            role: Role {
                host: host.to_owned(),
                lease: lease.to_owned(),
            },
            term: None,
            doubted: None,
            timers: Timers::default(),
            idle: None,
        }
    }

    /// What to write now; `now` is in milliseconds of a clock that never goes back. The transactions may be sent in any order, or
    /// at once. Before the next call each must be refused or be in the state; else [`Self::doubt`] has to be called.
    pub fn decide(&mut self, state: &State, now: u64) -> Vec<Transaction> {
        if self.idle == Some(state.version) && self.next_wakeup().is_none_or(|due| now < due) {
            return Vec::new();
        }
        self.timers.begin(now);
        let losses = self.timers.losses(state);
        let own = state.scheduler.as_ref().filter(|role| *role.value == self.role);
        let term = own
            .map(|role| role.index)
            .filter(|term| self.doubted != Some(*term));
        self.term = term;
        let has_lease = state.leases.get(&self.role.host) == Some(&self.role.lease);
        let transactions = if !has_lease || !state.hosts.contains_key(&self.role.host) {
            Vec::new()
        } else if term.is_some() {
            Round::new(state, &mut self.timers, losses).decide()
        } else if own.is_some() || self.is_its_turn(state) {
            let mut writes = Writes::default();
            writes.if_still(keys::scheduler(), state.scheduler.as_ref());
            vec![writes.set(keys::scheduler(), &self.role).done()]
        } else {
            Vec::new()
        };
        self.timers.end();
        self.idle = transactions.is_empty().then_some(state.version);
        transactions
    }

    /// The outcome of one of the last transactions is unknown.
    pub fn doubt(&mut self) {
        self.doubted = self.term.or(self.doubted);
        self.idle = None;
    }

    /// When [`Self::decide`] is to be called though the state stays the same.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<u64> {
        self.timers.due()
    }

    fn is_its_turn(&mut self, state: &State) -> bool {
        let term = state.scheduler.as_ref().map_or(0, |role| role.index);
        let is_held = state
            .scheduler
            .as_ref()
            .is_some_and(|role| state.leases.get(&role.host) == Some(&role.lease));
        if is_held {
            let unscheduled = state.containers.values().filter(|one| one.plan.is_none());
            let asked = unscheduled.filter_map(|one| {
                one.request
                    .as_ref()
                    .filter(|request| request.asked == self.role.host)
            });
            let oldest = asked.map(|request| request.index).min();
            return oldest.is_some_and(|request| {
                self.timers
                    .has_lasted(Timer::Unscheduled(term, request), SCHEDULER_TIMEOUT)
            });
        }
        let own = state.hosts.get(&self.role.host).map(|host| rank(host));
        let hosts = state.hosts.iter();
        let before = hosts.filter(|(id, host)| Some(rank(host)) < own && state.is_ready(id));
        let turn = (1..=LAST_TURN).zip(before).last().map_or(0, |(turn, _)| turn);
        self.timers.has_lasted(Timer::Vacant(term), turn * TURN)
    }
}

/// The order in which hosts become the scheduler: members of the store first, and then the oldest.
fn rank(host: &HostDocument) -> (bool, i64, &str) {
    (!host.is_member, host.since, &host.id)
}
