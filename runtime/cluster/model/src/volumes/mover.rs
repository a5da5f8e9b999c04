//! A host's part in volume moves: compares the moves in the store with the marks on its disk.
//!
//! | mark | its move | step |
//! |---|---|---|
//! | outgoing | missing | unmark |
//! | outgoing | committed | set aside |
//! | incoming | missing | discard |
//! | incoming | released | unmark |

use std::collections::BTreeMap;

use berth_wire::message::{Fragment, Message};
use berth_wire::transaction::Transaction;

use super::{MovePhase, VolumeMove, is_volume_reported};
use crate::causes::VolumeCause;
use crate::schema::{Agent, Container, Scope, State, Stored, keys};
use crate::services::constraints::task_volumes;

/// A durable lock on a volume. The engine starts nothing on a marked volume.
#[derive(Debug, Clone, PartialEq)]
pub struct Mark {
    /// The move that set the mark.
    pub move_id: String,
    /// Whether this host is that move's target.
    pub is_incoming: bool,
}

/// How far the source's copy is.
#[derive(Debug, Clone, PartialEq)]
pub enum Transfer {
    /// The live passes run.
    Copying {
        /// The bytes that the first pass has read. Each change is written to the store, so the caller throttles them.
        copied_bytes: u64,
        /// The bytes that it has to read.
        total_bytes: u64,
    },
    /// The live passes are done, and the target has the images.
    Copied,
    /// The last pass runs.
    Finishing,
    /// The target has a durable copy that equals the marked volumes.
    Verified,
    /// The copy has ended with this error.
    Failed(Message),
}

/// What a host knows about its moving volumes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LocalVolumes {
    /// The marks on disk, by volume.
    pub marks: BTreeMap<String, Mark>,
    /// The outgoing transfer, with its move's ID. It ends with the process.
    pub transfer: Option<(String, Transfer)>,
    /// Why a volume of the outgoing move must not be used. On the target, nothing would show that.
    pub obstacle: Option<Message>,
}

impl LocalVolumes {
    fn count_marks(&self, moving: &VolumeMove) -> usize {
        let marks = moving.volumes.iter().filter_map(|name| self.marks.get(name));
        marks.filter(|mark| mark.move_id == moving.id).count()
    }
}

/// An action of a host. `Copy`, `Finish` and `Cancel` change [`LocalVolumes::transfer`] at once.
#[derive(Debug, Clone, PartialEq)]
pub enum MoverStep {
    /// Send this transaction to the store.
    Write(Transaction),
    /// Begin the live passes, for which the target creates its marked volumes.
    Copy,
    /// Mark the volumes, then begin the last pass.
    Finish,
    /// End the transfer and forget it.
    Cancel,
    /// Rename this volume to its old copy.
    SetAside(String),
    /// Remove this volume's mark.
    Unmark(String),
    /// Remove this incoming volume.
    Discard(String),
}

/// The host's next steps in volume moves. The caller runs them in order, going on after an error, then observes and
/// plans again.
#[must_use]
pub fn plan_steps(state: &State, agent: Agent<'_>, local: &LocalVolumes) -> Vec<MoverStep> {
    // Do nothing on an outdated or partial view: a move that is missing from it would pass for aborted.
    if !agent.sees_own_lease(state) || state.is_held(Scope::Volumes) {
        return Vec::new();
    }

    let mut steps = Vec::new();
    // The transfer is no longer needed once its move has been aborted or committed.
    if let Some((id, _)) = &local.transfer
        && state
            .volume_move(id)
            .is_none_or(|moving| moving.phase >= MovePhase::Committed)
    {
        steps.push(MoverStep::Cancel);
    }

    for (name, mark) in &local.marks {
        steps.extend(step_for_mark(state, name, mark));
    }

    for moving in state.volume_moves.values() {
        let mover = Mover {
            state,
            agent,
            local,
            moving,
        };
        steps.extend(mover.next_step());
    }
    steps
}

/// The step of the module's table for a marked volume; `None` while the mark has to stay.
fn step_for_mark(state: &State, name: &str, mark: &Mark) -> Option<MoverStep> {
    let phase = state.volume_move(&mark.move_id).map(|moving| moving.phase);
    match phase {
        None if mark.is_incoming => Some(MoverStep::Discard(name.to_owned())),
        // A restore marks the volumes that it sets aside in the same way.
        None => (!state.needs_marks(&mark.move_id)).then(|| MoverStep::Unmark(name.to_owned())),
        Some(phase) if mark.is_incoming => (phase >= MovePhase::Released).then(|| MoverStep::Unmark(name.to_owned())),
        Some(phase) => (phase >= MovePhase::Committed).then(|| MoverStep::SetAside(name.to_owned())),
    }
}

/// One move, as one host sees it.
struct Mover<'a> {
    state: &'a State,
    agent: Agent<'a>,
    local: &'a LocalVolumes,
    moving: &'a Stored<VolumeMove>,
}

impl Mover<'_> {
    /// After the commit, a host also waits for its stored inventory, by which the other hosts locate volumes.
    fn next_step(&self) -> Option<MoverStep> {
        let Self { state, moving, .. } = *self;
        let host = self.agent.host;
        let is_unmarked = self.local.count_marks(moving) == 0;
        match moving.phase {
            MovePhase::Copying | MovePhase::Copied | MovePhase::Stopping => self.next_transfer_step(),
            MovePhase::Committed => {
                let status = state.status.get(host);
                let is_unlisted = status.is_none_or(|status| status.inventory.volumes.is_disjoint(&moving.volumes));
                (moving.source == *host && is_unmarked && is_unlisted).then(|| self.advance(MovePhase::Released))
            }
            MovePhase::Released => {
                let is_listed = moving.volumes.iter().all(|name| is_volume_reported(state, host, name));
                (moving.target == *host && is_unmarked && is_listed).then(|| self.advance(MovePhase::Arrived))
            }
            MovePhase::Arrived => None,
        }
    }

    /// The source's next step before the commit; `None` on any other host, and while it has to wait.
    fn next_transfer_step(&self) -> Option<MoverStep> {
        let moving = self.moving;
        // A transfer ends with either host's process, and so with its lease. After such a restart, or an error, the
        // scheduler aborts the move.
        let is_source = moving.source == *self.agent.host && moving.source_lease == self.agent.lease;
        let target_has_same_lease = self.state.leases.get(&moving.target) == Some(&moving.target_lease);
        if !is_source || !target_has_same_lease || !moving.error.is_empty() {
            return None;
        }

        let Some((_, transfer)) = self.local.transfer.as_ref().filter(|(id, _)| *id == moving.id) else {
            return Some(match &self.local.obstacle {
                Some(obstacle) => self.fail(obstacle),
                None if moving.phase == MovePhase::Copying => MoverStep::Copy,
                None => self.fail(VolumeCause::CopyInterrupted),
            });
        };

        let is_stopping = moving.phase == MovePhase::Stopping;
        match transfer {
            Transfer::Copying {
                copied_bytes,
                total_bytes,
            } => self.report_progress(*copied_bytes, *total_bytes),
            Transfer::Copied if moving.phase == MovePhase::Copying => Some(self.advance(MovePhase::Copied)),
            Transfer::Copied => (is_stopping && self.have_users_stopped()).then_some(MoverStep::Finish),
            Transfer::Finishing => None,
            Transfer::Verified => {
                let are_all_locked = self.local.count_marks(moving) == moving.volumes.len();
                (is_stopping && are_all_locked).then(|| self.advance(MovePhase::Committed))
            }
            Transfer::Failed(error) => Some(self.fail(error)),
        }
    }

    fn have_users_stopped(&self) -> bool {
        let Self { state, moving, .. } = *self;
        let is_stopped = |container: &Container| {
            container.volume_handover() == Some(moving.id.as_str()) && container.is_old_instance_stopped()
        };
        if !moving
            .containers
            .keys()
            .all(|id| state.containers.get(id).is_some_and(is_stopped))
        {
            return false;
        }

        let tasks = state.services.tasks_where(|task| task.is_on(&moving.source));
        tasks
            .iter()
            .all(|task| task.has_ended() || task_volumes(state, task.task).is_disjoint(&moving.volumes))
    }

    /// `None` if the store has these numbers already.
    fn report_progress(&self, copied_bytes: u64, total_bytes: u64) -> Option<MoverStep> {
        if copied_bytes == self.moving.copied_bytes && total_bytes == self.moving.total_bytes {
            return None;
        }
        Some(self.write(|next| {
            next.copied_bytes = copied_bytes;
            next.total_bytes = total_bytes;
        }))
    }

    fn advance(&self, phase: MovePhase) -> MoverStep {
        self.write(|next| {
            next.phase = phase;
            next.copied_bytes = next.total_bytes;
        })
    }

    fn fail(&self, error: impl Fragment) -> MoverStep {
        let error = error.to_message();
        self.write(|next| {
            next.remedies = error.remedies().to_vec();
            next.error = error.into_text();
        })
    }

    fn write(&self, change: impl FnOnce(&mut VolumeMove)) -> MoverStep {
        let mut next = VolumeMove::clone(self.moving);
        change(&mut next);

        let key = keys::volume_move(&next.source);
        let mut writes = self.agent.new_transaction();
        writes.if_key_unchanged(key.clone(), Some(self.moving));
        if next.phase == MovePhase::Committed {
            writes.if_lease(&next.target, &next.target_lease);
        }
        MoverStep::Write(writes.set(key, &next).build())
    }
}
