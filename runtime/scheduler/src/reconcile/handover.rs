//! The two agents of a planned move (ADR 25).
//!
//! ```text
//!   new host   create ─► "created" ·····················► start ─► take, which evicts the old instance
//!   old host                 └─► stop ─► "stopped" ─┘
//!
//!   a failure on the new host ─► it removes all new instances ─► "failed" ─► placed back ─► the old host starts its own again
//!   a container has ended before the move stopped any ─► the old host places it back, so that it does not run again
//! ```
//!
//! The containers of a group take each of these steps together.

use super::{Agent, Instance, Local, Step};
use crate::documents::{Failure, Handover, Report, RunState};
use crate::keys;
use crate::state::{Container, State};
use crate::writes::Writes;

impl Agent<'_> {
    fn progress(&self, id: &str, container: &Container, is_stopped: bool) -> Writes {
        let (key, mut writes) = (keys::container(id, "handover"), self.writes());
        writes
            .if_unchanged(id, container)
            .if_still(key.clone(), container.handover.as_ref());
        writes.set(key, &Handover { is_stopped });
        writes
    }

    /// Takes back a container that has ended. The scheduler then aborts the move of the rest of its group.
    fn keep_ended(&self, id: &str, container: &Container, instance: &Instance) -> Option<Step> {
        let report = Report {
            observed: instance.observed.clone(),
            ..Report::clone(container.report.as_ref()?)
        };
        let plan = container.aborted_plan("its move was aborted: it had ended".to_owned());
        let mut writes = self.writes();
        writes
            .place_back(id, container, &plan)
            .set(keys::container(id, "report"), &report);
        Some(Step::Write(writes.done()))
    }

    /// On the old host.
    pub(super) fn hand_over(
        &self,
        state: &State,
        local: &Local,
        id: &str,
        container: &Container,
    ) -> Option<Step> {
        // There is none if the store has gone back to a backup from the middle of the move.
        let instance = local.instances.get(id);
        if instance.is_some_and(|instance| instance.observed.is_none()) {
            return Some(self.forget(state, local, id, container));
        }
        // The move was planned from a report, which is old if this host was away or cut off.
        let has_ended = |(id, other): (&str, &Container)| {
            other.run_state() == RunState::Running
                && local.instances.get(id).and_then(Instance::run_state) == Some(RunState::Ended)
        };
        let is_stopping = |(id, other): (&str, &Container)| {
            let stopped_for = local.instances.get(id).and_then(|instance| instance.stopped_for);
            other.is_old_stopped() || stopped_for == other.placement.as_ref().map(|placement| placement.index)
        };
        if state.moving_with(container).any(has_ended) && !state.moving_with(container).any(is_stopping) {
            return self.keep_ended(id, container, instance.filter(|_| has_ended((id, container)))?);
        }
        let is_created = |(_, other): (&str, &Container)| {
            other.host() == container.host()
                && (other.handover.is_some() || other.is_taken())
                && other.failed().is_none()
        };
        if container.is_old_stopped() || !state.moving_with(container).all(is_created) {
            return None;
        }
        // A client may have started it again.
        let is_stopped = |instance: &Instance| {
            local.has_completed(id, container) && instance.run_state() != Some(RunState::Running)
        };
        Some(if instance.is_none_or(is_stopped) {
            Step::Release(self.progress(id, container, true).done())
        } else {
            Step::Stop
        })
    }

    /// On the new host.
    pub(super) fn take_over(
        &self,
        state: &State,
        local: &Local,
        id: &str,
        container: &Container,
    ) -> Option<Step> {
        let (placement, old) = (container.placement.as_ref()?, container.report.as_ref()?);
        let is_coming =
            |(_, other): &(&str, &Container)| other.is_handing_over() && other.host() == Some(self.host);
        let group: Vec<(&str, &Container)> = state.moving_with(container).filter(is_coming).collect();
        let instance = local.instances.get(id);
        // The scheduler takes a reported failure to mean that no new instance runs.
        if let Some(failure) = local.failure(id, container) {
            return match instance {
                Some(_) => Some(Step::Remove),
                None => self.report_failure(id, container, failure).map(Step::Release),
            };
        }
        if let Some(failure) = group
            .iter()
            .find_map(|(id, other)| local.failure(id, other).or(other.failed()))
        {
            return Some(Step::Fail(Failure {
                placement: placement.index,
                ..failure.clone()
            }));
        }
        let Some(instance) = instance else {
            let is_next =
                self.may_create(state, local, container) && !self.is_in_the_way(state, local, container);
            return is_next.then_some(Step::Create);
        };
        let Some(observed) = &instance.observed else {
            return Some(Step::Remove);
        };
        if container.handover.is_none() {
            return Some(Step::Write(self.progress(id, container, false).done()));
        }
        if !container.is_old_stopped() {
            let host = &old.placement.host;
            let is_gone = state.is_lost(host) && !state.registrations.contains_key(host);
            return is_gone.then(|| Step::Write(self.progress(id, container, true).if_gone(host).done()));
        }
        if !group.iter().all(|(_, other)| other.is_old_stopped()) {
            return None;
        }
        if local.is_due(id, container) {
            return self.may_start(state, local, id, container).then_some(Step::Start);
        }
        if group
            .iter()
            .any(|(id, other)| !local.instances.contains_key(*id) || local.is_due(id, other))
        {
            return None;
        }
        let mut observed = observed.clone();
        if !container.plan.as_ref()?.starts {
            observed.run_state = container.run_state();
        }
        let report = Report {
            placement: (**placement).clone(),
            is_created: true,
            observed: Some(observed),
        };
        let mut writes = self.writes();
        writes
            .if_unchanged(id, container)
            .evict_reported(id, old)
            .set(keys::container(id, "report"), &report);
        Some(Step::Write(writes.end_handover(id, container).done()))
    }
}
