//! What has become of a run: launched, failed, ended, cleaned up, removed.

use std::sync::Arc;
use std::time::Instant;

use berth_plan::Plan;

use super::EventLoop;
use crate::model::container::{Container, NetworkState, PortMapping, Status};
use crate::model::error::{LaunchFailure, RecordError};
use crate::model::inputs::{Launched, ProcessExit, Recorded};
use crate::model::lifecycle::{self, Phase};

impl EventLoop {
    pub(super) fn launch(&mut self, container: &Arc<Container>) {
        let network_state = self.check_joined(container);
        let network_state = match network_state.and_then(|()| self.prepare_network_state(container)) {
            Ok(network_state) => network_state,
            Err(failure) => return self.launch_failed(&container.id, &failure),
        };
        self.update_in_memory(&container.id, |container| {
            container.run.place = Some(network_state)
        });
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
        ports: Vec<PortMapping>,
    ) -> Result<Recorded, RecordError> {
        self.update_in_memory(id, |container| {
            container.run.plan = Some(plan);
            container.run.launching = true;
            if let Some(network_state) = &mut container.run.place {
                network_state.ports = ports;
            }
        });
        let container = Arc::clone(&self.containers[id].container);
        self.records.try_save(&container)?;
        // The disk takes it meanwhile: the answer to the start will not have to wait for that.
        self.when_written(|_| ());
        let endpoints = container.run.place.iter().flat_map(NetworkState::addresses);
        let endpoints = endpoints.filter(|address| !address.is_default_bridge());
        let networks = endpoints.filter_map(|address| self.networks.get(&address.network).cloned());
        let networks = networks.collect();
        Ok((container, networks))
    }

    pub(super) fn launched(&mut self, id: &str, launched: Launched) {
        if !self.containers.contains_key(id) {
            return;
        }
        if let Some(entry) = self.containers.get_mut(id) {
            entry.run_started = Instant::now();
            entry.retained_registration = None;
        }
        let restart_count = self.restarts(id, |restarts| restarts.count());
        // The next engine has it from the keeper; without one, what was to be started counts as started.
        self.update_without_sync(id, |container| {
            container.begin_run(launched.pid, launched.started_at);
            container.run.restart_count = restart_count;
        });
        self.containers[id].run.send_modify(|run| run.running = true);
        self.restart_uptime_timer(id);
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
        entry.lifecycle.restarts().record_failed_start();
        entry.lifecycle.restarts().set_fenced(self.actions.is_fenced(id));
        entry.retained_registration = None;
        self.release_addresses(id);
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

    pub(super) fn exited(&mut self, id: &str, exit: ProcessExit) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        if entry.lifecycle.phase() == Phase::Starting {
            entry.early_exit = Some(exit);
            return;
        }
        if entry.lifecycle.phase() != Phase::Running {
            return;
        }
        let duration = entry.age();
        entry.lifecycle.restarts().record_exit(exit.code, duration);
        entry
            .lifecycle
            .restarts()
            .set_fenced(exit.code != 0 && self.actions.is_fenced(id));
        // The end of the engine is no wish of the user's.
        let manually_stopped = entry.lifecycle.restarts().is_manually_stopped() && !self.closed;
        let (will_restart, by_policy) = (
            entry.lifecycle.will_restart(),
            entry.lifecycle.restarts().should_restart(),
        );
        if by_policy && !self.closed {
            self.damp_exits(id);
        }
        if will_restart && !self.closed {
            self.retain_registration(id);
        }
        self.stop_health_checks(id);
        let saved = self.update(id, |container| {
            container.run.held = manually_stopped;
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
    fn retain_registration(&mut self, id: &str) {
        let registration = self.registration(&self.containers[id].container);
        if let Some(entry) = self.containers.get_mut(id) {
            // What stays out whatever becomes of it is no news either.
            let is_damped = entry.container.run.damped.is_some();
            entry.retained_registration = registration
                .filter(|found| is_damped || found.is_found())
                .map(Arc::new);
            let exits = entry.run.borrow().exits + 1;
            self.actions.arm_registration_grace(id, exits);
        }
    }

    /// A killed container does not end: whoever waits for that is told why.
    pub(super) fn stuck(&mut self, id: &str, exits: u64, reason: String) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        if entry.lifecycle.phase() != Phase::Running || entry.run.borrow().exits != exits {
            return;
        }
        tracing::warn!(
            container = entry.container.name,
            reason,
            "a killed container does not end"
        );
        entry.stuck_reason = reason;
        entry.drops_volumes = false;
        self.step(id, lifecycle::Input::Stuck);
    }

    /// A container that was to be started again takes too long: nobody is to be sent to where it was.
    pub(super) fn expire_retained_registration(&mut self, id: &str, exits: u64) {
        if let Some(entry) = self.containers.get_mut(id)
            && entry.run.borrow().exits == exits
        {
            entry.retained_registration = None;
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
        self.update_without_sync(id, |container| {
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
            self.update_in_memory(id, |container| container.run.status = Status::Dead);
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
        let (actions, removed_id) = (self.actions.clone(), id.to_owned());
        self.when_written(move |written| actions.erase(&removed_id, written.is_err()));
        self.names.release(&container.name);
        self.execs.forget_container(id);
        self.emit(&container, "destroy", []);
        self.step(id, lifecycle::Input::Erased);
        if let Some(entry) = self.containers.remove(id) {
            entry.run.send_modify(|run| run.removed = true);
            self.announced.record_removal(entry.listed.is_some());
        }
    }

    fn release_addresses(&mut self, id: &str) {
        let network_state = self
            .containers
            .get(id)
            .and_then(|entry| entry.container.run.place.clone());
        for address in network_state.iter().flat_map(NetworkState::addresses) {
            self.networks.release(address);
        }
        self.update_in_memory(id, |container| container.run.place = None);
    }
}
