//! Runs the simulation for one seed.

use std::collections::BTreeMap;

use crate::injected_bug::InjectedBug;
use crate::invariants::Violation;
use crate::world::{Event, World};

/// Time after the last fault within which the cluster must converge.
const CONVERGENCE_TIMEOUT_MS: u64 = 20_000;
/// How long the cluster must make no store writes after converging. Longer than the delay before a failed
/// host is retried.
const QUIET_PERIOD_MS: u64 = 7_000;

/// Options of a simulation run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// RNG seed, which determines all other parameters.
    pub seed: u64,
    /// Simulates 1,000 hosts instead of 3 to 12.
    pub is_large: bool,
    /// A bug to inject.
    pub injected_bug: Option<InjectedBug>,
    /// Whether [`Outcome::trace`] is written.
    pub is_traced: bool,
}

/// The result of a simulation run.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The first invariant violation, which stopped the run.
    pub violation: Option<Violation>,
    /// Event counts by kind.
    pub counts: BTreeMap<&'static str, u64>,
    /// A log with one line per injected fault, reconciliation step and store transaction.
    pub trace: Vec<String>,
}

/// Simulates one seed.
#[must_use]
pub fn run(options: Options) -> Outcome {
    let mut world = World::new(options);
    for host in 0..world.hosts.len() {
        world.add_host_to_cluster(host);
    }
    world.schedule_event(500, Event::Load);
    world.schedule_event(2_500, Event::Fault);
    let faults_end_at = world.scenario.faults_end_at;
    world.run_until(faults_end_at);
    world.check_scheduler_determinism();
    world.run_until(faults_end_at + CONVERGENCE_TIMEOUT_MS);
    world.check_final_state();
    world.is_quiet = true;
    world.run_until(faults_end_at + CONVERGENCE_TIMEOUT_MS + QUIET_PERIOD_MS);
    Outcome {
        violation: world.violation,
        counts: world.counts,
        trace: world.trace.unwrap_or_default(),
    }
}
