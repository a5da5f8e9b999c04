//! Proposes and orders moves of replicas to emptier hosts. The orchestrator carries out an order like a drain.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::{Availability, MoveRow, Strategy};
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::transaction::Transaction;

use super::constraints::query::{TaskQuery, count_by_host};
use super::constraints::{is_bound, sort_by_slot};
use super::{Phase, Service, TaskRef, keys};
use crate::CommandError;
use crate::causes::{Cause, InputCause, TaskCause};
use crate::placement::ResourceLedger;
use crate::schema::{MoveOrder, State, TransactionBuilder};

/// Seconds after which an order expires, which cancels a replacement that has not taken over.
const ORDER_TTL_SECONDS: u64 = 600;

/// What a move evens out.
#[derive(Debug, Clone, Copy)]
enum Goal {
    /// The replicas of one service.
    Replicas,
    /// The tasks of all services, without concentrating any service.
    Tasks,
}

/// Proposes moves of replicas that even out the hosts, to be made in order, at most one for each slot. There are none
/// under the strategy `binpack`, which is unbalanced by design.
#[must_use]
pub fn propose_moves(state: &State) -> Vec<MoveRow> {
    if state.strategy == Strategy::Binpack || state.services.tasks.is_empty() {
        return Vec::new();
    }

    // A host's load omits retired tasks, and those of a service that is removed, stopped or scaled to 0.
    let mut ledger = ResourceLedger::from_state(state);
    let mut services = Vec::new();
    for (id, tasks) in state.services.tasks_by_service() {
        let active_service = state.services.all.get(id).filter(|service| !service.is_leaving());
        for &stored in &tasks {
            if active_service.is_none() || stored.task.is_retired() {
                ledger.discount_task(stored);
            }
        }
        if let Some(service) = active_service {
            services.push(Replicas::new(state, service, tasks));
        }
    }

    // First even out each service's replicas, and then the hosts' total numbers of tasks.
    let mut moves = Vec::new();
    for goal in [Goal::Replicas, Goal::Tasks] {
        for replicas in &mut services {
            while let Some(next) = replicas.next_move(&mut ledger, goal) {
                moves.push(next);
            }
        }
    }
    moves
}

/// The name of each replica that no rebalance can move now, with the reason.
pub(crate) fn unmovable_slots(state: &State) -> Vec<(String, Cause)> {
    let mut unmovable = Vec::new();
    for (id, mut tasks) in state.services.tasks_by_service() {
        let Some(service) = state.services.all.get(id) else {
            continue;
        };

        // The tasks of global services and jobs are no replicas.
        tasks.retain(|TaskRef { task, .. }| !task.is_retired() && task.slot != 0 && task.iteration.is_none());
        sort_by_slot(&mut tasks);
        for slot in tasks.chunk_by(is_same_slot) {
            if let Err(reason) = movable_task(state, service, slot) {
                unmovable.push((format!("{}.{}", service.name, slot[0].task.slot), reason.into()));
            }
        }
    }
    unmovable
}

fn is_same_slot(first: &TaskRef<'_>, second: &TaskRef<'_>) -> bool {
    first.task.slot == second.task.slot
}

/// Stores a request that the scheduler replace a slot's task on the host `to`. `reference` is `SERVICE_ID.SLOT`.
///
/// # Errors
/// If the slot or host does not exist, or the slot cannot move now.
pub fn order_move(state: &State, reference: &str, to: &HostId) -> Result<Transaction, CommandError> {
    let mut writes = TransactionBuilder::default();
    let not_found = || {
        CommandError::not_found(InputCause::UnknownSlot {
            reference: reference.to_owned(),
        })
    };
    let (id, slot) = reference.split_once('.').ok_or_else(not_found)?;
    let id = ServiceId::new(id);
    let service = state.services.all.get(&id).ok_or_else(not_found)?;
    let active_tasks = state
        .services
        .tasks_where(|task| task.service == id && task.slot_name() == slot && !task.is_retired());
    if active_tasks.is_empty() {
        return Err(not_found());
    }
    if !state.hosts.contains_key(to) {
        return Err(CommandError::not_found(InputCause::UnknownHost {
            reference: to.to_string(),
        }));
    }

    let TaskRef { task, .. } = movable_task(state, service, &active_tasks).map_err(|reason| {
        CommandError::conflict(TaskCause::SlotCannotMove {
            service_name: service.name.clone(),
            slot: slot.to_owned(),
            reason: reason.into(),
        })
    })?;

    let order = MoveOrder { to: to.clone() };
    writes.if_key_unchanged(keys::task(&task.id), Some(task));
    writes.set_with_ttl(keys::order(&task.id), &order, ORDER_TTL_SECONDS);
    Ok(writes.build())
}

/// The task to replace, given a slot's active ones, or why the slot cannot move.
fn movable_task<'a>(state: &State, service: &Service, active: &[TaskRef<'a>]) -> Result<TaskRef<'a>, TaskCause> {
    let settings = &service.current.settings;
    if settings.job.is_some() || settings.replicas.is_none() {
        return Err(TaskCause::GlobalOrJob);
    }
    let status = state.services.status(service);
    if status.is_none_or(|status| status.phase != Phase::Completed) {
        return Err(TaskCause::DeployIncomplete);
    }

    match *active {
        [only] if is_bound(state, service, only.task) => Err(TaskCause::HasLocalVolume),
        [only] if only.is_serving() && only.is_on_ready_host(state) => Ok(only),
        _ => Err(TaskCause::NotRunningAlone),
    }
}

/// How full a host is. The service's replicas count more than the other tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    /// The replicas of one service.
    replicas: u64,
    /// The tasks of all services.
    tasks: usize,
}

/// Where a service's replicas are after the moves so far.
struct Replicas<'a> {
    service: &'a Service,
    counts: BTreeMap<&'a HostId, u64>,
    /// By host, lowest slot first.
    movable: BTreeMap<&'a HostId, Vec<TaskRef<'a>>>,
}

impl<'a> Replicas<'a> {
    fn new(state: &State, service: &'a Service, mut tasks: Vec<TaskRef<'a>>) -> Self {
        tasks.retain(|stored| !stored.task.is_retired());
        sort_by_slot(&mut tasks);

        let mut movable: BTreeMap<&HostId, Vec<_>> = BTreeMap::new();
        for slot in tasks.chunk_by(is_same_slot) {
            if let Ok(replica) = movable_task(state, service, slot)
                && let Some(host) = &replica.task.value.host
                && state.availability(host) != Availability::Drain
            {
                movable.entry(host).or_default().push(replica);
            }
        }

        Self {
            service,
            counts: count_by_host(&tasks),
            movable,
        }
    }

    fn load(&self, ledger: &ResourceLedger<'a>, host: &HostId) -> Load {
        Load {
            replicas: self.counts.get(host).copied().unwrap_or(0),
            tasks: ledger.host_usage(host).map_or(0, |usage| usage.task_count),
        }
    }

    /// Moves the highest slot of the fullest host that has a target, here and in the ledger. `None` if no move helps.
    fn next_move(&mut self, ledger: &mut ResourceLedger<'a>, goal: Goal) -> Option<MoveRow> {
        let highest_slots = self.movable.values().filter_map(|on_host| on_host.last().copied());
        let mut candidates = Vec::from_iter(highest_slots);
        candidates.sort_by_key(|replica| replica.task.host.as_ref().map(|host| self.load(ledger, host)));
        let mut fullest_first = candidates.into_iter().rev();
        let (replica, to) =
            fullest_first.find_map(|replica| Some((replica, self.select_target(ledger, replica, goal)?)))?;

        let state = ledger.state;
        let from = replica.task.value.host.as_ref()?;
        self.movable.get_mut(from)?.pop();
        *self.counts.get_mut(from)? -= 1;
        *self.counts.entry(to).or_default() += 1;
        ledger.remove_task(replica);
        ledger.add_task(to, &state.services.revision(&replica.task.revision)?.spec);

        let slot = replica.task.slot;
        Some(MoveRow {
            id: format!("{}.{slot}", self.service.id),
            names: vec![format!("{}.{slot}", self.service.name)],
            from: state.host_name(from).to_owned(),
            to: state.host_name(to).to_owned(),
        })
    }

    /// The best host to which a move of the replica brings the goal closer, without adding a risk.
    fn select_target(&self, ledger: &ResourceLedger<'a>, replica: TaskRef<'a>, goal: Goal) -> Option<&'a HostId> {
        let from = replica.task.value.host.as_ref()?;
        let source_load = self.load(ledger, from);

        // With a difference of less than 2, a move would only swap the loads of the two hosts.
        let emptier: BTreeSet<&HostId> = ledger.hosts_where(|usage| {
            let load = self.load(ledger, usage.id);
            match goal {
                Goal::Replicas => load.replicas + 2 <= source_load.replicas,
                Goal::Tasks => load.replicas < source_load.replicas && load.tasks + 2 <= source_load.tasks,
            }
        });
        if emptier.is_empty() {
            return None;
        }

        // The source is ranked as the targets are: without the replica itself.
        let mut query = TaskQuery::new(ledger, replica.task)?;
        query.other_slots = self.counts.clone();
        *query.other_slots.get_mut(from)? -= 1;
        let source = query.rank(&[ledger.host_usage(from)?]).pop()?;

        let mut targets = query.rank(&query.hosts_for_replacement()).into_iter();
        let best = targets.find(|target| emptier.contains(target.host) && target.is_acceptable_after(&source))?;
        Some(best.host)
    }
}
