//! The I/O loop of a host's mover, and the copy between two disks.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_cluster_model::volumes::VolumeMove;
use berth_cluster_model::volumes::mover::{LocalVolumes, Mark, MoverStep, Transfer, plan_steps};

use super::disk::{Disk, Volume};
use crate::services::bugs::ServiceBug;
use crate::services::engine::Engine;
use crate::services::requests::Origin;
use crate::services::world::{Host, World};
use crate::world::host_index;

/// How long a target waits for its view to show the move. Then the copy fails.
const ACCEPT_TIMEOUT_MS: u64 = 10_000;
/// The state of a transfer until its target has accepted it.
const CONNECTING: Transfer = Transfer::Copying {
    copied_bytes: 0,
    total_bytes: 0,
};
/// The state of a transfer during the live passes.
const HALF_COPIED: Transfer = Transfer::Copying {
    copied_bytes: 1,
    total_bytes: 2,
};

/// The sending side of a copy.
#[derive(Debug)]
struct Sender {
    moving: Arc<VolumeMove>,
    transfer: Transfer,
    /// When the work in progress ends, unless it is held up.
    due: u64,
}

#[derive(Debug, Default)]
pub(in crate::services) struct Mover {
    sender: Option<Sender>,
    /// The rest of the last plan. One step runs per tick at most, so a fault can fall between any two.
    steps: VecDeque<MoverStep>,
    /// The host's outgoing move at the time of that plan.
    planned_move: Option<Arc<VolumeMove>>,
}

impl Mover {
    pub(in crate::services) fn transfer(&self) -> Option<&Transfer> {
        self.sender.as_ref().map(|sender| &sender.transfer)
    }
}

fn mark_of(moving: &VolumeMove, is_incoming: bool) -> Mark {
    Mark {
        move_id: moving.id.clone(),
        is_incoming,
    }
}

/// The scheduler has made the move from a status that may be outdated.
fn check_members(engine: &Engine, moving: &VolumeMove) -> Result<(), String> {
    if let Some(name) = moving
        .volumes
        .iter()
        .find(|name| !engine.disk.volumes.contains_key(*name))
    {
        return Err(format!("no such volume: {name}"));
    }
    for (id, mounts) in engine.disk.users(&moving.volumes) {
        let follows = moving.containers.contains_key(id) && mounts.values().all(|name| moving.volumes.contains(name));
        if !follows && !engine.tasks.contains_key(id.as_str()) {
            return Err(format!("container {id} does not move with its volumes"));
        }
    }
    Ok(())
}

fn lock_volumes(engine: &mut Engine, moving: &VolumeMove) -> Result<(), String> {
    check_members(engine, moving)?;
    if let Some((id, _)) = engine
        .disk
        .users(&moving.volumes)
        .find(|(id, _)| engine.has_process(id))
    {
        return Err(format!("container {id} still runs"));
    }
    for name in &moving.volumes {
        engine.disk.set_mark(name, Some(mark_of(moving, false)));
    }
    Ok(())
}

impl Host {
    /// Whether the mover has yet to undo a mark. Starts and incoming copies wait for that.
    pub(in crate::services) fn has_aborted_move(&self) -> bool {
        self.engine
            .disk
            .marks()
            .any(|(_, mark)| !self.daemon.view.needs_marks(&mark.move_id))
    }

    fn local_volumes(&self) -> LocalVolumes {
        let (marks, sender) = (self.engine.disk.marks(), self.daemon.mover.sender.as_ref());
        LocalVolumes {
            marks: marks.map(|(name, mark)| (name.clone(), mark.clone())).collect(),
            transfer: sender.map(|sender| (sender.moving.id.clone(), sender.transfer.clone())),
            obstacle: None,
        }
    }
}

impl World {
    pub(in crate::services) fn run_mover(&mut self, host: usize) {
        self.advance_transfer(host);
        let machine = &self.hosts[host];
        if machine.daemon.awaits(&Origin::Mover) {
            return;
        }
        if machine.daemon.mover.steps.is_empty() {
            let view = self.mover_view(host);
            let mut names = view
                .volume_moves
                .get(&machine.id)
                .into_iter()
                .flat_map(|one| &one.volumes);
            let local = LocalVolumes {
                obstacle: names.find_map(|name| Some(self.check_source(host, name)?.describe(name).into())),
                ..machine.local_volumes()
            };
            let steps = plan_steps(&view, machine.agent(), &local);
            let planned_move = view.volume_moves.get(&machine.id).map(|one| Arc::clone(&one.value));
            let mover = &mut self.hosts[host].daemon.mover;
            (mover.steps, mover.planned_move) = (steps.into(), planned_move);
        }
        if self.percent_chance(70)
            && let Some(step) = self.hosts[host].daemon.mover.steps.pop_front()
        {
            self.run_mover_step(host, &step);
        }
    }

    fn run_mover_step(&mut self, host: usize, step: &MoverStep) {
        let Host { daemon, engine, .. } = &mut self.hosts[host];
        match step {
            MoverStep::Write(transaction) => return self.send(host, Origin::Mover, transaction.clone()),
            MoverStep::Copy => {
                let moving = daemon.mover.planned_move.clone().expect("a move to copy");
                let transfer = check_members(engine, &moving).map_or_else(failed, |()| CONNECTING);
                let due = self.now + self.rng.u64(..200);
                daemon.mover.sender = Some(Sender { moving, transfer, due });
            }
            MoverStep::Finish => {
                let sender = daemon.mover.sender.as_mut().expect("a transfer to finish");
                sender.transfer = lock_volumes(engine, &sender.moving).map_or_else(failed, |()| Transfer::Finishing);
                sender.due = self.now + self.rng.u64(..400);
            }
            MoverStep::Cancel => daemon.mover.sender = None,
            MoverStep::SetAside(name) => engine.disk.set_aside(name),
            // A restore has set it aside since the plan.
            MoverStep::Unmark(name) if !engine.disk.volumes.contains_key(name) => {}
            MoverStep::Unmark(name) => engine.disk.set_mark(name, None),
            MoverStep::Discard(name) => drop(engine.disk.volumes.remove(name)),
        }
        daemon.is_notified = true;
        self.log("mover steps", format_args!("h{host} {step:?}"));
        self.record(self.check_copies());
    }

    fn advance_transfer(&mut self, host: usize) {
        let slot = &mut self.hosts[host].daemon.mover.sender;
        let Some(mut sender) = slot.take_if(|sender| sender.due <= self.now) else {
            return;
        };
        if let Some(result) = self.continue_copy(host, &sender) {
            sender.transfer = result.unwrap_or_else(failed);
            sender.due = self.now + self.rng.u64(..800);
            self.log("transfer steps", format_args!("h{host} {:?}", sender.transfer));
        }
        self.hosts[host].daemon.mover.sender = Some(sender);
    }

    /// Returns the transfer's next state; `None` while it is idle or held up.
    fn continue_copy(&mut self, source: usize, sender: &Sender) -> Option<Result<Transfer, String>> {
        let (moving, target) = (&*sender.moving, host_index(&sender.moving.target));
        let receiver = &self.hosts[target];
        let is_expected = receiver.daemon.view.volume_move(&moving.id).is_some() && !receiver.has_aborted_move();
        Some(match &sender.transfer {
            Transfer::Copied | Transfer::Verified | Transfer::Failed(_) => return None,
            _ if self.now < receiver.partitioned_until.max(self.hosts[source].partitioned_until) => return None,
            _ if receiver.agent().lease != moving.target_lease => Err("connection reset".to_owned()),
            _ if self.now < receiver.engine.disk.full_until => Err("not enough space".to_owned()),
            Transfer::Finishing if self.bug == Some(ServiceBug::LastPass) => Ok(Transfer::Verified),
            Transfer::Finishing => self.copy_contents(moving).map(|()| Transfer::Verified),
            Transfer::Copying { copied_bytes: 1.., .. } => self.copy_contents(moving).map(|()| Transfer::Copied),
            Transfer::Copying { .. } if is_expected => self.create_incoming(moving).map(|()| HALF_COPIED),
            Transfer::Copying { .. } if self.now < sender.due + ACCEPT_TIMEOUT_MS => return None,
            Transfer::Copying { .. } => Err("the target does not know the move".to_owned()),
        })
    }

    fn create_incoming(&mut self, moving: &VolumeMove) -> Result<(), String> {
        let Disk { volumes, unmounted, .. } = &mut self.hosts[host_index(&moving.target)].engine.disk;
        for name in &moving.volumes {
            if unmounted.contains_key(name) {
                return Err(format!("the disk of {name} is missing"));
            }
            if volumes.contains_key(name) {
                return Err(format!("volume {name} exists"));
            }
            let mark = Some(mark_of(moving, true));
            volumes.insert(
                name.clone(),
                Volume {
                    mark,
                    ..Volume::default()
                },
            );
        }
        Ok(())
    }

    fn copy_contents(&mut self, moving: &VolumeMove) -> Result<(), String> {
        for name in &moving.volumes {
            let mut contents = self.hosts[host_index(&moving.source)].engine.disk.volumes[name].clone();
            contents.mark = Some(mark_of(moving, true));
            match self.hosts[host_index(&moving.target)].engine.disk.volumes.get_mut(name) {
                Some(copy) if copy.mark == contents.mark => *copy = contents,
                Some(_) | None => return Err(format!("the target has discarded volume {name}")),
            }
        }
        Ok(())
    }
}

fn failed(error: String) -> Transfer {
    Transfer::Failed(error.into())
}
