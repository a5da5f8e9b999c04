//! A slot keeps its reservations from one task to the next, so that nothing that waits for capacity takes them.

use berth_wire::cluster::Reserved;
use berth_wire::ids::{HostId, TaskId};

use super::slots::Slot;
use crate::placement::{Candidates, Demand, ResourceLedger};
use crate::scheduler::round::SchedulingRound;
use crate::schema::State;
use crate::services::constraints::restart::next_restart;
use crate::services::{Service, TaskRef};

/// A task's ID, and the host and capacity that are kept for its slot.
type Hold<'a> = (&'a TaskId, &'a HostId, &'a Reserved);

/// The ledger, with the capacity held that slots need for their next task.
pub(in crate::scheduler) fn ledger_with_holds(state: &State) -> ResourceLedger<'_> {
    let mut ledger = ResourceLedger::from_state(state);
    let mut tasks = state.services.tasks_where(|task| !task.is_retired());
    tasks.retain(|task| awaits_start(state, *task));
    // A slot that has just had the capacity goes before one that may never have had it.
    tasks.sort_by_key(|task| !task.has_ended());
    for TaskRef { task, .. } in tasks {
        if let Some(revision) = state.services.revision(&task.revision)
            && let Some(host) = task.data_host()
            && fits(&ledger, host, &revision.spec.reserved)
        {
            ledger.hold(&task.id, host, &revision.spec.reserved);
        }
    }
    ledger
}

/// Whether an active task has ended and gets a successor, or is a replica that waits for the host of its volume.
fn awaits_start(state: &State, stored: TaskRef<'_>) -> bool {
    let task = stored.task;
    let Some(service) = state
        .services
        .all
        .get(&task.service)
        .filter(|service| !service.is_stopped)
    else {
        return false;
    };
    if !stored.has_ended() {
        return task.slot != 0 && task.host.is_none() && task.home.is_some();
    }
    next_restart(service, stored).is_some()
}

/// Holds beyond a host's capacity would block each other for ever.
fn fits(ledger: &ResourceLedger<'_>, host: &HostId, reserved: &Reserved) -> bool {
    let mut candidates = Candidates::new(ledger.host_usage(host));
    candidates.require_capacity(&Demand::of([reserved]));
    !candidates.hosts.is_empty()
}

impl<'a> SchedulingRound<'a, '_> {
    /// Places the pending task of `slots[index]`, which alone may use the capacity that is held for its slot.
    pub(super) fn place_with_hold(&mut self, service: &Service, slots: &mut [Slot<'a>], index: usize) {
        let is_pending = |slot: &Slot<'a>| slot.newest().is_some_and(|task| task.host.is_none());
        if is_pending(&slots[index]) {
            let holds = self.release_holds(&slots[index]);
            self.place_task(service, slots, index);
            if is_pending(&slots[index]) {
                self.restore_holds(holds);
            }
        }
    }

    pub(super) fn release_holds(&mut self, slot: &Slot<'a>) -> Vec<Hold<'a>> {
        let mut holds = Vec::new();
        for TaskRef { task, .. } in slot.stored_tasks() {
            holds.extend(self.ledger_mut().release_hold(&task.id));
        }
        holds
    }

    pub(super) fn restore_holds(&mut self, holds: Vec<Hold<'a>>) {
        for (task, host, reserved) in holds {
            self.ledger_mut().hold(task, host, reserved);
        }
    }
}
