//! One look at the whole state: first the groups that have to move, then the new requests.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use berth_wire::transaction::Transaction;

use super::timers::{HostLosses, Timer, Timers};
use crate::documents::{HANDOVER_ATTRIBUTE, Plan};
use crate::group::groups;
use crate::keys;
use crate::ledger::ResourceLedger;
use crate::state::{Container, ContainerState, State};
use crate::writes::TransactionBuilder;

/// Transactions of one round; the rest is decided in the next one.
const MAX_TRANSACTIONS: usize = 1_000;
/// Milliseconds that a host of an older version gets for correcting its records after a restore: more than one lease.
const RESTORE_GRACE_MS: u64 = 15_000;

/// What a round knows and has decided. Room that it frees is not given away before the next round: the store may refuse that move.
#[derive(Debug)]
pub(super) struct SchedulingRound<'a, 't> {
    pub(super) state: &'a State,
    /// It is the dearest part of a round, and one without work does not need it.
    ledger: OnceCell<ResourceLedger<'a>>,
    pub(super) timers: &'t mut Timers,
    pub(super) losses: HostLosses,
    /// Containers that are on their way to another host, or are about to be.
    pub(super) moving: BTreeSet<&'a str>,
    /// Hosts that are handing a group over: one at a time, so that a service loses one copy at a time.
    pub(super) handing_over: BTreeSet<&'a str>,
    /// Containers that have moved, and are unhealthy or have failed since.
    pub(super) unhealthy_after_move: Vec<&'a Container>,
    /// Lost hosts whose registrations this round removes.
    unregistered: BTreeSet<&'a str>,
    transactions: Vec<Transaction>,
}

impl<'a, 't> SchedulingRound<'a, 't> {
    pub(super) fn new(state: &'a State, timers: &'t mut Timers, losses: HostLosses) -> Self {
        let in_transit = state.containers.values().filter(|container| {
            let is_under_way = container.is_handing_over()
                || container.failed().is_none()
                    && (!container.is_settled() || container.is_starting_after_move());
            // A host whose process restarts keeps its containers, and reports their health when it is back.
            let is_awaited =
                |host| state.is_ready(host) || container.is_starting_after_move() && !state.is_lost(host);
            is_under_way && container.host().is_some_and(is_awaited)
        });
        let sources = in_transit.filter_map(|container| Some(container.plan.as_ref()?.from.as_str()));
        let resuming = state.containers.values().filter(|container| {
            container.state() == ContainerState::Resuming && container.failed().is_none()
        });
        Self {
            state,
            ledger: OnceCell::new(),
            timers,
            losses,
            moving: BTreeSet::new(),
            handing_over: sources.chain(resuming.filter_map(Container::host)).collect(),
            unhealthy_after_move: state
                .containers
                .values()
                .filter(|container| container.problem_after_move().is_some())
                .collect(),
            unregistered: BTreeSet::new(),
            transactions: Vec::new(),
        }
    }

    pub(super) fn decide(mut self) -> Vec<Transaction> {
        self.collect_evictions();
        self.unregister_lost_hosts();
        self.unmark_restored_hosts();
        self.delete_replaced_records();
        for group in groups(self.state.containers.iter()) {
            if !group.awaits_restore_confirmation(self.state) {
                self.reconcile_group(&group);
            }
        }
        self.schedule_requests();
        self.transactions.truncate(MAX_TRANSACTIONS);
        self.transactions
    }

    pub(super) fn ledger(&self) -> &ResourceLedger<'a> {
        self.ledger.get_or_init(|| ResourceLedger::of(self.state))
    }

    pub(super) fn ledger_mut(&mut self) -> &mut ResourceLedger<'a> {
        self.ledger();
        self.ledger.get_mut().expect("it was made just now")
    }

    pub(super) fn is_full(&self) -> bool {
        self.transactions.len() >= MAX_TRANSACTIONS
    }

    /// A transaction that only this term's scheduler can write.
    pub(super) fn writes(&self) -> TransactionBuilder {
        let mut writes = TransactionBuilder::default();
        writes.if_key_unchanged(keys::scheduler(), self.state.scheduler.as_ref());
        writes
    }

    /// The same for a move to a host, which has to be as it was seen.
    pub(super) fn writes_to(&self, host: &str) -> TransactionBuilder {
        let mut writes = self.writes();
        writes.if_lease(host, self.state.leases.get(host).map_or("", String::as_str));
        writes.if_key_unchanged(keys::of("settings", host), self.state.settings.get(host));
        writes
    }

    pub(super) fn send(&mut self, writes: &mut TransactionBuilder) {
        self.transactions.push(writes.build());
    }

    /// Changes the plan of a container, if that is a change.
    pub(super) fn replan(&mut self, id: &str, container: &Container, change: impl FnOnce(&mut Plan)) {
        let mut plan = container.clone_plan();
        change(&mut plan);
        if container.plan.as_deref() != Some(&plan) {
            self.write_plan(id, container, &plan);
        }
    }

    pub(super) fn write_plan(&mut self, id: &str, container: &Container, plan: &Plan) {
        let mut writes = self.writes();
        self.send(
            writes
                .if_placement_unchanged(id, container)
                .set(keys::container(id, "plan"), plan),
        );
    }

    /// Removes the registrations of a lost host, by ending the lease that they hang on. True when it has none.
    pub(super) fn unregister(&mut self, host: &'a str) -> bool {
        let Some(lease) = self.state.registrations.get(host) else {
            return true;
        };
        if self.unregistered.insert(host) {
            let key = keys::of("registrations", host);
            let mut writes = self.writes();
            writes
                .if_missing(keys::of("leases", host))
                .if_key_unchanged(key.clone(), Some(lease));
            self.send(writes.delete(String::clone(lease)).delete(key));
        }
        false
    }

    /// Lookups must not name a lost host, also where none of its containers moves.
    fn unregister_lost_hosts(&mut self) {
        let state = self.state;
        for host in state.registrations.keys().filter(|host| state.is_lost(host)) {
            if !self.losses.recent.contains(host) && !self.losses.mass_loss.contains(host) {
                self.unregister(host);
            }
        }
    }

    /// After a restore each host deletes its own mark, unless it has been removed or is too old to know of marks.
    fn unmark_restored_hosts(&mut self) {
        let state = self.state;
        for host in state.restored.keys() {
            let timer = Timer::HostReturned(host.clone());
            let is_done = state.hosts.get(host).is_none_or(|document| {
                !document.facts.contains_key(HANDOVER_ATTRIBUTE)
                    && state.is_ready(host)
                    && self.timers.has_elapsed(timer, RESTORE_GRACE_MS)
            });
            if is_done {
                let mut writes = self.writes();
                self.send(writes.delete(keys::of("restored", host)));
            }
        }
    }

    /// A container of a backup whose name a confirmed one has was removed or renamed since. Its host claims a renamed one back.
    fn delete_replaced_records(&mut self) {
        let state = self.state;
        if state.restored.is_empty() {
            return;
        }
        let is_confirmed = |one: &&Container| one.is_settled() && !state.is_unconfirmed(one);
        let names: BTreeSet<&str> = state
            .containers
            .values()
            .filter(is_confirmed)
            .map(Container::name)
            .collect();
        for (id, container) in &state.containers {
            if let Some(host) = state.awaited_host(container)
                && names.contains(container.name())
            {
                let mut writes = self.writes();
                self.send(
                    writes
                        .if_missing(keys::of("leases", host))
                        .if_unchanged(id, container)
                        .delete_container(id),
                );
            }
        }
    }

    /// A lost host carries no eviction out, and one that has left the cluster never will.
    fn collect_evictions(&mut self) {
        let state = self.state;
        for ((host, id), eviction) in &state.evictions {
            if !state.is_lost(host) || !self.unregister(host) || state.hosts.contains_key(host) {
                continue;
            }
            let key = keys::eviction(host, id);
            let mut writes = self.writes();
            writes
                .if_missing(keys::of("hosts", host))
                .if_key_unchanged(key.clone(), Some(eviction));
            self.send(writes.delete(key));
        }
    }
}
