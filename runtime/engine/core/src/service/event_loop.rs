//! The event loop that owns all containers: handles inputs one at a time, writes records and starts actions.
//!
//! ```text
//!   requests, process exits, action results ──────────► input ──► lifecycle ───► effects
//!                                                                                  │
//!         responses wait until records are flushed ◄── records ◄───────────────────┤
//!                             result, as a new input ◄── action on a thread ◄──────┘
//! ```
//!
//! Slow work runs elsewhere and reports back as an input, so no request waits for another container.
//! Per-container locks would not do: names, networks, links and ports span containers, so changes would need
//! several locks in the right order.

mod configure;
mod create;
mod dns;
mod drain;
mod endpoints;
mod entries;
mod exec;
mod health;
mod links;
mod memory_kills;
mod networks;
mod overlays;
mod registrations;
mod replies;
mod runs;
mod self_registration;
mod sharing;
mod steps;
mod update;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, watch};

use crate::host::actions::Actions;
use crate::host::proc;
use crate::host::random::random_bytes;
use crate::model::container::{Container, NetworkState, RunState, Status};
use crate::model::damping::{FlapDamping, ShortRuns};
use crate::model::error::{Failure, LaunchFailure, RecordError};
use crate::model::execs::Execs;
use crate::model::inputs::{Command, Input, ProcessExit, Reply};
use crate::model::lifecycle::{self, Lifecycle, Outcome, Phase, Ticket};
use crate::model::names::Names;
use crate::model::networks::Networks;
use crate::model::registration::{LastRegistrationWrite, Registration, Registrations};
use crate::model::restart::Policy;
use crate::service::events::Events;
use crate::service::records::Records;
pub(crate) use dns::DnsState;
pub(crate) use entries::ContainerTable;
pub(crate) use overlays::OverlayState;
pub(crate) use registrations::RegistrationTracker;
pub(crate) use replies::PendingReplies;

/// Maximum number of inputs per group commit. A reply waits for the rest of its batch.
const MAX_INPUTS_PER_FLUSH: usize = 64;

/// The event loop's state.
#[derive(Debug)]
pub(crate) struct EventLoop {
    pub(crate) containers: ContainerTable,
    pub(crate) names: Names,
    pub(crate) execs: Execs,
    pub(crate) networks: Networks,
    pub(crate) records: Records,
    pub(crate) actions: Actions,
    pub(crate) events: Arc<Events>,
    pub(crate) registrations: watch::Sender<Registrations>,
    /// The result of the latest attempt to write the service registrations to the store.
    pub(crate) confirmed: watch::Receiver<LastRegistrationWrite>,
    /// The replies to lifecycle requests whose outcome the container's state machine has not reported yet.
    pub(crate) lifecycle_replies: HashMap<Ticket, Reply<Outcome>>,
    /// Replies waiting for the next fsync.
    pub(crate) pending_replies: PendingReplies,
    pub(crate) last_ticket: Ticket,
    /// Whether the engine is shutting down, so that nothing may be created or started.
    pub(crate) closed: bool,
    /// The state last published to the DNS resolvers.
    pub(crate) dns_state: DnsState,
    pub(crate) overlays: OverlayState,
    /// Bookkeeping for publishing the containers' service discovery registrations.
    pub(crate) registration_tracker: RegistrationTracker,
    /// Whether the timer for a delayed flush of the records (`RecordsDue`) is running.
    pub(crate) records_due: bool,
    /// The IDs of the containers with kills for memory that are not saved yet.
    pub(crate) unsaved_kills: BTreeSet<String>,
}

/// The event loop's in-memory state for one container.
#[derive(Debug)]
pub(crate) struct ContainerEntry {
    pub(crate) container: Arc<Container>,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) run: watch::Sender<RunState>,
    /// Whether the container is still queued to be started as part of engine startup.
    pub(crate) is_due: bool,
    /// A process exit that was reported before `Launched`. It is kept here until `Launched` has been handled.
    pub(crate) early_exit: Option<ProcessExit>,
    /// The last launch failure, for the clients waiting on that launch. The record does not keep its kind.
    pub(crate) launch_failure: Option<Box<LaunchFailure>>,
    /// Why the killed container has not exited, if it is stuck.
    pub(crate) stuck_reason: String,
    /// Monotonic start time of the current run, unaffected by wall clock jumps.
    pub(crate) run_started: Instant,
    /// The container's uptime when the current probe started, in nanoseconds.
    pub(crate) probed_at: i64,
    /// Generation number of health probes, used to ignore stale results.
    pub(crate) probe_generation: u64,
    /// Whether the container's pending removal also deletes its anonymous volumes.
    pub(crate) drops_volumes: bool,
    /// The service discovery registration from before the container's last exit, kept while it restarts.
    pub(crate) retained_registration: Option<Arc<Registration>>,
    /// Keeps the container out of service discovery while its health status is flapping.
    pub(crate) damping: FlapDamping,
    /// Keeps the container out of service discovery while it is crash-looping.
    pub(crate) exit_damping: FlapDamping,
    /// Does so too, sooner and however long the restarts are delayed, if its runs are short.
    pub(crate) short_runs: ShortRuns,
    /// The container's last published service discovery registration.
    pub(crate) published_registration: Option<Arc<Registration>>,
}

impl ContainerEntry {
    /// The container as clients see it. Its record says `exited` until the cleanup is over, even if a restart follows.
    fn reported(&self) -> Arc<Container> {
        let mut container = Arc::clone(&self.container);
        if self.lifecycle.is_cleaning_before_restart() {
            Arc::make_mut(&mut container).run.status = Status::Restarting;
        }
        container
    }

    /// Builds a container's in-memory state from its stored record.
    pub(crate) fn new(container: Container) -> Self {
        let running = container.run.status == Status::Running;
        let auto_remove = container.host_config.auto_remove;
        let lifecycle = if !running {
            Lifecycle::idle(auto_remove)
        } else if container.run.paused {
            Lifecycle::running(auto_remove).with_paused_state()
        } else {
            Lifecycle::running(auto_remove)
        };
        let run = &container.run;
        let policy = Policy::from_api(&container.host_config.restart_policy);
        // A running container keeps its restart count across an engine restart.
        let lifecycle = lifecycle.with_policy(policy, if running { run.restart_count } else { 0 });

        let drops_volumes = run.status == Status::Removing && run.drops_volumes;
        let state = RunState {
            running,
            exit_code: container.run.exit_code,
            ..RunState::default()
        };

        // An adopted container's uptime continues from the start of its process.
        let now = Instant::now();
        let pid = u32::try_from(run.pid).ok().filter(|_| running);
        let age = pid.and_then(proc::process_age);
        let run_started = age.and_then(|age| now.checked_sub(age)).unwrap_or(now);

        Self {
            container: Arc::new(container),
            lifecycle,
            run: watch::Sender::new(state),
            is_due: false,
            early_exit: None,
            launch_failure: None,
            stuck_reason: String::new(),
            run_started,
            probed_at: 0,
            probe_generation: 0,
            drops_volumes,
            retained_registration: None,
            damping: FlapDamping::for_health(),
            exit_damping: FlapDamping::for_exits(),
            short_runs: ShortRuns::default(),
            published_registration: None,
        }
    }

    /// Uptime of the current run, in nanoseconds.
    pub(crate) fn uptime_nanos(&self) -> i64 {
        i64::try_from(self.run_started.elapsed().as_nanos()).unwrap_or(i64::MAX)
    }
}

impl EventLoop {
    /// Runs the event loop until it receives `Input::Halt` or the input channel closes.
    pub(crate) fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        self.schedule_all_probes();
        self.resume_self_registration_waits();
        for id in self.containers.keys() {
            self.start_log_forwarding(id);
            self.watch_memory_kills(id);
        }
        self.sync_now_or_schedule();

        while let Some(input) = inputs.blocking_recv() {
            let more = std::iter::from_fn(|| inputs.try_recv().ok());
            for input in std::iter::once(input).chain(more).take(MAX_INPUTS_PER_FLUSH) {
                if matches!(input, Input::Halt) {
                    return self.final_flush();
                }
                self.handle_input(input);
            }
            self.sync_now_or_schedule();
        }
        self.final_flush();
    }

    fn final_flush(&mut self) {
        self.save_memory_kills();
        self.sync_and_send_replies();
        if let Err(error) = self.records.sync() {
            tracing::error!(%error, "cannot save container state at shutdown");
        }
    }

    /// Handles one input. Replies that need an fsync stay pending until the end of the batch.
    pub(crate) fn handle_input(&mut self, input: Input) {
        match input {
            Input::Command(command) => self.handle_command(command),
            // The keeper reports the exits of containers and execs alike.
            Input::Exited { id, exit } if !self.containers.contains_key(&id) => self.on_exec_exited(&id, exit.code),
            Input::Exited { id, exit } => self.on_exited(&id, exit),
            Input::MemoryKill { id } => self.on_memory_kill(&id),
            Input::MemoryKillsDue => self.save_memory_kills(),
            Input::ExecLaunched { id, result } => self.on_exec_launched(&id, result),
            Input::Planned {
                id,
                plan,
                ports,
                recorded,
            } => {
                let planned = self.persist_launch_plan(&id, *plan, ports);
                // Ignore a send error: the thread starting the container may have stopped waiting.
                let _ = recorded.send(planned);
            }
            Input::Launched {
                id,
                result: Ok(launched),
            } => self.on_launched(&id, launched),
            Input::Launched {
                id,
                result: Err(failure),
            } => self.on_launch_failed(&id, &failure),
            Input::LimitsChanged {
                id,
                result,
                changes,
                reply,
            } => {
                let is_applied = true;
                let changed = result.map_err(Failure::from);
                let changed = changed.and_then(|()| self.save_updated_options(&id, &changes, is_applied));
                self.reply_when_durable(reply, changed);
            }
            Input::Froze { id, ticket, done } => self.step_lifecycle(&id, lifecycle::Input::Froze { ticket, done }),
            Input::Thawed { id, ticket, done } => self.step_lifecycle(&id, lifecycle::Input::Thawed { ticket, done }),
            Input::Cleaned { id } => self.on_cleaned_up(&id),
            Input::Disconnected { addresses } => addresses.iter().for_each(|address| self.networks.release(address)),
            Input::Network(input) => self.handle_network_result(input),
            Input::Hidden { id, done } => self.on_dir_renamed_for_deletion(&id, done),
            Input::RecordsDue => {
                self.records_due = false;
                self.sync_and_send_replies();
            }
            // The engine is shutting down, so the container is not restarted until the engine starts again.
            Input::RestartDue { .. } if self.closed => {}
            Input::RestartDue { id, number } => self.step_lifecycle(&id, lifecycle::Input::RestartDue(number)),
            Input::GraceOver { id, number } => self.step_lifecycle(&id, lifecycle::Input::GraceOver(number)),
            Input::Stuck { id, exits, reason } => self.on_process_stuck(&id, exits, reason),
            Input::ReturnOverdue { id, exits } => self.expire_retained_registration(&id, exits),
            Input::SelfRegistered { id } => self.on_self_registered(&id),
            Input::SelfRegistrationDue { id } => self.await_self_registration(&id),
            Input::ProbeDue { id, number } => self.on_probe_due(&id, number),
            Input::Probed {
                id,
                number,
                execs,
                probed,
            } => self.on_probe_finished(&id, number, &execs, probed),
            Input::Drained { id, number } => self.step_lifecycle(&id, lifecycle::Input::Drained(number)),
            Input::DampingOver { id } => self.on_damping_expired(&id),
            // `run` ends the loop before this input gets here.
            Input::Halt => {}
        }

        self.sync_attachments();
    }

    /// Carries out a client's command. Each command is replied to on its own channel, possibly later.
    fn handle_command(&mut self, command: Command) {
        // Send errors are ignored: the client may have disconnected.
        match command {
            Command::Create { spec, reply } => self.create(spec, random_bytes(), None, reply),
            Command::Change {
                reference,
                change,
                reply,
            } => self.handle_lifecycle_request(&reference, change, reply),
            Command::Maintain {
                reference,
                reason,
                reply,
            } => self.maintain(&reference, reason, reply),
            Command::Rename { reference, name, reply } => {
                let renamed = self.rename(&reference, &name);
                self.reply_when_durable(reply, renamed);
            }
            Command::Update {
                reference,
                changes,
                reply,
            } => self.update_options(&reference, changes, reply),
            Command::Configure {
                reference,
                request,
                moves: sets_networks,
                reply,
            } => {
                let configured = self.replace_host_config(&reference, &request, sets_networks);
                self.reply_when_durable(reply, configured);
            }
            Command::Find { reference, reply } => drop(reply.send(self.find_container(&reference))),
            Command::List { reply } => drop(reply.send(Ok(self.list_newest_first()))),
            Command::Exec(command) => self.handle_exec_command(command),
            Command::Network(command) => self.handle_network_command(command),
            Command::Close { reply } => {
                self.closed = true;
                drop(reply.send(Ok(self.busy_container_ids())));
            }
        }
    }

    fn list_newest_first(&self) -> Vec<Arc<Container>> {
        let mut containers: Vec<_> = self.containers.values().map(ContainerEntry::reported).collect();
        containers.sort_by(|left, right| right.created.cmp(&left.created).then_with(|| left.id.cmp(&right.id)));
        containers
    }

    /// The containers that start, run, are being cleaned up or wait for a restart.
    fn busy_container_ids(&self) -> Vec<String> {
        let busy = self.containers.values().filter(|entry| match entry.lifecycle.phase() {
            Phase::Starting | Phase::Running | Phase::Cleaning | Phase::Waiting => true,
            Phase::Idle | Phase::Erasing | Phase::Gone => false,
        });
        busy.map(|entry| entry.container.id.clone()).collect()
    }

    /// Changes a container in memory only.
    fn update_in_memory(&mut self, id: &str, change: impl FnOnce(&mut Container)) {
        let Some(entry) = self.containers.get_mut(id) else {
            return;
        };
        let was_restarting = entry.container.run.status == Status::Restarting;
        change(Arc::make_mut(&mut entry.container));
        // Notify the cluster directly, because Docker has no event for entering or leaving the `restarting` state.
        if was_restarting != (entry.container.run.status == Status::Restarting)
            && let Some(gate) = &self.actions.shared.gate
        {
            gate.on_container_changed(id);
        }
    }

    /// Applies `change` to a container in memory and saves its record.
    fn update_and_save(&mut self, id: &str, change: impl FnOnce(&mut Container)) -> Result<(), RecordError> {
        self.update_in_memory(id, change);
        self.records.save(&self.containers[id].container)
    }

    /// Like `update`, but replies do not wait for an fsync. Use it for state that a restarted engine can
    /// rediscover, even after a power loss.
    fn update_without_sync(&mut self, id: &str, change: impl FnOnce(&mut Container)) {
        self.update_in_memory(id, change);
        let noted = self.records.save_without_sync(&self.containers[id].container);
        self.log_save_error(id, noted);
    }

    /// Applies a client-requested change to a container. Saves the record first, so that a failed write
    /// leaves the container unchanged.
    fn save_then_update(&mut self, id: &str, change: impl FnOnce(&mut Container)) -> Result<(), RecordError> {
        let Some(entry) = self.containers.get_mut(id) else {
            return Ok(());
        };
        let mut changed = Container::clone(&entry.container);
        change(&mut changed);
        self.records.try_save(&changed)?;
        entry.container = Arc::new(changed);
        if let Some(gate) = &self.actions.shared.gate {
            gate.on_container_changed(id);
        }
        Ok(())
    }

    /// Logs a failure to save a container's record. Nothing more is done, because a process's start or exit
    /// cannot be rolled back.
    fn log_save_error(&self, id: &str, saved: Result<(), RecordError>) {
        if let Err(error) = saved {
            tracing::error!(container = id, %error, "container record could not be written");
        }
    }

    fn emit<const N: usize>(&self, container: &Container, action: &str, more: [(&str, String); N]) {
        let mut attributes = container.event_attributes();
        attributes.extend(more.map(|(key, value)| (key.to_owned(), value)));
        self.events.publish("container", action, &container.id, attributes);
    }

    fn emit_network_events(&self, container: &Container, action: &str) {
        for address in container.run.place.iter().flat_map(NetworkState::addresses) {
            self.emit_endpoint_event(container, address, action);
        }
    }

    /// Emits an event for each of a container's volumes.
    fn emit_volume_events(&self, container: &Container, action: &str) {
        for mount in &container.spec.mounts {
            let berth_plan::MountSource::Volume(volume) = &mount.source else {
                continue;
            };
            let mut attributes = BTreeMap::from([
                ("container".to_owned(), container.id.clone()),
                ("driver".to_owned(), "local".to_owned()),
            ]);
            if action == "mount" {
                let writes = !mount.flags.read_only;
                let destination = mount.target.to_string_lossy().into_owned();
                attributes.insert("destination".to_owned(), destination);
                attributes.insert("propagation".to_owned(), String::new());
                attributes.insert("read/write".to_owned(), writes.to_string());
            }
            self.events.publish("volume", action, &volume.name, attributes);
        }
    }
}
