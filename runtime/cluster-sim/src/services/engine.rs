//! A host's engine and task records, and the effect of each step of the task agent on them.

use std::collections::{BTreeMap, BTreeSet};

use berth_scheduler::services::agent::{LocalTask, LocalTasks, Observed, TaskStep};
use berth_scheduler::services::{Desired, Revision, Task, swarm_id};
use berth_scheduler::{RunState, State};

use super::requests::Origin;
use super::world::World;

/// The time from a container's start to its crash or first health result. Well within the monitor period.
const STARTUP_MS: u64 = 300;
/// Percentage of creates and starts that fail while faults are injected.
const STEP_FAILURE_PERCENT: u32 = 3;
/// The exit code after `SIGKILL`.
pub(super) const EXIT_KILLED: i64 = 137;

/// How the containers of an image behave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behavior {
    Works,
    /// Has no health check, so it serves before it exits.
    Crashes,
    NeverHealthy,
    CannotBeFetched,
}

impl Behavior {
    pub(super) const BROKEN: [Self; 3] = [Self::Crashes, Self::NeverHealthy, Self::CannotBeFetched];

    pub(super) fn image_name(self) -> &'static str {
        match self {
            Self::Works => "works",
            Self::Crashes => "crashes",
            Self::NeverHealthy => "unhealthy",
            Self::CannotBeFetched => "missing",
        }
    }

    fn of(revision: &Revision) -> Self {
        let broken = Self::BROKEN
            .into_iter()
            .find(|one| one.image_name() == revision.image.name);
        broken.unwrap_or(Self::Works)
    }
}

/// Whether every task of this revision fails within the monitor period.
pub(super) fn is_broken(state: &State, revision: &str) -> bool {
    let revision = state.services.revision(revision);
    revision.is_some_and(|revision| Behavior::of(revision) != Behavior::Works)
}

pub(super) fn is_running(task: &LocalTask) -> bool {
    task.container
        .as_ref()
        .is_some_and(|one| one.run_state == RunState::Running)
}

pub(super) fn is_healthy(task: &LocalTask) -> bool {
    is_running(task)
        && task
            .container
            .as_ref()
            .is_some_and(|one| !one.is_starting && one.problem.is_empty())
}

/// Ends the task's container, if it runs.
pub(super) fn end_container(task: &mut LocalTask, exit_code: i64) {
    if is_running(task) {
        task.container = Some(Observed {
            run_state: RunState::Ended,
            exit_code,
            ..Observed::default()
        });
    }
}

#[derive(Debug, Default)]
pub(super) struct Engine {
    pub(super) tasks: LocalTasks,
    pub(super) volumes: BTreeSet<String>,
    /// When each new container finishes its startup, and how, by task ID.
    startups: BTreeMap<String, (u64, Behavior)>,
}

impl Engine {
    /// Lets the containers run, which they also do without a daemon. Returns whether one may have changed.
    pub(super) fn advance(&mut self, now: u64) -> bool {
        let count = self.startups.len();
        self.startups.retain(|id, (end, behavior)| {
            if now < *end {
                return true;
            }
            let Some(task) = self.tasks.get_mut(id).filter(|task| is_running(task)) else {
                return false;
            };
            if *behavior == Behavior::Crashes {
                end_container(task, 1);
            } else if let Some(container) = &mut task.container {
                container.is_starting = false;
                if *behavior == Behavior::NeverHealthy {
                    container.problem = "unhealthy container".to_owned();
                }
            }
            false
        });
        self.startups.len() < count
    }

    /// Observes the tasks as a new daemon does.
    pub(super) fn reload(&mut self) {
        for task in self.tasks.values_mut() {
            task.failure = None;
            task.was_interrupted = task
                .container
                .as_ref()
                .is_some_and(|one| one.run_state == RunState::Ended);
        }
    }

    fn task_mut(&mut self, id: &str) -> &mut LocalTask {
        self.tasks.get_mut(id).expect("a record, which precedes every step")
    }

    fn create(&mut self, id: &str, revision: &Revision) {
        let task = self.task_mut(id);
        task.container = Some(Observed::default());
        let slot = task.record.slot_name();
        let names = revision.spec.volumes.iter();
        self.volumes
            .extend(names.map(|name| name.replace("{{.Task.Slot}}", &slot)));
    }

    fn start(&mut self, id: &str, behavior: Behavior, now: u64) {
        self.task_mut(id).container = Some(Observed {
            run_state: RunState::Running,
            is_starting: behavior != Behavior::Crashes,
            pid: 1,
            ..Observed::default()
        });
        self.startups.insert(id.to_owned(), (now + STARTUP_MS, behavior));
    }
}

impl World {
    pub(super) fn begin_step(&mut self, host: usize, id: String, step: TaskStep) {
        let machine = &mut self.hosts[host];
        let duration = match step {
            TaskStep::Write(transaction) => return self.send(host, Origin::Agent(id), transaction),
            TaskStep::Create => {
                let record = Task::clone(&machine.daemon.view.services.tasks[&id]);
                machine.engine.tasks.entry(id.clone()).or_default().record = record;
                1..300
            }
            TaskStep::Stop { drains: true } => 300..900,
            TaskStep::Stop { drains: false } => 1..300,
            TaskStep::Start | TaskStep::Release | TaskStep::Remove => 1..100,
        };
        machine
            .daemon
            .steps
            .insert(id, (self.now + self.rng.u64(duration), step));
    }

    /// Carries out the steps that end by the time `until`.
    pub(super) fn finish_steps(&mut self, host: usize, until: u64) {
        for (id, (end, step)) in std::mem::take(&mut self.hosts[host].daemon.steps) {
            if end > until {
                self.hosts[host].daemon.steps.insert(id, (end, step));
            } else {
                self.log("steps", format_args!("h{host} {step:?} {}", swarm_id(&id)));
                self.finish_step(host, &id, &step);
                self.hosts[host].daemon.is_notified = true;
            }
        }
    }

    fn finish_step(&mut self, host: usize, id: &str, step: &TaskStep) {
        let machine = &mut self.hosts[host];
        match step {
            TaskStep::Write(_) => unreachable!("writes go to the store"),
            TaskStep::Create => {
                if let Some(revision) = self.prepare(host, id) {
                    self.hosts[host].engine.create(id, &revision);
                }
            }
            TaskStep::Start => {
                if machine.daemon.rules_out_failover(self.now)
                    && let Some(revision) = self.prepare(host, id)
                {
                    self.check_start(host, id, &revision);
                    self.hosts[host].engine.start(id, Behavior::of(&revision), self.now);
                }
            }
            TaskStep::Stop { .. } => end_container(machine.engine.task_mut(id), 0),
            TaskStep::Release => machine.engine.task_mut(id).record.desired = Desired::Shutdown,
            TaskStep::Remove => drop(machine.engine.tasks.remove(id)),
        }
    }

    /// Gets a task's image and files, and returns its revision. Without a majority, an error is only retried.
    fn prepare(&mut self, host: usize, id: &str) -> Option<Revision> {
        let view = self.agent_view(host);
        let revision = view
            .services
            .revision(&self.hosts[host].engine.tasks[id].record.revision)?;
        let mut files = revision.spec.files.iter();
        let failure = if Behavior::of(revision) == Behavior::CannotBeFetched {
            "no host has the image"
        } else if files.any(|file| !view.services.secret_data.contains_key(&file.version)) {
            "the data of a secret is missing"
        } else if self.has_fault(STEP_FAILURE_PERCENT) {
            "the engine has failed"
        } else {
            return Some(revision.clone());
        };
        if self.reaches_store(host) {
            self.hosts[host].engine.task_mut(id).failure = Some(failure.to_owned());
        }
        None
    }
}
