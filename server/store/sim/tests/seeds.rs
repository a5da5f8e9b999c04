//! Simulator tests: seeded runs violate no invariant, injected bugs are detected, failing runs can be
//! minimized, and runs are deterministic.

use berth_sim::{Failure, Invariant, Options, Outcome, PlantedBug, Reduction, run, shrink};
use std::collections::BTreeMap;

/// Seed counts for one, three and five members, membership churn and v3 clients. `BERTH_SIM_SEEDS` multiplies
/// them; if it is unset, `BERTH_TEST_FULL=1` multiplies them by [`FULL_RUN_SEED_MULTIPLIER`].
const ONE_MEMBER_SEEDS: u64 = 50;
const THREE_MEMBER_SEEDS: u64 = 110;
const FIVE_MEMBER_SEEDS: u64 = 16;
const CHURN_SEEDS: u64 = 60;
const V3_SEEDS: u64 = 32;
const FULL_RUN_SEED_MULTIPLIER: u64 = 6;

/// The simulator must detect each deliberately injected bug within this many seeds.
const MAX_SEEDS_PER_BUG: u64 = 2_000;

/// Seeds known to detect these injected bugs; they are tried first. If they stop working after a simulator
/// change, the test searches for others and prints them.
const KNOWN_BUG_DETECTING_SEEDS: [(PlantedBug, u64); 7] = [
    (PlantedBug::SnapshotReportLost, 79),
    (PlantedBug::MarkBeforeSnapshot, 79),
    (PlantedBug::TruncationNotWritten, 7),
    (PlantedBug::TornTailAccepted, 23),
    (PlantedBug::RefusalTakenForVote, 42),
    (PlantedBug::VoteGivenTwice, 12),
    (PlantedBug::SnapshotAltered, 12),
];

/// (seed, cluster size) pairs for regression tests. They cover an election during a snapshot install,
/// recovery of a compacted log that starts with an overwritten entry, and corruption of the newest snapshot
/// after log compaction.
const REGRESSION_SEEDS: [(u64, u64); 6] = [(3_938, 5), (26_766, 5), (463, 3), (968, 3), (897, 1), (178, 5)];

/// (seed, cluster size) pairs for regression tests with membership changes. They cover: a sole voter leading
/// before its log or term is on disk, or learners seeing that term; a removal notice batched with other
/// inputs; removed members notified too early; a leader with the longest log removing itself; a crash in the
/// middle of a large write; snapshots from two leaders in one input batch.
const CHURN_REGRESSION_SEEDS: [(u64, u64); 12] = [
    (16, 3),
    (408, 3),
    (315, 3),
    (1_613, 1),
    (2_265, 1),
    (2_373, 1),
    (3_180, 3),
    (643, 3),
    (2_008, 3),
    (1_967, 3),
    (1_114, 3),
    (42_189, 1),
];

/// (seed, cluster size) pairs for regression tests with targeted faults. They cover: a request to a learner
/// that is still receiving its snapshot; a snapshot that masks the WAL's commit index until the snapshot is
/// corrupted; three consecutive split votes between two voters.
const TARGETED_REGRESSION_SEEDS: [(u64, u64); 3] = [(3_017_180, 3), (29_780, 3), (5_004_693, 1)];

#[expect(
    clippy::disallowed_methods,
    reason = "the test runner sets the seed count through the environment"
)]
fn env_u64(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Scales a seed count by the multiplier from the environment.
fn scaled_seed_count(count: u64) -> u64 {
    let full = env_u64("BERTH_TEST_FULL").map(|_| FULL_RUN_SEED_MULTIPLIER);
    count * env_u64("BERTH_SIM_SEEDS").or(full).unwrap_or(1)
}

fn simulation_options(seed: u64, members: u64, churn: bool) -> Options {
    Options {
        churn,
        ..Options::new(seed, members)
    }
}

/// Runs the seeds and accumulates their coverage.
fn check_seeds(members: u64, churn: bool, range: std::ops::Range<u64>, coverage: &mut BTreeMap<&'static str, u64>) {
    assert_simulations_pass(range.map(|seed| simulation_options(seed, members, churn)), coverage);
}

fn assert_simulations_pass(all: impl Iterator<Item = Options>, coverage: &mut BTreeMap<&'static str, u64>) {
    for options in all {
        let (seed, members) = (options.seed, options.members);
        let outcome = run(&options);
        if let Some(failure) = outcome.failure {
            panic!(
                "seed {seed} with {members} members: {failure}\nagain: {}",
                options.repro_command()
            );
        }
        for (label, times) in outcome.coverage {
            *coverage.entry(label).or_default() += times;
        }
    }
}

fn assert_states_covered(coverage: &BTreeMap<&'static str, u64>, all: &[&str]) {
    for label in all {
        assert!(coverage.contains_key(label), "never exercised: {label} in {coverage:?}");
    }
    assert!(!coverage.contains_key("keys undecided"), "{coverage:?}");
}

#[test]
fn invariants_hold_with_one_member() {
    let mut coverage = BTreeMap::new();
    check_seeds(1, false, 0..scaled_seed_count(ONE_MEMBER_SEEDS), &mut coverage);
    let all = [
        "crashes",
        "power cuts",
        "recoveries cut",
        "pauses",
        "slow disks",
        "full disks",
        "time paused or resumed",
        "disk errors",
        "bits changed",
        "damage refused",
        "snapshots saved",
        "snapshots failed",
        "compactions",
    ];
    assert_states_covered(&coverage, &all);
}

#[test]
fn invariants_hold_with_three_members() {
    let mut coverage = BTreeMap::new();
    check_seeds(3, false, 0..scaled_seed_count(THREE_MEMBER_SEEDS), &mut coverage);
    let all = [
        "crashes",
        "recoveries cut",
        "damage refused",
        "damaged messages",
        "network faults",
        "leader changes",
        "leadership transferred",
        "live leader reported as down",
        "snapshots sent",
        "snapshots installed",
        "events watched",
        "watches cleared",
        "reads completed",
        "writes completed",
        "refused by the keyspace",
        "no leader",
        "overloaded",
        "superseded",
        "timed out",
        "keys checked",
        "groups written",
        "groups refused",
        "groups ended",
    ];
    assert_states_covered(&coverage, &all);
}

#[test]
fn invariants_hold_with_five_members() {
    check_seeds(5, false, 0..scaled_seed_count(FIVE_MEMBER_SEEDS), &mut BTreeMap::new());
}

#[test]
fn invariants_hold_with_membership_churn() {
    let mut coverage = BTreeMap::new();
    for (members, share) in [(3, 2), (1, 4), (2, 4)] {
        check_seeds(members, true, 0..scaled_seed_count(CHURN_SEEDS) / share, &mut coverage);
    }
    let all = [
        "learners added",
        "learners promoted",
        "members removed",
        "members replaced",
        "members updated",
        "members notified of their removal",
        "members ended",
        "leadership transferred",
        "snapshots installed",
        "change: not leader",
        "change: in progress",
        "change: unknown member",
        "change: removed member",
        "change: member exists",
        "change: not caught up",
        "change: quorum at risk",
        "change: last voter",
    ];
    assert_states_covered(&coverage, &all);
}

#[test]
fn regression_seeds_pass() {
    // Disable the simulator features that were off when these seeds were recorded, so that they reproduce the
    // same runs.
    let as_recorded = |(seed, members, churn): (u64, u64, bool)| Options {
        reduction: Reduction {
            no_groups: true,
            no_targeted_faults: true,
            no_peer_down: true,
            no_expiry_pause: true,
            ..Reduction::default()
        },
        ..simulation_options(seed, members, churn)
    };
    let fixed = REGRESSION_SEEDS.iter().map(|(seed, members)| (*seed, *members, false));
    let churning = CHURN_REGRESSION_SEEDS
        .iter()
        .map(|(seed, members)| (*seed, *members, true));
    assert_simulations_pass(fixed.chain(churning).map(as_recorded), &mut BTreeMap::new());
    let targeted = TARGETED_REGRESSION_SEEDS.iter();
    let targeted = targeted.map(|(seed, members)| Options {
        reduction: Reduction {
            no_groups: true,
            no_peer_down: true,
            no_expiry_pause: true,
            ..Reduction::default()
        },
        ..simulation_options(*seed, *members, true)
    });
    assert_simulations_pass(targeted, &mut BTreeMap::new());
}

#[test]
fn invariants_hold_with_v3_clients() {
    let mut coverage = BTreeMap::new();
    let all = (0..scaled_seed_count(V3_SEEDS)).map(|seed| Options {
        v3: true,
        ..simulation_options(seed, [3, 1, 3, 5][usize::try_from(seed % 4).unwrap()], seed % 8 == 2)
    });
    assert_simulations_pass(all, &mut coverage);
    let all = [
        "v3 renewals",
        "v3 watches overtaken",
        "snapshots installed",
        "leader changes",
    ];
    assert_states_covered(&coverage, &all);
    assert!(
        coverage["v3 revisions"] > 1_000 && coverage["v3 leases ended"] > 100,
        "{coverage:?}"
    );
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for (seed, churn) in [(1, false), (2, true), (3, false)] {
        let readable = || {
            run(&Options {
                trace: true,
                ..simulation_options(seed, 3, churn)
            })
        };
        let (first, second) = (readable(), readable());
        assert_eq!(first.trace, second.trace);
        assert_eq!(first.hash, second.hash);
        assert_eq!(first.hash, run(&simulation_options(seed, 3, churn)).hash);
        assert_ne!(first.hash, run(&simulation_options(seed + 100, 3, churn)).hash);
    }
}

#[test]
fn stopping_early_gives_a_prefix_of_the_full_trace() {
    let whole = run(&Options {
        trace: true,
        ..Options::new(4, 3)
    });
    let events = whole.events / 2;
    let half = run(&Options {
        trace: true,
        reduction: Reduction {
            until: Some(events),
            ..Reduction::default()
        },
        ..Options::new(4, 3)
    });
    assert!(half.failure.is_none() && half.events >= events && half.events < whole.events);
    assert!(whole.trace.starts_with(&half.trace));
}

/// Searches for a seed with which the simulator detects the injected bug `plant`.
fn find_detecting_seed(plant: PlantedBug) -> Option<(Options, Outcome)> {
    let known = KNOWN_BUG_DETECTING_SEEDS.iter().filter(|(bug, _)| *bug == plant);
    known
        .map(|(_, seed)| *seed)
        .chain(0..MAX_SEEDS_PER_BUG)
        .find_map(|seed| {
            let options = Options {
                plant: Some(plant),
                v3: plant.needs_v3(),
                ..simulation_options(seed, 3, plant.needs_churn())
            };
            let outcome = run(&options);
            let broken = outcome.failure.as_ref()?.invariant;
            plant.is_detected_by(broken).then_some((options, outcome))
        })
}

#[test]
fn every_injected_bug_is_detected_and_every_invariant_detects_one() {
    let mut unbroken: Vec<Invariant> = Invariant::ALL.to_vec();
    for plant in PlantedBug::all() {
        let Some((options, outcome)) = find_detecting_seed(plant) else {
            panic!("{plant:?} is not found within {MAX_SEEDS_PER_BUG} seeds");
        };
        let invariant = outcome.failure.map(|failure| failure.invariant);
        println!("{plant:?}: seed {}: {invariant:?}", options.seed);
        unbroken.retain(|unbroken| Some(*unbroken) != invariant);
    }
    assert_eq!(unbroken, [], "no planted bug violates these invariants");
}

#[test]
fn failure_shrinks_to_a_command_that_reproduces_it() {
    let (options, outcome) = find_detecting_seed(PlantedBug::HardStateNotWritten).expect("the bug is detected");
    let (small, failure): (Options, Failure) = shrink(&options, &outcome).expect("it failed");
    let whole = outcome.failure.expect("it failed");
    assert_eq!(failure.invariant, whole.invariant);
    assert!(failure.event < whole.event, "{failure} is no smaller than {whole}");
    assert!(
        small.repro_command().contains("--load-us") && small.repro_command().contains("--plant HardStateNotWritten")
    );
    let again = run(&small).failure.expect("it fails again");
    assert_eq!(
        (again.at_us, again.event, again.detail),
        (failure.at_us, failure.event, failure.detail)
    );
}
