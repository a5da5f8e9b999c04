//! The life of one container as a pure machine: inputs in, effects out, no clock, no IO.
//!
//! ```text
//!            Start                Launched            Exited
//!   Idle ───────────► Starting ───────────► Running ─────────► Cleaning
//!    ▲  ▲                │                                      │  │  │
//!    │  └─ LaunchFailed ─┘                     Cleaned, for good │  │  │ Cleaned, for another start
//!    │                                                           │  │  ▼
//!    └───────────────────────────────────────────────────────────┘  │ Waiting ── RestartDue ──► Starting
//!    │ Remove                                      Cleaned, removed │
//!    ▼                                                              ▼
//!   Erasing ◄───────────────────────────────────────────────────────┘ ── Erased ──► Gone
//! ```
//!
//! A request carries a ticket, and every ticket is answered exactly once. Requests that have to wait (a start while the last run is
//! still being cleaned up, the removal of a running container) wait inside the machine: a client that gives up leaves nothing half
//! done, and two clients that ask for opposite things are served in order.
//!
//! Runs and waits are numbered. Timers are never cancelled: one that fires late carries the number of its run and does nothing. A flag
//! for each timer would have to be reset on every way out of a phase, and one forgotten way would kill the next run.

mod drain;
mod pause;
mod stuck;

use crate::model::restart::{Policy, RestartState};
use pause::PauseState;

/// Names one waiting request; the event loop knows whom it belongs to.
pub(crate) type Ticket = u64;

/// Where a container is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Nothing of it exists on the host: made but not run, or run and cleaned up.
    Idle,
    /// A launch is under way.
    Starting,
    /// The process runs.
    Running,
    /// The process has ended, what the host still holds of it is being undone.
    Cleaning,
    /// Cleaned up, and to be started again soon.
    Waiting,
    /// Its files and records are being removed.
    Erasing,
    /// Gone.
    Gone,
}

/// What happens to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Input {
    /// Start it.
    Start(Ticket),
    /// The same because its policy has it run: after a failure it is tried again.
    StartByPolicy(Ticket),
    /// Stop it: the signal first, SIGKILL after the grace time; no grace time means to wait for ever.
    Stop {
        ticket: Ticket,
        signal: i32,
        grace: Grace,
    },
    /// Stop it if it runs, then start it.
    Restart {
        ticket: Ticket,
        signal: i32,
        grace: Grace,
    },
    /// Send a signal.
    Kill { ticket: Ticket, signal: i32 },
    /// Stop its processes where they are.
    Pause(Ticket),
    /// Let them go on.
    Unpause(Ticket),
    /// Remove it, `force` also while it runs.
    Remove { ticket: Ticket, force: bool },
    /// The same request to stop or restart, but nothing is sent to what runs before `Drained`.
    Drain(Box<Input>),
    /// The run with this number is out of the registrations, and its connections have had their time.
    Drained(u64),
    /// The launch succeeded.
    Launched,
    /// The launch failed and left nothing behind.
    LaunchFailed,
    /// The process ended.
    Exited,
    /// It was killed long ago and does not end.
    Stuck,
    /// The freezing that a request asked for is over.
    Froze { ticket: Ticket, done: bool },
    /// A thawing is over.
    Thawed { ticket: Option<Ticket>, done: bool },
    /// A grace time of the run with this number is over.
    GraceOver(u64),
    /// What the host held of the ended process is gone.
    Cleaned,
    /// The wait with this number is over.
    RestartDue(u64),
    /// Files and records are gone.
    Erased,
    /// Files could not be removed.
    EraseFailed,
}

/// How long a stop waits before it kills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grace {
    /// So many seconds.
    Seconds(u64),
    /// For ever.
    Endless,
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Launch the container; `Launched` or `LaunchFailed` comes back.
    Launch,
    /// Take it out of the registrations and give its connections time; `Drained(number)` comes back.
    Drain(u64),
    /// Send a signal to its first process.
    Signal(i32),
    /// Send a signal to its first process and answer the request when it has been sent.
    Deliver { ticket: Ticket, signal: i32 },
    /// Stop all its processes where they are; `Froze` comes back.
    Freeze(Ticket),
    /// Let them go on; `Thawed` comes back.
    Thaw(Option<Ticket>),
    /// Call `GraceOver(number)` after so many seconds.
    ArmGrace { number: u64, seconds: u64 },
    /// Call `RestartDue(number)` after so many milliseconds.
    ArmRestart { number: u64, milliseconds: u64 },
    /// It is not started again after all.
    CancelRestart,
    /// Undo what the host holds of the run; `Cleaned` comes back.
    Clean,
    /// Remove files and records; `Erased` or `EraseFailed` comes back.
    Erase,
    /// Answer a request.
    Outcome(Ticket, Outcome),
    /// Tell the world that a stop or restart is complete.
    Emit(LifecycleEvent),
}

/// Events that only the life cycle knows about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LifecycleEvent {
    /// The process runs.
    Started,
    /// A request to stop has been fulfilled.
    Stopped,
    /// A request to restart has been fulfilled.
    Restarted,
    /// Its processes stand still.
    Paused,
    /// They go on.
    Unpaused,
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// As asked.
    Done,
    /// It was so already.
    NotModified,
    /// The launch failed; the reason is with the container.
    LaunchFailed,
    /// It needs a running container.
    NotRunning,
    /// It needs a stopped container.
    StillRunning,
    /// It cannot be removed while it is paused.
    StillPaused,
    /// Only what runs can be paused, or go on.
    MustRun,
    /// It is paused already.
    AlreadyPaused,
    /// It is not paused.
    NotPaused,
    /// The kernel did not do it.
    FreezeFailed,
    /// The container is being removed.
    BeingRemoved,
    /// Files could not be removed.
    EraseFailed,
    /// It was killed and does not end.
    Stuck,
}

/// The machine.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    phase: Phase,
    auto_remove: bool,
    /// Numbers the runs, so that a late `GraceOver` of an earlier one does no harm.
    run_number: u64,
    /// The launch under way is (also) the second half of a restart.
    launch_is_restart: bool,
    restarts: RestartState,
    /// The launch under way is the policy's, or follows the end of a run: after a failure it is for the policy to go on.
    automatic: bool,
    /// It is to be started when its run ends at last. Nobody waits for that any more.
    restart_after_exit: bool,
    /// Numbers the waits for the next start.
    wait_number: u64,
    pending_starts: Vec<Ticket>,
    pending_stops: Vec<Ticket>,
    pending_restarts: Vec<Ticket>,
    pending_removals: Vec<Ticket>,
    /// They have killed it between two runs.
    pending_kills: Vec<Ticket>,
    /// A signal for a process whose launch is still under way, or that still has connections.
    pending_signals: Vec<(i32, Option<u64>)>,
    /// `Drained` is on its way.
    draining: bool,
    /// The request under way waits for that.
    drains_first: bool,
    pause_state: PauseState,
    /// Somebody wants it to end while it is being frozen.
    thaw_wanted: bool,
}

impl Lifecycle {
    /// A container that does not run.
    pub(crate) fn idle(auto_remove: bool) -> Self {
        Self::in_phase(Phase::Idle, auto_remove)
    }

    /// A container that was found running.
    pub(crate) fn running(auto_remove: bool) -> Self {
        Self::in_phase(Phase::Running, auto_remove)
    }

    fn in_phase(phase: Phase, auto_remove: bool) -> Self {
        Self {
            phase,
            auto_remove,
            run_number: 0,
            launch_is_restart: false,
            restarts: RestartState::new(Policy::Never),
            automatic: false,
            restart_after_exit: false,
            wait_number: 0,
            pending_starts: Vec::new(),
            pending_stops: Vec::new(),
            pending_restarts: Vec::new(),
            pending_removals: Vec::new(),
            pending_kills: Vec::new(),
            pending_signals: Vec::new(),
            draining: false,
            drains_first: false,
            pause_state: PauseState::None,
            thaw_wanted: false,
        }
    }

    /// Numbers its runs and waits from here on.
    pub(crate) fn number_from(&mut self, first: u64) {
        (self.run_number, self.wait_number) = (first, first);
    }

    /// The same container with a policy, by which it has been started again so often.
    pub(crate) fn with_policy(mut self, policy: Policy, restarted: u64) -> Self {
        self.restarts = RestartState::resumed(policy, restarted);
        self
    }

    /// The series of its starts.
    pub(crate) fn restarts(&mut self) -> &mut RestartState {
        &mut self.restarts
    }

    /// Whether it is started again when its present run has ended.
    pub(crate) fn will_restart(&self) -> bool {
        let requested =
            !self.pending_starts.is_empty() || !self.pending_restarts.is_empty() || self.restart_after_exit;
        let wanted = requested || self.restarts.should_restart();
        wanted && self.pending_removals.is_empty()
    }

    /// This request waits for the removal.
    pub(crate) fn is_pending_removal(&self, ticket: Ticket) -> bool {
        self.pending_removals.contains(&ticket)
    }

    /// Where it is.
    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// Takes one input.
    pub(crate) fn step(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        match input {
            Input::Start(ticket) => self.start(ticket, &mut effects),
            Input::StartByPolicy(ticket) => {
                self.start(ticket, &mut effects);
                self.automatic = self.phase == Phase::Starting;
            }
            Input::Stop {
                ticket,
                signal,
                grace,
            } => self.stop(ticket, signal, grace, &mut effects),
            Input::Restart {
                ticket,
                signal,
                grace,
            } => self.restart(ticket, signal, grace, &mut effects),
            Input::Kill { ticket, signal } => self.kill(ticket, signal, &mut effects),
            Input::Drain(request) => return self.drain_first(*request),
            Input::Drained(number) => self.drained(number, &mut effects),
            Input::Pause(ticket) => self.pause(ticket, &mut effects),
            Input::Unpause(ticket) => self.unpause(ticket, &mut effects),
            Input::Froze { ticket, done } => self.froze(ticket, done, &mut effects),
            Input::Thawed { ticket, done } => self.thawed(ticket, done, &mut effects),
            Input::Remove { ticket, force } => self.remove(ticket, force, &mut effects),
            Input::Launched => self.launched(&mut effects),
            Input::LaunchFailed => self.launch_failed(&mut effects),
            Input::Exited => self.exited(&mut effects),
            Input::Stuck => self.stuck(&mut effects),
            Input::GraceOver(number) => {
                if number == self.run_number && self.phase == Phase::Running {
                    effects.push(Effect::Signal(SIGKILL));
                }
            }
            Input::Cleaned => self.cleaned(&mut effects),
            Input::RestartDue(number) => {
                if number == self.wait_number && self.phase == Phase::Waiting {
                    self.automatic = true;
                    self.launch(&mut effects);
                }
            }
            Input::Erased => self.erased(Outcome::Done, &mut effects),
            Input::EraseFailed => self.erased(Outcome::EraseFailed, &mut effects),
        }
        effects
    }

    fn start(&mut self, ticket: Ticket, effects: &mut Vec<Effect>) {
        match self.phase {
            Phase::Idle | Phase::Waiting => {
                self.pending_starts.push(ticket);
                self.restarts.reset();
                self.launch(effects);
            }
            Phase::Starting | Phase::Cleaning if self.pending_removals.is_empty() => {
                self.pending_starts.push(ticket)
            }
            Phase::Running => effects.push(Effect::Outcome(ticket, Outcome::NotModified)),
            Phase::Starting | Phase::Cleaning | Phase::Erasing | Phase::Gone => {
                effects.push(Effect::Outcome(ticket, Outcome::BeingRemoved));
            }
        }
    }

    fn launch(&mut self, effects: &mut Vec<Effect>) {
        self.phase = Phase::Starting;
        self.run_number += 1;
        effects.push(Effect::Launch);
    }

    /// A launch that fulfils the waiting restarts; one asked for from now on gets a launch of its own.
    fn relaunch(&mut self, effects: &mut Vec<Effect>) {
        self.launch_is_restart = !self.pending_restarts.is_empty();
        self.pending_starts.append(&mut self.pending_restarts);
        self.restarts.reset();
        self.launch(effects);
    }

    fn stop(&mut self, ticket: Ticket, signal: i32, grace: Grace, effects: &mut Vec<Effect>) {
        match self.phase {
            Phase::Starting | Phase::Running => {
                self.pending_stops.push(ticket);
                self.begin_stop(signal, grace, effects);
            }
            Phase::Cleaning => {
                self.restarts.mark_manually_stopped();
                self.pending_stops.push(ticket);
                effects.push(Effect::CancelRestart);
            }
            Phase::Waiting => {
                self.restarts.mark_manually_stopped();
                self.phase = Phase::Idle;
                effects.extend([
                    Effect::CancelRestart,
                    Effect::Emit(LifecycleEvent::Stopped),
                    Effect::Outcome(ticket, Outcome::Done),
                ]);
            }
            Phase::Idle => effects.push(Effect::Outcome(ticket, Outcome::NotModified)),
            Phase::Erasing | Phase::Gone => effects.push(Effect::Outcome(ticket, Outcome::BeingRemoved)),
        }
    }

    fn restart(&mut self, ticket: Ticket, signal: i32, grace: Grace, effects: &mut Vec<Effect>) {
        match self.phase {
            Phase::Idle | Phase::Waiting => {
                self.pending_restarts.push(ticket);
                self.relaunch(effects);
            }
            Phase::Starting | Phase::Running if self.pending_removals.is_empty() => {
                self.pending_restarts.push(ticket);
                self.begin_stop(signal, grace, effects);
            }
            Phase::Cleaning if self.pending_removals.is_empty() => self.pending_restarts.push(ticket),
            Phase::Starting | Phase::Running | Phase::Cleaning | Phase::Erasing | Phase::Gone => {
                effects.push(Effect::Outcome(ticket, Outcome::BeingRemoved));
            }
        }
    }

    fn begin_stop(&mut self, signal: i32, grace: Grace, effects: &mut Vec<Effect>) {
        self.restarts.mark_manually_stopped();
        self.restart_after_exit = false;
        let seconds = match grace {
            Grace::Seconds(seconds) => Some(seconds),
            Grace::Endless => None,
        };
        if self.phase == Phase::Starting {
            self.pending_signals.push((signal, seconds));
        } else if self.drains_first {
            self.pending_signals.push((signal, seconds));
            self.drain(effects);
        } else {
            self.signal(signal, seconds, effects);
        }
    }

    fn signal(&mut self, signal: i32, grace: Option<u64>, effects: &mut Vec<Effect>) {
        effects.push(Effect::Signal(signal));
        self.thaw(effects);
        if let Some(seconds) = grace {
            effects.push(Effect::ArmGrace {
                number: self.run_number,
                seconds,
            });
        }
    }

    fn kill(&mut self, ticket: Ticket, signal: i32, effects: &mut Vec<Effect>) {
        let is_terminating = TERMINATING_SIGNALS.contains(&signal);
        // Clients see a container that is started again and again as one that runs.
        let is_between_runs = match self.phase {
            Phase::Waiting => true,
            Phase::Starting => self.automatic,
            Phase::Cleaning => self.restarts.should_restart() || self.restart_after_exit,
            Phase::Idle | Phase::Running | Phase::Erasing | Phase::Gone => false,
        };
        if self.phase == Phase::Running {
            if is_terminating {
                self.restarts.mark_manually_stopped();
                self.restart_after_exit = false;
            }
            effects.push(Effect::Deliver { ticket, signal });
            if is_terminating {
                self.thaw(effects);
            }
        } else if is_between_runs {
            self.kill_between_runs(ticket, signal, effects);
        } else {
            effects.push(Effect::Outcome(ticket, Outcome::NotRunning));
        }
    }

    /// There is no process to send a signal to: whichever it is, the next process does not come, or gets it when it is there.
    fn kill_between_runs(&mut self, ticket: Ticket, signal: i32, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Starting || TERMINATING_SIGNALS.contains(&signal) {
            self.restarts.mark_manually_stopped();
            self.restart_after_exit = false;
        }
        match self.phase {
            Phase::Starting => {
                self.pending_signals.push((signal, None));
                if signal == SIGKILL {
                    // Whoever removes it next must not find it running.
                    return self.pending_kills.push(ticket);
                }
            }
            Phase::Cleaning => {
                effects.push(Effect::CancelRestart);
                return self.pending_kills.push(ticket);
            }
            Phase::Waiting => {
                self.phase = Phase::Idle;
                effects.push(Effect::CancelRestart);
            }
            Phase::Idle | Phase::Running | Phase::Erasing | Phase::Gone => {}
        }
        effects.push(Effect::Outcome(ticket, Outcome::Done));
    }

    fn remove(&mut self, ticket: Ticket, force: bool, effects: &mut Vec<Effect>) {
        match self.phase {
            Phase::Idle => {
                self.pending_removals.push(ticket);
                self.erase(effects);
            }
            Phase::Waiting if force => {
                self.pending_removals.push(ticket);
                self.erase(effects);
            }
            Phase::Running if !force && self.is_frozen() => {
                effects.push(Effect::Outcome(ticket, Outcome::StillPaused));
            }
            Phase::Starting | Phase::Running | Phase::Waiting if !force => {
                effects.push(Effect::Outcome(ticket, Outcome::StillRunning));
            }
            Phase::Starting | Phase::Running | Phase::Waiting => {
                self.pending_removals.push(ticket);
                self.begin_stop(SIGKILL, Grace::Endless, effects);
            }
            Phase::Cleaning | Phase::Erasing => self.pending_removals.push(ticket),
            Phase::Gone => effects.push(Effect::Outcome(ticket, Outcome::Done)),
        }
    }

    fn launched(&mut self, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Starting {
            return;
        }
        self.phase = Phase::Running;
        self.automatic = false;
        effects.push(Effect::Emit(LifecycleEvent::Started));
        if std::mem::take(&mut self.launch_is_restart) {
            effects.push(Effect::Emit(LifecycleEvent::Restarted));
        }
        complete_all(&mut self.pending_starts, Outcome::Done, effects);
        for (signal, grace) in std::mem::take(&mut self.pending_signals) {
            self.signal(signal, grace, effects);
        }
    }

    fn launch_failed(&mut self, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Starting {
            return;
        }
        self.phase = Phase::Idle;
        self.pending_signals.clear();
        self.launch_is_restart = false;
        let will_be_removed = self.auto_remove || !self.pending_removals.is_empty();
        if std::mem::take(&mut self.automatic) && (will_be_removed || !self.schedule_restart(effects)) {
            effects.push(Effect::CancelRestart);
        }
        complete_all(&mut self.pending_stops, Outcome::Done, effects);
        complete_all(&mut self.pending_kills, Outcome::Done, effects);
        if will_be_removed {
            // Whoever hears of it finds it removed already.
            return self.erase(effects);
        }
        self.fail_pending_starts(effects);
    }

    fn exited(&mut self, effects: &mut Vec<Effect>) {
        match self.phase {
            Phase::Running => {
                self.phase = Phase::Cleaning;
                self.cancel_drain();
                self.reset_pause_state(effects);
                effects.push(Effect::Clean);
            }
            // The owner holds back an exit that overtakes the news of its launch.
            Phase::Starting
            | Phase::Idle
            | Phase::Cleaning
            | Phase::Waiting
            | Phase::Erasing
            | Phase::Gone => {}
        }
    }

    fn cleaned(&mut self, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Cleaning {
            return;
        }
        self.phase = Phase::Idle;
        if !self.pending_stops.is_empty() || !self.pending_restarts.is_empty() {
            effects.push(Effect::Emit(LifecycleEvent::Stopped));
        }
        complete_all(&mut self.pending_stops, Outcome::Done, effects);
        complete_all(&mut self.pending_kills, Outcome::Done, effects);
        if !self.pending_removals.is_empty() || (self.auto_remove && self.pending_restarts.is_empty()) {
            complete_all(&mut self.pending_starts, Outcome::BeingRemoved, effects);
            complete_all(&mut self.pending_restarts, Outcome::BeingRemoved, effects);
            self.erase(effects);
        } else if !self.pending_starts.is_empty()
            || !self.pending_restarts.is_empty()
            || self.restart_after_exit
        {
            // It ran, and whoever has it restarted wants it to run.
            self.automatic = self.restart_after_exit || !self.pending_restarts.is_empty();
            self.restart_after_exit = false;
            self.relaunch(effects);
        } else {
            self.schedule_restart(effects);
        }
    }

    /// Waits for the next start, if the policy wants one.
    fn schedule_restart(&mut self, effects: &mut Vec<Effect>) -> bool {
        let Some(milliseconds) = self.restarts.next() else {
            return false;
        };
        self.phase = Phase::Waiting;
        self.wait_number += 1;
        effects.push(Effect::ArmRestart {
            number: self.wait_number,
            milliseconds,
        });
        true
    }

    fn erase(&mut self, effects: &mut Vec<Effect>) {
        self.phase = Phase::Erasing;
        effects.push(Effect::Erase);
    }

    fn erased(&mut self, outcome: Outcome, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Erasing {
            return;
        }
        self.phase = if outcome == Outcome::Done {
            Phase::Gone
        } else {
            Phase::Idle
        };
        self.fail_pending_starts(effects);
        complete_all(&mut self.pending_removals, outcome, effects);
    }

    /// Those that wait for a launch that has failed.
    fn fail_pending_starts(&mut self, effects: &mut Vec<Effect>) {
        complete_all(&mut self.pending_starts, Outcome::LaunchFailed, effects);
        complete_all(&mut self.pending_restarts, Outcome::LaunchFailed, effects);
    }
}

const SIGKILL: i32 = 9;

/// INT, QUIT, KILL and TERM: whoever sends one wants the container to end, not to be started again.
const TERMINATING_SIGNALS: [i32; 4] = [2, 3, SIGKILL, 15];

fn complete_all(tickets: &mut Vec<Ticket>, outcome: Outcome, effects: &mut Vec<Effect>) {
    effects.extend(tickets.drain(..).map(|ticket| Effect::Outcome(ticket, outcome)));
}

#[cfg(test)]
mod tests;
