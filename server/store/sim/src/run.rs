//! Runs the simulation for one seed.

use crate::faults::FaultConfig;
use crate::invariants::{CheckResult, Invariant, Violation, require};
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::reduction::Reduction;
use crate::world::World;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A healed cluster must elect a leader within this time: two maximum election timeouts plus some message delays.
const ELECTION_DEADLINE_US: u64 = 5_000_000;
/// The number of terms lost to split votes after which the simulator doubles the time allowed for electing a leader.
const SPLIT_VOTE_TERM_THRESHOLD: u64 = 2;
/// A healed cluster must complete a write or read within this time.
const RESPONSE_TIMEOUT_US: u64 = 1_500_000;
/// How long to wait for all keys with a TTL to expire: more than the maximum TTL plus the time to detect expiry.
const KEY_EXPIRY_WAIT_US: u64 = (crate::workload::MAX_TTL + 2) * 1_000_000;

/// The options of a simulation run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed for all randomness.
    pub seed: u64,
    /// The initial cluster size.
    pub members: u64,
    /// Whether members are added, promoted, removed and replaced during the run.
    pub churn: bool,
    /// Whether to run v3 clients too.
    pub v3: bool,
    /// A bug to inject on purpose, to prove that the simulator detects it.
    pub plant: Option<PlantedBug>,
    /// The parts of the run to disable.
    pub reduction: Reduction,
    /// Whether to record a human-readable trace.
    pub trace: bool,
}

/// The result of a simulation run.
#[derive(Debug)]
pub struct Outcome {
    /// A hash of all events in the run, used to check that runs are deterministic.
    pub hash: u64,
    /// The number of simulation events recorded in the run's trace.
    pub events: u64,
    /// How many entries were committed.
    pub committed: u64,
    /// How many times a fault was due to be injected during the run, including those that were skipped.
    pub fault_rounds: u64,
    /// How many times the run reached each tracked situation, keyed by its label in the coverage report.
    pub coverage: BTreeMap<&'static str, u64>,
    /// Human-readable lines describing the run's events; empty unless tracing was enabled.
    pub trace: Vec<String>,
    /// The first invariant violation.
    pub failure: Option<Failure>,
}

/// An invariant violation and when it occurred.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The violated invariant.
    pub invariant: Invariant,
    /// A description of the violation.
    pub detail: String,
    /// Virtual time in microseconds.
    pub at_us: u64,
    /// The number of trace events before the violation.
    pub event: u64,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} at {} us, event {}: {}",
            self.invariant, self.at_us, self.event, self.detail
        )
    }
}

impl Options {
    /// Default options for a seed and cluster size.
    pub fn new(seed: u64, members: u64) -> Options {
        Options {
            seed,
            members,
            churn: false,
            v3: false,
            plant: None,
            reduction: Reduction::default(),
            trace: false,
        }
    }

    /// The command that reproduces this run.
    pub fn repro_command(&self) -> String {
        let churn = if self.churn { " --churn" } else { "" };
        let v3 = if self.v3 { " --v3" } else { "" };
        let plant = self.plant.map(|plant| format!(" --plant {plant:?}"));
        format!(
            "cargo run -p berth-sim -- --seed {} --members {}{churn}{v3}{}{}",
            self.seed,
            self.members,
            plant.unwrap_or_default(),
            self.reduction
        )
    }
}

/// Simulates one seed.
pub fn run(options: &Options) -> Outcome {
    let faults = FaultConfig::random(
        &mut Prng::new(options.seed, "faults"),
        options.members,
        &options.reduction,
    );
    let mut world = World::new(options, faults);
    let caught = catch_unwind(AssertUnwindSafe(|| simulate(&mut world)));
    let result = caught.unwrap_or_else(|panic| {
        Err(Violation {
            invariant: Invariant::Panic,
            detail: panic_text(panic.as_ref()),
        })
    });
    let broken = result
        .err()
        .filter(|violation| violation.invariant != Invariant::Stopped);
    let failure = broken.map(|violation| Failure {
        invariant: violation.invariant,
        detail: violation.detail,
        at_us: world.now,
        event: world.trace.events(),
    });
    if world.oracle.expired_later > 0 {
        let times = world.oracle.expired_later;
        world.coverage.insert("lease expired under another leader", times);
    }
    Outcome {
        hash: world.trace.hash(),
        events: world.trace.events(),
        fault_rounds: world.fault_rounds,
        committed: world.oracle.last_committed_index(),
        coverage: world.coverage,
        failure,
        trace: world.trace.into_lines(),
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let owned = panic.downcast_ref::<String>().cloned();
    owned
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "a panic without a message".to_owned())
}

fn simulate(world: &mut World) -> CheckResult {
    world.start_simulation()?;
    let load_us = world.faults.load_us;
    world.run_until(load_us)?;
    world.stop_faults()?;
    check_liveness(world)?;
    world.check_histories()?;
    world.crash_all_members();
    world.start_all_members()?;
    check_liveness(world)?;
    world.check_ttl_keys_expired()?;
    world.check_v3()?;
    world.check_histories()
}

/// Checks that after the faults stop a leader is elected, writes and reads succeed, and the members converge.
fn check_liveness(world: &mut World) -> CheckResult {
    let quiet = world.quiescent_at();
    world.run_until(quiet)?;
    let before = world.highest_term();
    world.run_until(quiet + ELECTION_DEADLINE_US)?;
    if world.check_elected().is_err() && world.highest_term() >= before + SPLIT_VOTE_TERM_THRESHOLD {
        // Several terms passed without a leader, which indicates split votes, so allow twice the time.
        world.record_coverage("elections split");
        world.run_until(quiet + 2 * ELECTION_DEADLINE_US)?;
    }
    world.check_elected()?;
    // Wait for requests sent during fault injection to time out, because they may still fill the members'
    // request queues.
    let request_timeout = world.limits.request_timeout_ms * 1_000 * 11 / 10;
    let drained_at = quiet + ELECTION_DEADLINE_US.max(request_timeout).max(KEY_EXPIRY_WAIT_US);
    world.run_until(drained_at.max(world.now))?;
    let probes = world.send_liveness_probes()?;
    let until = world.now + RESPONSE_TIMEOUT_US;
    world.run_until(until)?;
    for id in &probes {
        let request = world.workload.request(*id).cloned();
        let works = request.as_ref().is_some_and(|request| request.is_completed());
        require(works, Invariant::CalmWrite, || format!("{request:?}"))?;
    }
    world.check_quiescent()
}
