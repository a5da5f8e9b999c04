//! Runs the simulation for one seed.

use std::collections::BTreeMap;

use crate::injected_bug::InjectedBug;
use crate::invariants::Violation;
use crate::overlay::NetworkBug;
use crate::world::{Event, World};

/// Time after the last fault within which the cluster must converge.
const CONVERGENCE_TIMEOUT_MS: u64 = 20_000;
/// Additional time with the cluster network, in which probes delist the peers behind a closed port.
const PROBE_TIMEOUT_MS: u64 = 10_000;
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
    /// Switches the cluster network on. Not for 1,000 hosts.
    pub has_network: bool,
    /// A bug to inject into the cluster network.
    pub network_bug: Option<NetworkBug>,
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
    if options.has_network {
        world.underlay.bug = options.network_bug;
        world.set_up_network();
    }
    for host in 0..world.hosts.len() {
        world.add_host_to_cluster(host);
    }
    // Overlay members spread only once the hosts have probed each other.
    world.schedule_event(if options.has_network { 2_400 } else { 500 }, Event::Load);
    world.schedule_event(2_500, Event::Fault);
    let faults_end_at = world.scenario.faults_end_at;
    world.run_until(faults_end_at);
    world.check_scheduler_determinism();
    let rest_at = faults_end_at + CONVERGENCE_TIMEOUT_MS + u64::from(options.has_network) * PROBE_TIMEOUT_MS;
    world.run_until(rest_at);
    world.check_final_state();
    world.check_final_network();
    world.is_quiet = true;
    world.run_until(rest_at + QUIET_PERIOD_MS);
    Outcome {
        violation: world.violation,
        counts: world.counts,
        trace: world.trace.unwrap_or_default(),
    }
}
