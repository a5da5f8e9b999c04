//! Explains services to `berth why` and `berth drain`, which follow a slot as they follow a placed container.
//!
//! `berth drain` waits for a slot until it is settled elsewhere, has a reason to stay, or "tries again". So each state
//! that can last for ever must be one of those.

use std::collections::BTreeSet;

use berth_wire::cluster::{Availability, PlacementRow};

use super::constraints::restart::{exit_reason, has_given_up, run_time_ms};
use super::constraints::{SlotId, is_bound, pinning_volumes, sort_by_slot};
use super::template::expand;
use super::{Service, Task, TaskRef};
use crate::state::{State, Stored};

/// Why an active task is pending, or which lost host it waits for; otherwise empty.
#[must_use]
pub fn wait_reason(state: &State, task: TaskRef<'_>) -> String {
    if task.task.is_retired() {
        return String::new();
    }
    if !task.is_on_lost_host(state) {
        return task.task.pending_reason.clone();
    }
    let service = state.services.all.get(&task.task.service);
    if service.is_some_and(|service| has_given_up(service, task)) {
        return String::new();
    }
    let host = state.host_name(&task.task.host);
    match service.and_then(|service| bound_volume(state, service, task.task)) {
        Some(volume) => format!("waits for host {host}, which has its volume {volume}"),
        None => format!("waits for host {host}"),
    }
}

/// Explains each slot that has a task or is about to get one.
#[must_use]
pub fn explain_slots(state: &State) -> Vec<PlacementRow> {
    let mut rows = Vec::new();
    for (id, mut tasks) in state.services.tasks_by_service() {
        if let Some(service) = state.services.all.get(id) {
            sort_by_slot(&mut tasks);
            let slots = split_into_slots(state, service, &tasks);
            let obstacle = slots.iter().find_map(SlotView::obstacle);
            rows.extend(slots.iter().filter_map(|slot| slot.row(obstacle.as_ref())));
        }
    }
    rows
}

/// Explains the service with this name or full ID, with one line for each slot.
#[must_use]
pub fn explain_service(state: &State, name: &str) -> Option<PlacementRow> {
    let service = state
        .services
        .live()
        .find(|service| service.name == name || service.id == name)?;
    let mut tasks = state.services.tasks_where(|task| task.service == service.id);
    sort_by_slot(&mut tasks);
    let slots = split_into_slots(state, service, &tasks);
    let obstacle = slots.iter().find_map(SlotView::obstacle);
    let (mut hosts, mut reasons, mut is_settled) = (BTreeSet::new(), Vec::new(), true);
    for slot in &slots {
        if let Some(row) = slot.row(obstacle.as_ref()) {
            reasons.push(summarize(&row));
            is_settled &= row.is_settled;
            hosts.insert(row.host);
        } else if let Some(reason) = slot.active().next_back().and_then(exit_reason) {
            hosts.extend(slot.active().map(|task| state.host_name(&task.task.host).to_owned()));
            reasons.push(format!("{} is not restarted: {reason}", slot.name()));
        }
    }
    hosts.remove("");
    Some(PlacementRow {
        id: service.id.clone(),
        name: service.name.clone(),
        host: Vec::from_iter(hosts).join(", "),
        is_settled,
        reasons,
        ..PlacementRow::default()
    })
}

fn summarize(row: &PlacementRow) -> String {
    let PlacementRow {
        name,
        host,
        waits,
        stays,
        ..
    } = row;
    if !waits.is_empty() {
        format!("{name} {waits}")
    } else if stays.is_empty() {
        format!("{name} runs on {host}")
    } else {
        format!("{name} stays on {host}: {stays}")
    }
}

/// The name of a volume that keeps the task on its host.
fn bound_volume(state: &State, service: &Service, task: &Task) -> Option<String> {
    let volume = pinning_volumes(state, service, task)?.first()?;
    is_bound(state, service, task).then(|| expand(volume, state, service, task, &task.host))
}

/// `tasks` must be sorted by slot.
fn split_into_slots<'a>(state: &'a State, service: &'a Stored<Service>, tasks: &'a [TaskRef<'a>]) -> Vec<SlotView<'a>> {
    let slots = tasks.chunk_by(|one, next| SlotId::of(one.task) == SlotId::of(next.task));
    slots
        .map(|tasks| SlotView {
            state,
            service,
            id: SlotId::of(tasks[0].task),
            tasks,
        })
        .collect()
}

/// Why a service's tasks do not move.
enum Obstacle {
    Lasting(String),
    Retried(String),
}

struct SlotView<'a> {
    state: &'a State,
    service: &'a Stored<Service>,
    id: SlotId<'a>,
    /// Oldest first.
    tasks: &'a [TaskRef<'a>],
}

impl<'a> SlotView<'a> {
    fn name(&self) -> String {
        format!("{}.{}", self.service.name, self.id)
    }

    fn active(&self) -> impl DoubleEndedIterator<Item = TaskRef<'a>> {
        self.tasks.iter().copied().filter(|one| !one.task.is_retired())
    }

    /// `obstacle` is what holds up the service's moves.
    fn row(&self, obstacle: Option<&Obstacle>) -> Option<PlacementRow> {
        let state = self.state;
        let mut present = self.tasks.iter().copied().filter(|one| {
            if one.task.is_retired() {
                !one.has_ended() && !one.is_on_lost_host(state)
            } else {
                !has_given_up(self.service, *one)
            }
        });
        let oldest = present.next()?;
        let volume = bound_volume(state, self.service, oldest.task);
        let is_global = matches!(self.id, SlotId::Global(_));
        let is_drained = state.availability(&oldest.task.host) == Availability::Drain;
        // Only a serving replica needs a replacement before it stops.
        let obstacle = obstacle.filter(|_| oldest.is_serving() && !is_global && is_drained);
        let (stays, waits) = match (&volume, obstacle) {
            (Some(volume), _) => (self.active().next().map(|_| format!("volume {volume}")), None),
            (None, Some(Obstacle::Lasting(reason))) => (Some(format!("no host fits: {reason}")), None),
            (None, Some(Obstacle::Retried(reason))) => {
                (None, Some(format!("cannot move yet and tries again: {reason}")))
            }
            (None, None) => (None, None),
        };
        Some(PlacementRow {
            id: format!("{}.{}", self.service.id, self.id),
            name: self.name(),
            host: state.host_name(&oldest.task.host).to_owned(),
            is_settled: oldest.is_serving() && !oldest.is_on_lost_host(state) && present.next().is_none(),
            fail_over: match volume {
                Some(volume) => format!("it waits for that host: volume {volume}"),
                None if is_global => "it waits for that host: the service is global".to_owned(),
                None => "it moves, as a new task, if another host fits".to_owned(),
            },
            waits: waits.or_else(|| self.waits(oldest)).unwrap_or_default(),
            stays: stays.filter(|_| is_drained).unwrap_or_default(),
            ..PlacementRow::default()
        })
    }

    fn waits(&self, oldest: TaskRef<'a>) -> Option<String> {
        let state = self.state;
        let newest = self.active().next_back().unwrap_or(oldest);
        let (old_host, new_host) = (state.host_name(&oldest.task.host), state.host_name(&newest.task.host));
        if newest.task.host.is_empty() {
            Some(format!("is pending and tries again: {}", newest.task.pending_reason))
        } else if has_given_up(self.service, newest) {
            exit_reason(newest).map(|reason| format!("has a replacement that is not restarted: {reason}"))
        } else if newest.is_on_lost_host(state) {
            Some(wait_reason(state, newest))
        } else if let Some(reason) = self.failure(newest) {
            Some(format!("failed and tries again: {reason}"))
        } else if !state.is_host_ready(&oldest.task.host) {
            Some(format!("waits for host {old_host}"))
        } else if oldest.task.is_retired() {
            Some(format!("is stopping on {old_host}"))
        } else {
            (!newest.is_serving()).then(|| format!("is starting on {new_host}"))
        }
    }

    /// The slot's last error, unless `newest` has recovered from it.
    fn failure(&self, newest: TaskRef<'a>) -> Option<&'a str> {
        if newest.is_serving() || newest.task.is_retired() {
            return None;
        }
        if newest.task.failures == 0 {
            return exit_reason(newest);
        }
        let last = self.tasks.iter().rev().copied().find_map(exit_reason);
        Some(last.unwrap_or("its last task has ended"))
    }

    /// Why the slot's planned replacement is stuck. It counts against `parallelism`, so other slots wait for it.
    fn obstacle(&self) -> Option<Obstacle> {
        let newest = self.active().next_back().filter(|one| one.task.is_planned)?;
        if newest.task.host.is_empty() {
            return Some(Obstacle::Lasting(newest.task.pending_reason.clone()));
        }
        let is_awaited =
            self.active().count() > 1 || run_time_ms(newest).is_none() && !has_given_up(self.service, newest);
        let reason = self.failure(newest).filter(|_| is_awaited)?;
        let reason = format!("the new task of {} failed: {reason}", self.name());
        Some(if has_given_up(self.service, newest) {
            Obstacle::Lasting(reason)
        } else {
            Obstacle::Retried(reason)
        })
    }
}
