//! Takes a slot along when its volumes move. It waits as a pending task, so an abort needs no step of its own.
//!
//! ```text
//!   Stopping: its tasks retire, and a pending one is added ──► Arrived: the target becomes that task's home
//! ```

use super::rollout::Rollout;
use super::slots::Slot;
use crate::schema::State;
use crate::services::constraints::restart::Restart;
use crate::services::constraints::{belongs_to_move, uses_replaced_volume};
use crate::services::{Desired, Task};
use crate::volumes::restores::RestorePhase;
use crate::volumes::{MovePhase, VolumeMove};

impl Slot<'_> {
    pub(super) fn follow_volume_moves(&mut self, rollout: &Rollout<'_>) {
        for moving in rollout.state.volume_moves.values() {
            if moving.phase >= MovePhase::Stopping {
                self.leave_source(rollout, |task| belongs_to_move(rollout.state, task, moving));
            }
            if moving.phase == MovePhase::Arrived {
                self.point_to_target(rollout.state, moving);
            }
        }
    }

    pub(super) fn follow_restores(&mut self, rollout: &Rollout<'_>) {
        self.leave_source(rollout, |task| uses_replaced_volume(rollout.state, task));
        for restore in rollout.state.restores.unfinished.values() {
            if restore.phase == RestorePhase::Arrived
                && restore.changes_host()
                && let Some(moving) = VolumeMove::of_restore(restore)
            {
                self.leave_source(rollout, |task| belongs_to_move(rollout.state, task, &moving));
                self.point_to_target(rollout.state, &moving);
            }
        }
    }

    /// Stops the tasks that `must_leave`, and leaves the slot with a pending one. Ignores the update policy: the last
    /// pass of the copy waits for all users of the volumes.
    fn leave_source(&mut self, rollout: &Rollout<'_>, must_leave: impl Fn(&Task) -> bool) {
        let mut newest_stopped = None;
        for (index, task) in self.tasks.iter_mut().enumerate() {
            if task.occupies_host() && must_leave(task) {
                task.desire(Desired::Shutdown);
                newest_stopped = Some(index);
            }
        }
        let Some(stopped) = newest_stopped else {
            return;
        };

        for task in self.tasks.iter_mut().filter(|task| !task.is_retired()) {
            if task.has_given_up() {
                task.desire(Desired::Shutdown);
            } else if task.host.is_none() {
                task.edit().starts_first = false;
            }
        }

        if self.newest().is_none() {
            let old = &self.tasks[stopped];
            let task = Task {
                home: old.data_host().cloned(),
                ..self.successor(rollout, old, Restart::blameless(old.attempts))
            };
            self.push(task);
        }
    }

    /// Includes older tasks, since each becomes the newest if its pending successor is deleted.
    fn point_to_target(&mut self, state: &State, moving: &VolumeMove) {
        for task in &mut self.tasks {
            // A removed task is deleted soon, unless its host is lost.
            let is_deleted_soon = task.desired == Desired::Remove && !task.is_lost;
            if is_deleted_soon || !belongs_to_move(state, task, moving) {
                continue;
            }
            if task.host.is_none() {
                task.edit().home = Some(moving.target.clone());
            } else if task.is_gone() {
                task.edit().volumes_moved_to = Some(moving.target.clone());
            }
        }
    }
}
