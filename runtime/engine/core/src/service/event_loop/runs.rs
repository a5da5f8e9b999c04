//! Handles run events: launched, launch failed, exited, cleaned up and removed.

use std::sync::Arc;
use std::time::Instant;

use berth_plan::Plan;
use berth_wire::reasons::Reason;

use super::EventLoop;
use crate::host::memory_kills::read_counter;
use crate::model::clock;
use crate::model::container::{Container, Ending, NetworkState, PortMapping, Status};
use crate::model::error::{LaunchFailure, RecordError};
use crate::model::health::HealthStatus;
use crate::model::inputs::{AfterClaim, LaunchedContainer, PersistedLaunch, ProcessExit};
use crate::model::lifecycle::{self, Phase};
use crate::model::registration::InstanceState;

/// A run below this has had at most four samples of its memory.
const SHORT_RUN_NANOS: i64 = 60 * clock::NANOS_PER_SECOND;

impl EventLoop {
    pub(super) fn launch(&mut self, container: &Arc<Container>) {
        let requests = self.networks.missing_claims(container);
        if requests.is_empty() {
            self.launch_with_addresses(container);
        } else {
            self.actions
                .claim_addresses(container.id.clone(), requests, AfterClaim::Start);
        }
    }

    /// Launches a container that has all its overlay addresses.
    pub(super) fn launch_with_addresses(&mut self, container: &Container) {
        let network_state = self.check_namespace_owners_running(container);
        let network_state = match network_state.and_then(|()| self.prepare_network_state(container)) {
            Ok(network_state) => network_state,
            Err(failure) => return self.on_launch_failed(&container.id, &failure),
        };

        let is_automatic = self.containers[&container.id].lifecycle.is_automatic();
        self.update_in_memory(&container.id, |container| {
            container.run.place = Some(network_state);
            container.run.is_automatic = is_automatic;
        });
        self.update_dns_table();
        if let Some(entry) = self.containers.get_mut(&container.id) {
            entry.early_exit = None;
        }

        let container = Arc::clone(&self.containers[&container.id].container);
        let overlays = self.overlays_of(&container);
        if overlays.is_empty() {
            self.actions.launch(&container);
        } else {
            self.sync_attachments();
            self.actions.launch_in_overlays(container, overlays);
        }
    }

    /// Starts forwarding a container's log, if its log driver requires it.
    pub(super) fn start_log_forwarding(&self, id: &str) {
        let entry = &self.containers[id];
        self.actions
            .start_log_forwarding(&entry.container, entry.run.subscribe());
    }

    /// Records a starting container's host setup steps before they run, so that they can be undone after a
    /// crash. A failed write aborts the start. Does not wait for an fsync, since after a power loss there is
    /// nothing to undo.
    pub(super) fn persist_launch_plan(
        &mut self,
        id: &str,
        plan: Plan,
        ports: Vec<PortMapping>,
    ) -> Result<PersistedLaunch, RecordError> {
        self.update_in_memory(id, |container| {
            container.run.plan = Some(plan);
            // A cgroup that could not be removed still has the kills of an earlier run.
            container.run.kills.counter = Some(read_counter(container).unwrap_or_default());
            container.run.launching = true;
            if let Some(network_state) = &mut container.run.place {
                network_state.ports = ports;
            }
        });
        let container = Arc::clone(&self.containers[id].container);
        self.records.try_save(&container)?;
        // Fsync the container's record in parallel with the launch, so that the reply to the start request
        // need not wait for it.
        self.run_when_durable(|_| ());

        let endpoints = container.run.place.iter().flat_map(NetworkState::addresses);
        let endpoints = endpoints.filter(|address| !address.is_default_bridge());
        let networks = endpoints.filter_map(|address| self.networks.get(&address.network).cloned());
        let networks = networks.collect();
        Ok((container, networks))
    }

    pub(super) fn on_launched(&mut self, id: &str, launched: LaunchedContainer) {
        if !self.containers.contains_key(id) {
            return;
        }
        if let Some(entry) = self.containers.get_mut(id) {
            entry.run_started = Instant::now();
            entry.retained_registration = None;
        }

        let restart_count = self.with_restart_state(id, |restarts| restarts.count());
        // Skip the fsync. After a restart, the engine gets this state from the keeper. If
        // the keeper is gone too, it assumes that a container recorded as launching did start.
        self.update_without_sync(id, |container| {
            container.begin_run(launched.pid, launched.started_at);
            container.run.restart_count = restart_count;
        });

        self.containers[id].run.send_modify(|run| run.running = true);
        self.restart_uptime_timer(id);
        self.watch_memory_kills(id);
        self.actions.shared.meter.begin_run(id);
        self.publish_registrations();
        self.refresh_linked_hosts_files(id);
        self.step_lifecycle(id, lifecycle::Input::Launched);
        self.schedule_probe(id);
        self.await_self_registration(id);
        if let Some(exit) = self.containers.get_mut(id).and_then(|entry| entry.early_exit.take()) {
            self.on_exited(id, exit);
        } else {
            self.restart_network_followers(id);
        }
    }

    /// Records a failed start, releases the container's addresses and lets the lifecycle decide about a retry.
    pub(super) fn on_launch_failed(&mut self, id: &str, failure: &LaunchFailure) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };

        entry.launch_failure = Some(Box::new(failure.clone()));
        entry.lifecycle.restart_state_mut().record_failed_start();
        let waits_for_data = entry.lifecycle.retries_launch() && failure.message.reason() == Some(&Reason::AwaitsData);
        let is_blocked = waits_for_data || self.actions.restarts_after_fencing(id);
        entry.lifecycle.restart_state_mut().set_fenced(is_blocked);
        entry.retained_registration = None;

        self.release_addresses(id);
        let saved = self.update_and_save(id, |container| {
            container.run.plan = None;
            container.run.launching = false;
            container.run.exit_code = failure.kind.exit_code();
            failure.message.text().clone_into(&mut container.run.error);
            failure.message.remedies().clone_into(&mut container.run.remedies);
            if container.run.status == Status::Restarting {
                // The restart attempt failed, so the container no longer counts as restarting.
                container.run.status = Status::Exited;
            }
        });
        self.log_save_error(id, saved);
        self.publish_registrations();

        // Count a failed launch as an exit, or `wait --condition next-exit` would hang forever.
        self.containers[id].run.send_modify(|run| {
            run.exits += 1;
            run.exit_code = failure.kind.exit_code();
        });
        self.step_lifecycle(id, lifecycle::Input::LaunchFailed);
    }

    /// Records the exit of a container's process, publishes it, and lets the lifecycle begin the cleanup.
    pub(super) fn on_exited(&mut self, id: &str, exit: ProcessExit) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        if entry.lifecycle.phase() == Phase::Starting {
            // The process was faster than the report of its launch. `on_launched` handles the exit.
            entry.early_exit = Some(exit);
            return;
        }
        if entry.lifecycle.phase() != Phase::Running {
            return;
        }

        self.actions.shared.keys.stop(id);
        let duration = entry.uptime_nanos();
        entry.lifecycle.restart_state_mut().record_exit(exit.code, duration);
        let was_killed_at_deadline = exit.code != 0 && self.actions.is_past_kill_deadline(id);
        let awaits_lease = was_killed_at_deadline && self.actions.restarts_after_fencing(id);
        entry.lifecycle.restart_state_mut().set_fenced(awaits_lease);

        // A container that is stopped by engine shutdown does not count as manually stopped for its restart policy.
        let manually_stopped = entry.lifecycle.restart_state_mut().is_manually_stopped() && !self.closed;
        let will_restart = entry.lifecycle.will_restart();
        let restarts_by_policy = entry.lifecycle.restart_state_mut().should_restart();
        let ending = if self.closed || was_killed_at_deadline {
            Ending::Intended
        } else if restarts_by_policy {
            Ending::Restarted
        } else if exit.code != 0 && !manually_stopped {
            Ending::FailedForGood
        } else {
            Ending::Intended
        };
        if restarts_by_policy && !self.closed {
            self.damp_crash_loop(id);
        }
        if will_restart && !self.closed {
            self.retain_registration(id);
        }
        if !(manually_stopped || will_restart || was_killed_at_deadline || self.closed) {
            self.actions.note_own_exit(&self.containers[id].container, exit.code);
        }

        self.meter_exit(id, ending, duration);
        self.stop_health_checks(id);
        let mut new_kills = 0;
        let saved = self.update_and_save(id, |container| {
            container.run.held = manually_stopped;
            container.run.status = Status::Exited;
            container.run.pid = 0;
            container.run.paused = false;
            container.run.exit_code = exit.code;
            container.run.finished_at = exit.finished_at;
            container.run.count_exit(ending, duration);
            let counter = read_counter(container);
            new_kills = container.run.count_final_kills(counter, exit.oom_killed);
        });
        self.log_save_error(id, saved);
        self.publish_registrations();

        self.report_memory_kills(id, new_kills, exit.finished_at);
        let container = Arc::clone(&self.containers[id].container);
        self.emit(&container, "die", [("exitCode", exit.code.to_string())]);
        self.containers[id].run.send_modify(|run| {
            run.running = false;
            run.exits += 1;
            run.exit_code = exit.code;
        });
        self.step_lifecycle(id, lifecycle::Input::Exited);
    }

    /// A task is not restarted, but replaced. So its failure counts, and its stop for a failing health check.
    fn meter_exit(&self, id: &str, ending: Ending, run_nanos: i64) {
        let container = &self.containers[id].container;
        let health = container.run.health.as_ref().map(|health| health.status);
        let has_failed = ending == Ending::FailedForGood || health == Some(HealthStatus::Unhealthy);
        let is_restart = ending == Ending::Restarted || (container.task_id().is_some() && has_failed);

        let read = |container: &Container| self.actions.load(container);
        let shared = &self.actions.shared;
        let group = (run_nanos < SHORT_RUN_NANOS).then(|| self.actions.cgroup_path(container));
        let read_peak = || shared.launcher.memory_peak(group.as_ref()?);
        shared.meter.end_run(container, is_restart, &read, &read_peak);
    }

    /// Keeps the container's document while it restarts, so that its history shows no stop. Its keys go at once.
    fn retain_registration(&mut self, id: &str) {
        let mut registration = self.registration(&self.containers[id].container);
        if let Some(entry) = self.containers.get_mut(id) {
            // One that flaps keeps its state, so that its document is not rewritten on every restart.
            if let Some(ended) = registration.as_mut().filter(|_| entry.container.run.damped.is_none()) {
                ended.state = InstanceState::Starting;
                ended.reason = "it is started again".to_owned();
                ended.since = clock::render(clock::now());
            }
            entry.retained_registration = registration.map(Arc::new);
            let exits = entry.run.borrow().exits + 1;
            self.actions.schedule_deregistration(id, exits);
        }
    }

    /// Handles a container that was killed but has not exited: fails the requests waiting for it with `reason`.
    pub(super) fn on_process_stuck(&mut self, id: &str, exits: u64, reason: String) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        if entry.lifecycle.phase() != Phase::Running || entry.run.borrow().exits != exits {
            return;
        }
        tracing::warn!(
            container = entry.container.name,
            reason,
            "a killed container has not exited"
        );
        entry.stuck_reason = reason;
        entry.drops_volumes = false;
        self.step_lifecycle(id, lifecycle::Input::Stuck);
    }

    /// Removes a container from service discovery because its restart is taking too long.
    pub(super) fn expire_retained_registration(&mut self, id: &str, exits: u64) {
        if let Some(entry) = self.containers.get_mut(id)
            && entry.run.borrow().exits == exits
        {
            entry.retained_registration = None;
        }
        self.publish_registrations();
    }

    pub(super) fn on_cleaned_up(&mut self, id: &str) {
        let Some(entry) = self.containers.get(id) else {
            return;
        };
        let container = Arc::clone(&entry.container);
        self.emit_network_events(&container, "disconnect");
        self.emit_volume_events(&container, "unmount");
        // The container's IP addresses are released later, when `Input::Disconnected` reports that its
        // interfaces are gone.
        self.update_without_sync(id, |container| {
            container.run.place = None;
            container.run.plan = None;
        });
        self.step_lifecycle(id, lifecycle::Input::Cleaned);
    }

    /// Completes a container's removal. If its directory was not renamed (`done` is false), the container becomes dead.
    pub(super) fn on_dir_renamed_for_deletion(&mut self, id: &str, done: bool) {
        if !self.containers.contains_key(id) {
            return;
        }

        if !done {
            self.update_in_memory(id, |container| container.run.status = Status::Dead);
            if let Some(entry) = self.containers.get_mut(id) {
                entry.drops_volumes = false;
            }
            return self.step_lifecycle(id, lifecycle::Input::EraseFailed);
        }

        let entry = &self.containers[id];
        let container = Arc::clone(&entry.container);
        // Remove anonymous volumes before the container's record, or a crash in between would leak them. This
        // also removes them before the client gets its reply.
        if container.host_config.auto_remove || entry.drops_volumes {
            self.remove_anonymous_volumes(&container);
        }
        if let Some(gate) = &self.actions.shared.gate {
            gate.on_container_removed(id);
        }
        let removed = self.records.remove(id);
        self.log_save_error(id, removed);
        let actions = self.actions.clone();
        let removed_id = id.to_owned();
        self.run_when_durable(move |written| {
            let has_record = written.is_err();
            actions.delete_container_dir(&removed_id, has_record);
        });

        self.names.release(&container.name);
        self.execs.remove_for_container(id);
        self.emit(&container, "destroy", []);
        self.step_lifecycle(id, lifecycle::Input::Erased);
        if let Some(entry) = self.containers.remove(id) {
            entry.run.send_modify(|run| run.removed = true);
            self.registration_tracker
                .record_removal(entry.published_registration.is_some());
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
