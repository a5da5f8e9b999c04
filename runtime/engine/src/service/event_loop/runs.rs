//! What has become of a run: launched, failed, ended, cleaned up, removed.

use std::sync::Arc;
use std::time::Instant;

use berth_plan::Plan;

use super::EventLoop;
use crate::model::container::{Container, NetworkState, PublishedAt, Status};
use crate::model::error::{LaunchFailure, RecordError};
use crate::model::inputs::{Ended, Launched, Recorded};
use crate::model::lifecycle::{self, Phase};

impl EventLoop {
    pub(super) fn launch(&mut self, container: &Arc<Container>) {
        let place = self.check_joined(container);
        let place = match place.and_then(|()| self.choose_places(container)) {
            Ok(place) => place,
            Err(failure) => return self.launch_failed(&container.id, &failure),
        };
        self.note(&container.id, |container| container.run.place = Some(place));
        self.publish_names();
        if let Some(entry) = self.containers.get_mut(&container.id) {
            entry.early_exit = None;
        }
        let container = Arc::clone(&self.containers[&container.id].container);
        self.actions.launch(&container);
    }

    /// Has the lines of a container sent to whoever else wants them.
    pub(super) fn send_log(&self, id: &str) {
        let entry = &self.containers[id];
        self.actions.send_log(&entry.container, entry.run.subscribe());
    }

    /// What a launch will do to the host is on record before it does it, so that it can be undone after a crash. What
    /// cannot be put on record is not done. Nothing waits for the disk: after a power cut there is nothing to be undone.
    pub(super) fn planned(
        &mut self,
        id: &str,
        plan: Plan,
        ports: Vec<PublishedAt>,
    ) -> Result<Recorded, RecordError> {
        self.note(id, |container| {
            container.run.plan = Some(plan);
            container.run.launching = true;
            if let Some(place) = &mut container.run.place {
                place.ports = ports;
            }
        });
        let container = Arc::clone(&self.containers[id].container);
        self.records.offer(&container)?;
        // The disk takes it meanwhile: the answer to the start will not have to wait for that.
        self.when_written(|_| ());
        let places = container.run.place.iter().flat_map(NetworkState::addresses);
        let places = places.filter(|address| !address.is_own());
        let networks = places.filter_map(|address| self.networks.get(&address.network).cloned());
        let networks = networks.collect();
        Ok((container, networks))
    }

    pub(super) fn launched(&mut self, id: &str, launched: Launched) {
        if !self.containers.contains_key(id) {
            return;
        }
        if let Some(entry) = self.containers.get_mut(id) {
            entry.begun = Instant::now();
            entry.returning = None;
        }
        let restart_count = self.restarts(id, |restarts| restarts.count());
        // The next engine has it from the keeper; without one, what was to be started counts as started.
        self.update_unawaited(id, |container| {
            container.begin_run(launched.pid, launched.started_at);
            container.run.restart_count = restart_count;
        });
        self.containers[id].run.send_modify(|run| run.running = true);
        self.begin_rest(id);
        self.publish_registrations();
        self.refresh_links(id);
        self.step(id, lifecycle::Input::Launched);
        self.arm_probe(id);
        if let Some(exit) = self
            .containers
            .get_mut(id)
            .and_then(|entry| entry.early_exit.take())
        {
            self.exited(id, exit);
        }
    }

    pub(super) fn launch_failed(&mut self, id: &str, failure: &LaunchFailure) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        entry.failed = Some(failure.kind);
        entry.life.restarts().not_started();
        entry.life.restarts().set_fenced(self.actions.is_fenced(id));
        entry.returning = None;
        self.release_place(id);
        let saved = self.update(id, |container| {
            container.run.plan = None;
            container.run.launching = false;
            container.run.exit_code = failure.kind.exit_code();
            container.run.error.clone_from(&failure.message);
            if container.run.status == Status::Restarting {
                // There is no next start to wait for.
                container.run.status = Status::Exited;
            }
        });
        self.log_unsaved(id, saved);
        self.publish_registrations();
        // Whoever waits for the next exit of a container that never starts would wait for ever.
        self.containers[id].run.send_modify(|run| {
            run.exits += 1;
            run.exit_code = failure.kind.exit_code();
        });
        self.step(id, lifecycle::Input::LaunchFailed);
    }

    pub(super) fn exited(&mut self, id: &str, exit: Ended) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        if entry.life.phase() == Phase::Starting {
            entry.early_exit = Some(exit);
            return;
        }
        if entry.life.phase() != Phase::Running {
            return;
        }
        let duration = entry.age();
        entry.life.restarts().ended(exit.code, duration);
        entry
            .life
            .restarts()
            .set_fenced(exit.code != 0 && self.actions.is_fenced(id));
        // The end of the engine is no wish of the user's.
        let held = entry.life.restarts().is_held() && !self.closed;
        let (comes_back, by_itself) = (entry.life.comes_back(), entry.life.restarts().goes_on());
        if by_itself && !self.closed {
            self.damp_ends(id);
        }
        if comes_back && !self.closed {
            self.keep_place(id);
        }
        self.end_health(id);
        let saved = self.update(id, |container| {
            container.run.held = held;
            container.run.status = Status::Exited;
            container.run.pid = 0;
            container.run.paused = false;
            container.run.exit_code = exit.code;
            container.run.oom_killed = exit.oom_killed;
            container.run.finished_at = exit.finished_at;
        });
        self.log_unsaved(id, saved);
        self.publish_registrations();
        let entry = &self.containers[id];
        let container = Arc::clone(&entry.container);
        if exit.oom_killed {
            self.emit(&container, "oom", []);
        }
        self.emit(&container, "die", [("exitCode", exit.code.to_string())]);
        self.containers[id].run.send_modify(|run| {
            run.running = false;
            run.exits += 1;
            run.exit_code = exit.code;
        });
        self.step(id, lifecycle::Input::Exited);
    }

    /// It is found where it was, for as long as its next start takes.
    fn keep_place(&mut self, id: &str) {
        let registration = self.registration(&self.containers[id].container);
        if let Some(entry) = self.containers.get_mut(id) {
            // What stays out whatever becomes of it is no news either.
            let stays = entry.container.run.damped.is_some();
            entry.returning = registration
                .filter(|found| stays || found.is_found())
                .map(Arc::new);
            let exits = entry.run.borrow().exits + 1;
            self.actions.arm_return(id, exits);
        }
    }

    /// A killed container does not end: whoever waits for that is told why.
    pub(super) fn stuck(&mut self, id: &str, exits: u64, reason: String) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        if entry.life.phase() != Phase::Running || entry.run.borrow().exits != exits {
            return;
        }
        tracing::warn!(
            container = entry.container.name,
            reason,
            "a killed container does not end"
        );
        entry.stuck = reason;
        entry.drops_volumes = false;
        self.step(id, lifecycle::Input::Stuck);
    }

    /// A container that was to be started again takes too long: nobody is to be sent to where it was.
    pub(super) fn overdue(&mut self, id: &str, exits: u64) {
        if let Some(entry) = self.containers.get_mut(id)
            && entry.run.borrow().exits == exits
        {
            entry.returning = None;
        }
        self.publish_registrations();
    }

    pub(super) fn cleaned(&mut self, id: &str) {
        let Some(entry) = self.containers.get(id) else {
            return;
        };
        let container = Arc::clone(&entry.container);
        self.emit_endpoints(&container, "disconnect");
        self.emit_volumes(&container, "unmount");
        // The address is given away when its network is gone.
        self.update_unawaited(id, |container| {
            container.run.place = None;
            container.run.plan = None;
        });
        self.step(id, lifecycle::Input::Cleaned);
    }

    pub(super) fn hidden(&mut self, id: &str, done: bool) {
        if !self.containers.contains_key(id) {
            return;
        }
        if !done {
            self.note(id, |container| container.run.status = Status::Dead);
            if let Some(entry) = self.containers.get_mut(id) {
                entry.drops_volumes = false;
            }
            return self.step(id, lifecycle::Input::EraseFailed);
        }
        let entry = &self.containers[id];
        let container = Arc::clone(&entry.container);
        // Before its record: an end in between would leave them to nobody. Whoever waits for the removal finds them gone.
        if container.host_config.auto_remove || entry.drops_volumes {
            self.drop_anonymous(&container);
        }
        let removed = self.records.remove(id);
        self.log_unsaved(id, removed);
        let (actions, gone) = (self.actions.clone(), id.to_owned());
        self.when_written(move |written| actions.erase(&gone, written.is_err()));
        self.names.release(&container.name);
        self.execs.forget_container(id);
        self.emit(&container, "destroy", []);
        self.step(id, lifecycle::Input::Erased);
        if let Some(entry) = self.containers.remove(id) {
            entry.run.send_modify(|run| run.removed = true);
            self.announced.leave(entry.listed.is_some());
        }
    }

    fn release_place(&mut self, id: &str) {
        let place = self
            .containers
            .get(id)
            .and_then(|entry| entry.container.run.place.clone());
        for address in place.iter().flat_map(NetworkState::addresses) {
            self.networks.release(address);
        }
        self.note(id, |container| container.run.place = None);
    }
}
