//! Plays seeds: no invariant breaks, each planted fault is found, and a seed can be played again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_cluster_sim::{Options, Plant, run};

/// Seeds within which each planted fault has to show.
const MAX_SEEDS_PER_FAULT: u64 = 3_000;

fn is_full() -> bool {
    std::env::var("BERTH_TEST_FULL").is_ok_and(|value| value == "1")
}

fn number(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

/// Plays the seeds on two threads, prints what happened in all of them, and returns that.
#[expect(clippy::print_stdout, reason = "the summary is for who runs the test")]
fn play(seeds: Range<u64>, is_large: bool) -> BTreeMap<&'static str, u64> {
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let outcomes = taken.take_while(|seed| *seed < seeds.end).map(|seed| {
            let options = Options {
                seed,
                is_large,
                ..Options::default()
            };
            (seed, run(options))
        });
        outcomes.collect::<Vec<_>>()
    };
    let outcomes = std::thread::scope(|scope| {
        let other = scope.spawn(work);
        [work(), other.join().expect("no panic")].concat()
    });
    let (mut counts, mut broken) = (BTreeMap::new(), Vec::new());
    for (seed, outcome) in outcomes {
        broken.extend(
            outcome
                .violation
                .map(|violation| format!("seed {seed}: {violation}")),
        );
        for (what, count) in outcome.counts {
            *counts.entry(what).or_default() += count;
        }
    }
    let description: Vec<String> = counts
        .iter()
        .map(|(what, count)| format!("{count} {what}"))
        .collect();
    let hosts = if is_large { "1,000" } else { "3 to 12" };
    let all = seeds.end - seeds.start;
    println!(
        "{all} seeds of {hosts} hosts, {} broken: {}",
        broken.len(),
        description.join(", ")
    );
    assert!(broken.is_empty(), "{}", broken.join("\n"));
    counts
}

#[test]
fn small_clusters_keep_the_invariants() {
    let first = number("BERTH_SIM_FIRST").unwrap_or(0);
    let count = number("BERTH_SIM_COUNT").unwrap_or(if is_full() { 10_000 } else { 200 });
    let counts = play(first..first + count, false);
    for what in [
        "fail-overs",
        "hand-overs",
        "aborted hand-overs",
        "returns",
        "refusals",
        "orders",
        "restored backups",
        "hosts removed",
        "kills at a deadline",
    ] {
        assert!(counts.contains_key(what), "the seeds had no {what}");
    }
}

/// In the first a group's new host is lost when it has taken one member of two; in the second a hand-over waits for a host
/// that has said that it would be back. In the others a backup is restored just after a handover.
#[test]
fn rare_seeds_keep_the_invariants() {
    for seed in [5_162, 9_701, 2_107, 2_784, 4_107] {
        play(seed..seed + 1, false);
    }
}

#[test]
fn large_clusters_keep_the_invariants() {
    let counts = play(0..if is_full() { 20 } else { 1 }, true);
    assert!(counts["fail-overs"] > 0);
}

/// These seeds are tried first. When the simulator changes, the search still finds others, and the test prints them.
const KNOWN_SEEDS: [(Plant, u64); 6] = [
    (Plant::OwnLease, 75),
    (Plant::Leases, 317),
    (Plant::Registrations, 55),
    (Plant::Report, 61),
    (Plant::Eviction, 188),
    (Plant::Settings, 330),
];

#[test]
fn each_planted_fault_is_found() {
    let mut missed = Vec::new();
    for plant in Plant::ALL {
        let known = KNOWN_SEEDS.iter().filter(|(fault, _)| *fault == plant);
        let mut seeds = known.map(|(_, seed)| *seed).chain(0..MAX_SEEDS_PER_FAULT);
        let found = seeds.find_map(|seed| {
            let sound = Options {
                seed,
                ..Options::default()
            };
            let violation = run(Options {
                plant: Some(plant),
                ..sound
            })
            .violation?;
            run(sound).violation.is_none().then_some((seed, violation))
        });
        match found {
            Some((seed, violation)) => println!("planted {plant:?}: seed {seed}, {violation}"),
            None => missed.push(plant),
        }
    }
    assert_eq!(missed, []);
}

/// With `BERTH_SIM_SEED` it plays that seed and prints the trace.
#[test]
fn a_seed_is_replayed_with_the_same_trace() {
    let asked = number("BERTH_SIM_SEED");
    let plant = std::env::var("BERTH_SIM_PLANT").unwrap_or_default();
    for seed in asked.map_or(0..5, |seed| seed..seed + 1) {
        let options = Options {
            seed,
            is_large: asked.is_some() && number("BERTH_SIM_LARGE") == Some(1),
            plant: Plant::ALL.into_iter().find(|one| format!("{one:?}") == plant),
            is_traced: true,
        };
        let trace = run(options).trace;
        if asked.is_some() {
            println!("{}", trace.join("\n"));
        }
        assert!(
            !trace.is_empty() && trace == run(options).trace,
            "seed {seed} has two traces"
        );
    }
}
