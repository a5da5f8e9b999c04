//! Judges each slot of a service that is no job, and keeps the sums, so that a change costs as much as its slot.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;
use berth_wire::crashes::{are_of_one_series, crashing_until};
use berth_wire::ids::{HostId, TaskId};

use super::findings::{Clock, seconds};
use crate::schema::{State, Stored};
use crate::services::canary::is_holding;
use crate::services::constraints::restart::{
    STABLE_RUN_MS, exit_reason, first_crash, has_given_up, has_host_failed, has_succeeded, is_excused, run_time_ms,
};
use crate::services::constraints::{awaited_move, sort_by_slot};
use crate::services::failover::awaited_stop_on_lost_host;
use crate::services::waiting::wait_reason;
use crate::services::{Desired, Phase, Service, Task, TaskRef, TaskState};

/// While something is crashing after runs of fewer seconds than this, a new run counts as serving only once it has
/// lasted that long. Otherwise each start would end its outage.
pub(super) const MIN_RUN_SECS: u64 = 10;

/// A replica's number, or 0 and a global slot's host.
type SlotKey = (u64, Option<HostId>);

fn key_of(task: &Task) -> SlotKey {
    (task.slot, task.home.clone().filter(|_| task.is_global()))
}

/// What is wrong with a slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Trouble {
    /// Its replica is on a host that is lost or stopped, or has found no other host since.
    HostAbsent(HostId),
    Own(OwnTrouble),
}

/// A trouble for which no absent host is to blame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnTrouble {
    pub(super) kind: TroubleKind,
    /// The task that has failed last, or that waits.
    pub(super) task: TaskId,
    /// The failures in a row.
    pub(super) failures: u32,
    /// In Unix seconds.
    pub(super) since: i64,
}

/// A slot that is [crashing](berth_wire::crashes), whether or not it serves at the moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Crashes {
    /// The task that has failed last.
    pub(super) task: TaskId,
    pub(super) count: u32,
    /// In Unix seconds.
    pub(super) since: i64,
}

/// The most telling kind is the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TroubleKind {
    /// A replacement fails its check after its start period, while its host still gives it time.
    StartsUnhealthy,
    Waits,
    /// A lost host has not confirmed the stop of the old task.
    AwaitsStop,
    Retries,
    HasGivenUp,
    /// It is crashing, and its runs are too short to count.
    Relapses,
}

#[derive(Debug, Default)]
struct Slot {
    tasks: BTreeSet<TaskId>,
    verdict: Verdict,
    /// When time alone may change the verdict.
    next_change: Option<i64>,
}

#[derive(Debug, Default)]
struct Verdict {
    /// Whether the service wants the slot, and it has a task.
    is_filled: bool,
    /// Whether its one-off task has done its work.
    has_finished: bool,
    /// The revision of the task that serves. One that is about to crash again does not count.
    serving: Option<String>,
}

/// The slots of one service.
#[derive(Debug, Default)]
pub(super) struct Slots {
    /// Whether a deploy was under way when they were judged; `None` until they are.
    was_deploying: Option<bool>,
    slots: BTreeMap<SlotKey, Slot>,
    /// Those to judge again.
    outdated: BTreeSet<SlotKey>,
    timers: BTreeSet<(i64, SlotKey)>,
    pub(super) filled: u64,
    pub(super) finished: u64,
    /// The numbers of serving slots, by revision.
    pub(super) serving: BTreeMap<String, u64>,
    pub(super) troubles: BTreeMap<SlotKey, Trouble>,
    pub(super) crashes: BTreeMap<SlotKey, Crashes>,
    /// Counts the tasks that were read, until the caller resets it.
    pub(super) tasks_read: u64,
}

impl Slots {
    /// Notes that a task, as it is or was, has changed.
    pub(super) fn note_change(&mut self, task: &Task) {
        self.slots
            .entry(key_of(task))
            .or_default()
            .tasks
            .insert(task.id.clone());
        self.outdated.insert(key_of(task));
    }

    /// Judges the slots that have changed or are due. Any other change, as of the spec or a host, needs new `Slots`.
    pub(super) fn refresh(&mut self, state: &State, service: &Stored<Service>, clock: &mut Clock) {
        let status = state.services.status(service);
        // A canary that holds has no deadline, so it excuses no missing replica.
        let is_deploying = status.is_none_or(|status| status.phase == Phase::Deploying && status.failure.is_empty())
            && !is_holding(state, service);
        if self.was_deploying.replace(is_deploying) != Some(is_deploying) {
            for stored in state.services.tasks_of(&service.id) {
                self.note_change(stored.task);
            }
        }

        let due = self.timers.iter().take_while(|(time, _)| *time <= clock.now);
        self.outdated.extend(due.map(|(_, key)| key.clone()));
        for key in std::mem::take(&mut self.outdated) {
            let ids = self.remove(&key);
            self.tasks_read += ids.len() as u64;
            let mut tasks = Vec::from_iter(ids.iter().filter_map(|id| state.services.task(id)));
            tasks.retain(|stored| key_of(stored.task) == key);
            sort_by_slot(&mut tasks);

            let view = SlotView {
                state,
                service,
                is_deploying,
                tasks: &tasks,
            };
            self.insert(key, &view, clock.now);
        }

        if let Some((time, _)) = self.timers.first() {
            clock.wake_at(*time);
        }
    }

    /// Takes a slot out of the sums, and returns its tasks.
    fn remove(&mut self, key: &SlotKey) -> BTreeSet<TaskId> {
        let slot = self.slots.remove(key).unwrap_or_default();
        self.troubles.remove(key);
        self.crashes.remove(key);
        if let Some(time) = slot.next_change {
            self.timers.remove(&(time, key.clone()));
        }

        self.filled -= u64::from(slot.verdict.is_filled);
        self.finished -= u64::from(slot.verdict.has_finished);
        if let Some(revision) = slot.verdict.serving {
            self.serving.entry(revision).and_modify(|count| *count -= 1);
            self.serving.retain(|_, count| *count > 0);
        }
        slot.tasks
    }

    fn insert(&mut self, key: SlotKey, view: &SlotView<'_>, now: i64) {
        if view.tasks.is_empty() {
            return;
        }

        let mut clock = Clock::at(now);
        let crashes = view.crashes(&mut clock);
        let (verdict, trouble) = view.judge(crashes.is_some(), &mut clock);
        self.crashes.extend(crashes.map(|crashes| (key.clone(), crashes)));
        self.troubles.extend(trouble.map(|trouble| (key.clone(), trouble)));
        self.timers.extend(clock.next_change.map(|time| (time, key.clone())));

        self.filled += u64::from(verdict.is_filled);
        self.finished += u64::from(verdict.has_finished);
        if let Some(revision) = &verdict.serving {
            *self.serving.entry(revision.clone()).or_default() += 1;
        }

        let tasks = view.tasks.iter().map(|stored| stored.task.id.clone()).collect();
        let next_change = clock.next_change;
        self.slots.insert(
            key,
            Slot {
                tasks,
                verdict,
                next_change,
            },
        );
    }
}

struct SlotView<'a> {
    state: &'a State,
    service: &'a Stored<Service>,
    is_deploying: bool,
    /// Oldest first.
    tasks: &'a [TaskRef<'a>],
}

impl<'a> SlotView<'a> {
    fn active(&self) -> impl DoubleEndedIterator<Item = TaskRef<'a>> {
        self.tasks.iter().copied().filter(|stored| !stored.task.is_retired())
    }

    /// The task that stands for the slot; `None` if the service does not want that.
    fn newest(&self) -> Option<TaskRef<'a>> {
        let last_slot = self.service.current.settings.replicas.unwrap_or(0);
        // A view may show a task's retirement before the creation of its successor.
        let just_retired = self
            .tasks
            .last()
            .copied()
            .filter(|last| last.task.desired == Desired::Shutdown);
        let newest = self.active().next_back().or(just_retired);
        newest.filter(|stored| stored.task.slot <= last_slot)
    }

    /// Another revision, or a start on request, has probably removed the cause of earlier failures.
    fn crashes(&self, clock: &mut Clock) -> Option<Crashes> {
        let newest = self.newest().filter(|newest| !self.has_finished(*newest))?;
        let has_crashed = |stored: &TaskRef<'_>| {
            stored.state() == TaskState::Failed
                && !has_host_failed(*stored)
                && stored.task.revision == newest.task.revision
        };
        let crashed = self.tasks.iter().copied().rev().filter(has_crashed);
        let mut failures = crashed
            .filter_map(|stored| Some((stored, stored.report?.time)))
            .take_while(|(_, time)| self.service.switched.is_none_or(|started| started <= *time));

        let (last, last_time) = failures.next()?;
        let (mut first_time, mut count) = (last_time, 1);
        for (_, time) in failures {
            if !are_of_one_series(time, first_time) {
                break;
            }
            (first_time, count) = (time, count + 1);
        }
        if clock.has_reached(crashing_until(first_time, last_time)?) {
            return None;
        }

        Some(Crashes {
            task: last.task.id.clone(),
            // The store keeps only a few of a slot's tasks.
            count: failures_in_a_row(last).max(count),
            since: seconds(first_time),
        })
    }

    fn has_finished(&self, newest: TaskRef<'a>) -> bool {
        has_succeeded(self.service, newest) && has_given_up(self.service, newest)
    }

    fn judge(&self, is_crashing: bool, clock: &mut Clock) -> (Verdict, Option<Trouble>) {
        let Some(newest) = self.newest() else {
            return (Verdict::default(), None);
        };

        let mut verdict = Verdict {
            is_filled: true,
            has_finished: self.has_finished(newest),
            serving: None,
        };
        if verdict.has_finished {
            return (verdict, None);
        }

        let failure = self.failure(newest, is_crashing, clock);
        let relapses = failure.as_ref().is_some_and(|one| one.kind == TroubleKind::Relapses);
        let is_doomed = relapses && !has_served_for(newest, MIN_RUN_SECS * 1_000, clock);
        let serving = self.active().find(|stored| {
            stored.is_serving()
                && !stored.is_on_lost_host(self.state)
                && !(is_doomed && stored.task.id == newest.task.id)
        });
        verdict.serving = serving.map(|stored| stored.task.revision.clone());

        let trouble = if serving.is_some() {
            None
        } else if let Some(wait) = self.unconfirmed_stop(newest) {
            Some(Trouble::Own(wait))
        } else if let Some(host) = self.lost_host(newest) {
            Some(Trouble::HostAbsent(host.clone()))
        } else if let Some(failure) = failure {
            Some(Trouble::Own(failure))
        } else {
            self.delay(newest, clock)
        };
        (verdict, trouble)
    }

    /// The failure from which the slot has not recovered for good.
    fn failure(&self, newest: TaskRef<'a>, is_crashing: bool, clock: &mut Clock) -> Option<OwnTrouble> {
        let has_failed = |stored: &TaskRef<'_>| exit_reason(*stored).is_some();
        let failures = if has_failed(&newest) {
            failures_in_a_row(newest)
        } else {
            newest.task.failures
        };
        // What keeps the successor from starting matters more than the crash before it.
        let is_waiting = !newest.task.pending_reason.is_empty() || !newest.awaited_data().is_empty();
        if failures == 0 || is_waiting || has_served_for(newest, STABLE_RUN_MS, clock) {
            return None;
        }

        let last = self.tasks.iter().copied().rfind(has_failed)?;
        let kind = if has_given_up(self.service, newest) {
            TroubleKind::HasGivenUp
        } else if is_excused(last) {
            return None;
        } else if is_crashing && run_time_ms(last).unwrap_or(0) < MIN_RUN_SECS * 1_000 {
            TroubleKind::Relapses
        } else {
            TroubleKind::Retries
        };
        Some(OwnTrouble {
            kind,
            task: last.task.id.clone(),
            failures,
            since: seconds(first_crash(self.tasks_since_recovery()).unwrap_or(last).report?.time),
        })
    }

    /// The tasks from the last ended one whose run was long enough to end an earlier outage.
    fn tasks_since_recovery(&self) -> &'a [TaskRef<'a>] {
        let had_recovered = |stored: &TaskRef<'_>| {
            stored.has_ended() && run_time_ms(*stored).is_some_and(|run_ms| run_ms >= MIN_RUN_SECS * 1_000)
        };
        let first = self.tasks.iter().rposition(had_recovered).unwrap_or(0);
        &self.tasks[first..]
    }

    /// The task before `newest`.
    fn predecessor(&self, newest: TaskRef<'a>) -> Option<TaskRef<'a>> {
        self.tasks
            .iter()
            .copied()
            .take_while(|stored| stored.task.id != newest.task.id)
            .last()
    }

    /// Unlike other consequences of a lost host, this one is listed by itself, since an operator must end it.
    fn unconfirmed_stop(&self, newest: TaskRef<'a>) -> Option<OwnTrouble> {
        let is_yet_to_start = newest.state() <= TaskState::Ready && !newest.task.is_retired();
        let is_waiting = is_yet_to_start && awaited_stop_on_lost_host(self.state, newest.task).is_some();
        is_waiting.then(|| OwnTrouble {
            kind: TroubleKind::AwaitsStop,
            task: newest.task.id.clone(),
            failures: 0,
            since: seconds(newest.task.created),
        })
    }

    /// The lost host that has the slot's task or data, or had the task that `newest` has yet to replace.
    fn lost_host(&self, newest: TaskRef<'a>) -> Option<&'a HostId> {
        if has_given_up(self.service, newest) {
            return None;
        }

        let abandoned = self
            .predecessor(newest)
            .filter(|old| !old.has_ended() && exit_reason(newest).is_none());
        let hosts = [
            newest.task.value.data_host(),
            abandoned.and_then(|old| old.task.value.host.as_ref()),
        ];
        let mut hosts = hosts.into_iter().flatten();
        hosts.find(|host| self.state.is_host_lost(host) && self.state.hosts.contains_key(*host))
    }

    /// The trouble of a slot that does not serve although nothing has failed; `None` during a planned gap.
    fn delay(&self, newest: TaskRef<'a>, clock: &mut Clock) -> Option<Trouble> {
        let state = self.state;
        if let Some(host) = newest.task.data_host()
            && state.hosts.contains_key(host)
            && !state.is_host_ready(host)
        {
            return Some(Trouble::HostAbsent(host.clone()));
        }

        let since = seconds(newest.task.created.max(self.service.switched.unwrap_or(0)));
        let deadline = since.saturating_add_unsigned(self.service.current.settings.deadline_ms / 1_000);
        // The scheduler keeps a deploy's deadline.
        let is_overdue = !self.is_gap_planned(newest) || (!self.is_deploying && clock.has_reached(deadline));
        let kind = if is_overdue {
            TroubleKind::Waits
        } else if self.predecessor(newest).is_some() && fails_check(state, newest) {
            TroubleKind::StartsUnhealthy
        } else {
            return None;
        };
        Some(Trouble::Own(OwnTrouble {
            kind,
            task: newest.task.id.clone(),
            failures: 0,
            since,
        }))
    }

    /// Whether a deploy, a drain, a move, a start on request or a new slot has made the task, and nothing is in its way.
    fn is_gap_planned(&self, newest: TaskRef<'a>) -> bool {
        let state = self.state;
        if awaited_move(state, self.service, newest.task).is_some() {
            return true;
        }

        let was_moved = |old: TaskRef<'_>| {
            let is_drained = |host: &HostId| state.availability(host) == Availability::Drain;
            old.task.volumes_moved_to.is_some() || old.task.host.as_ref().is_some_and(is_drained)
        };
        let is_resuming = self
            .service
            .switched
            .is_some_and(|started| newest.task.created <= started);
        let is_planned = self.is_deploying
            || newest.task.is_planned
            || is_resuming
            || self.predecessor(newest).is_none_or(was_moved);
        is_planned && wait_reason(state, newest).is_empty()
    }
}

/// The engine calls a container unhealthy only after its start period and retries.
fn fails_check(state: &State, task: TaskRef<'_>) -> bool {
    let status = task.task.host.as_ref().and_then(|host| state.status.get(host));
    status.is_some_and(|status| status.monitoring.unhealthy.contains(task.task.id.container().short()))
}

/// The short runs in a row that end with this failed task.
fn failures_in_a_row(failed: TaskRef<'_>) -> u32 {
    if run_time_ms(failed).is_some_and(|run_ms| run_ms >= STABLE_RUN_MS) {
        return 1;
    }
    failed.task.failures.saturating_add(1)
}

fn has_served_for(task: TaskRef<'_>, duration_ms: u64, clock: &mut Clock) -> bool {
    let report = task.report.filter(|_| task.is_serving());
    report.is_some_and(|report| {
        clock.has_reached(seconds(report.running_since).saturating_add_unsigned(duration_ms / 1_000))
    })
}
