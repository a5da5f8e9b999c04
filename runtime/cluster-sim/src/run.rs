//! One seed from its beginning to its end.

use std::collections::BTreeMap;

use crate::injected_bug::InjectedBug;
use crate::invariants::Violation;
use crate::world::{Event, World};

/// Milliseconds after the last fault by which all has to be as asked.
const CONVERGENCE_TIMEOUT_MS: u64 = 20_000;
/// Milliseconds after that in which no write is allowed. They are longer than the pause before a failed host tries again.
const QUIET_PERIOD_MS: u64 = 7_000;

/// What to play.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// It decides everything else.
    pub seed: u64,
    /// 1,000 hosts, and not 3 to 12.
    pub is_large: bool,
    /// A planted fault.
    pub injected_bug: Option<InjectedBug>,
    /// Whether [`Outcome::trace`] is written.
    pub is_traced: bool,
}

/// What a seed came to.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The first invariant that broke; the run ended there.
    pub violation: Option<Violation>,
    /// How often each thing happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// Every fault, step and transaction.
    pub trace: Vec<String>,
}

/// Plays one seed.
#[must_use]
pub fn run(options: Options) -> Outcome {
    let mut world = World::new(options);
    for host in 0..world.hosts.len() {
        world.join(host);
    }
    world.schedule_event(500, Event::Load);
    world.schedule_event(2_500, Event::Fault);
    let faults_end_at = world.scenario.faults_end_at;
    world.run_until(faults_end_at);
    world.check_equal_decisions();
    world.run_until(faults_end_at + CONVERGENCE_TIMEOUT_MS);
    world.check_outcome();
    world.is_quiet = true;
    world.run_until(faults_end_at + CONVERGENCE_TIMEOUT_MS + QUIET_PERIOD_MS);
    Outcome {
        violation: world.violation,
        counts: world.counts,
        trace: world.trace.unwrap_or_default(),
    }
}
