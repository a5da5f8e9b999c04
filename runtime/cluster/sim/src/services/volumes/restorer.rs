//! The I/O loop of a host's restores, and the effect of each step on its engine.

use std::collections::{BTreeSet, VecDeque};

use berth_cluster_model::volumes::mover::Mark;
use berth_cluster_model::volumes::restores::restorer::{
    Download, LocalRestores, RestoreStep, RunningUser, is_involved, plan_steps,
};
use berth_wire::ids::CopyId;

use super::disk::Volume;
use crate::services::engine::end_container;
use crate::services::requests::Origin;
use crate::services::world::{Host, World};

/// The restorer needs an ID for every volume. This stands in for an empty or incoming one, and matches no record.
const UNRECORDED_COPY: &str = "unrecorded";

#[derive(Debug, Default)]
pub(in crate::services) struct Restorer {
    /// Only the fields that the daemon remembers are set.
    memory: LocalRestores,
    /// The rest of the last plan. One step runs per tick at most, so a fault can fall between any two.
    steps: VecDeque<(String, RestoreStep)>,
}

impl Host {
    fn local_restores(&self) -> LocalRestores {
        let disk = &self.engine.disk;
        let running = disk
            .mounts
            .iter()
            .filter(|(id, _)| self.engine.has_process(id))
            .map(|(id, mounts)| {
                (
                    id.clone(),
                    RunningUser {
                        volumes: mounts.values().cloned().collect(),
                        is_paused: false,
                    },
                )
            });
        let copy_of = |volume: &Volume| volume.copy.clone().unwrap_or_else(|| CopyId::new(UNRECORDED_COPY));
        LocalRestores {
            staged: disk.staged.keys().cloned().collect(),
            copies: disk
                .volumes
                .iter()
                .map(|(name, one)| (name.clone(), copy_of(one)))
                .collect(),
            running: running.collect(),
            ..self.daemon.restorer.memory.clone()
        }
    }
}

impl World {
    pub(in crate::services) fn run_restorer(&mut self, host: usize) {
        if let Some((id, Download::Running(_))) = self.hosts[host].daemon.restorer.memory.download.clone()
            && self.happens_every(500)
        {
            let result = self
                .download(host, &id)
                .unwrap_or_else(|| Download::Failed("restic has failed".into()));
            self.hosts[host].daemon.restorer.memory.download = Some((id, result));
        }
        let machine @ Host { id, daemon, engine, .. } = &self.hosts[host];
        if daemon.awaits(&Origin::Restorer) {
            return;
        }
        if daemon.restorer.steps.is_empty() && (is_involved(&daemon.view, id) || !engine.disk.staged.is_empty()) {
            let steps = plan_steps(&self.restorer_view(host), machine.agent(), &machine.local_restores());
            self.hosts[host].daemon.restorer.steps = steps.into();
        }
        if self.percent_chance(70)
            && let Some((id, step)) = self.hosts[host].daemon.restorer.steps.pop_front()
        {
            if let RestoreStep::Write(transaction) = step {
                return self.send(host, Origin::Restorer, transaction);
            }
            let result = self.run_restore_step(host, &id, &step);
            self.log("restore steps", format_args!("h{host} {id} {step:?}: {result:?}"));
            let daemon = &mut self.hosts[host].daemon;
            daemon.is_notified = true;
            daemon.restorer.memory.errors.remove(&id);
            daemon
                .restorer
                .memory
                .errors
                .extend(result.err().map(|error| (id, error.into())));
            self.record(self.check_copies());
        }
    }

    /// `None` after a fault, or if retention has removed the snapshot meanwhile.
    fn download(&mut self, host: usize, id: &str) -> Option<Download> {
        let Host { daemon, engine, .. } = &mut self.hosts[host];
        for (name, restored) in &daemon.view.restores.all.get(id)?.volumes {
            let volume = Volume {
                writes: self.repository.files.get(&restored.snapshot)?[&restored.saved_name].clone(),
                copy: restored.copy.clone(),
                restored_from: restored.saved_copy.clone(),
                ..Volume::default()
            };
            engine.disk.staged.get_mut(id)?.insert(name.clone(), volume);
        }
        (!self.has_fault(10)).then_some(Download::Verified)
    }

    fn run_restore_step(&mut self, host: usize, id: &str, step: &RestoreStep) -> Result<(), String> {
        let Host { daemon, engine, .. } = &mut self.hosts[host];
        let memory = &mut daemon.restorer.memory;
        match step {
            RestoreStep::Write(_) => unreachable!("writes go to the store"),
            RestoreStep::Download => {
                engine.disk.staged.insert(id.to_owned(), [].into());
                memory.download = Some((id.to_owned(), Download::Running(0)));
            }
            RestoreStep::Cancel => memory.download = None,
            RestoreStep::Discard => drop(engine.disk.staged.remove(id)),
            RestoreStep::Stop(containers) => {
                for container in containers {
                    match engine.tasks.get_mut(container.as_str()) {
                        Some(task) => end_container(task, 0),
                        None => engine.placed.stop(container),
                    }
                }
            }
            RestoreStep::SetAside(names) => return self.give_up_volumes(host, id, names),
            RestoreStep::Install(names) => {
                let (name, disk) = (&names[0], &mut engine.disk);
                if disk.volumes.contains_key(name) {
                    return Err(format!("volume {name} exists"));
                }
                let mut volume = disk
                    .staged
                    .get_mut(id)
                    .and_then(|all| all.remove(name))
                    .ok_or("nothing is staged")?;
                volume.dataset = Some(self.history.volumes.add_dataset(volume.writes.clone()));
                disk.remove(name);
                disk.volumes.insert(name.clone(), volume);
            }
            RestoreStep::Resume(containers) => {
                memory.resumed.insert(id.to_owned(), "".into());
                let restore = daemon.view.restores.all[id].clone();
                self.save_succession(&restore);
                let results = Vec::from_iter(containers.iter().map(|(one, _)| self.start_container(host, one)));
                return results.into_iter().collect();
            }
        }
        Ok(())
    }

    /// Marks the volumes, or renames one that is marked, so that a fault can interrupt the step.
    fn give_up_volumes(&mut self, host: usize, id: &str, names: &BTreeSet<String>) -> Result<(), String> {
        let engine = &mut self.hosts[host].engine;
        if let Some((user, _)) = engine.disk.users(names).find(|(user, _)| engine.has_process(user)) {
            return Err(format!("container {user} still runs"));
        }
        for name in names {
            match &mut engine.disk.volumes.get_mut(name).ok_or("no such volume")?.mark {
                Some(mark) if mark.move_id != id => return Err(format!("volume {name} is moving")),
                Some(_) => {
                    let copy = engine.disk.volumes[name].copy.clone();
                    engine.disk.set_aside(name);
                    self.check_set_aside(id, copy);
                    break;
                }
                unmarked @ None => {
                    *unmarked = Some(Mark {
                        move_id: id.to_owned(),
                        is_incoming: false,
                    })
                }
            }
        }
        Ok(())
    }
}
