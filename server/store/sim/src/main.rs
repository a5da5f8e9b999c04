//! Runs simulator seeds and reports each invariant violation, minimized and with a command that reproduces it.

#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]

mod table;

use berth_sim::{Invariant, Options, Outcome, PlantedBug, RandomFault, Reduction, run, shrink};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use table::Coverage;

const USAGE: &str = "usage: berth-sim (--seed S | --seeds A..B) [--members N] [--churn | --mix] [--v3] [--no-groups] [--plant NAME] [--trace] \
[--no-shrink] [--until EVENT] [--load-us T] [--only-faults A,B,...] [--quiet RATE] [--thin N] [--no-watches] [--no-ambush] [--no-endings] [--no-holds] \
[--threads N] [--keep-going] [--coverage] | --zoo [--plant NAME]";

/// The simulator must detect each deliberately injected bug within this many seeds.
const MAX_SEEDS_PER_BUG: u64 = 2_000;

/// Number of seeds between progress lines.
const PROGRESS_INTERVAL: u64 = 1_000;

thread_local! {
    /// The current seed, so that the panic hook can print it in builds that abort on panic.
    static CURRENT_SEED: Cell<u64> = const { Cell::new(0) };
}

#[derive(Default)]
struct Arguments {
    seeds: Range<u64>,
    /// Cluster size; `None` cycles through one, three and five.
    members: Option<u64>,
    trace: bool,
    churn: bool,
    v3: bool,
    /// Enables random membership changes for half of the seeds, switching on or off every four seeds.
    mix: bool,
    plant: Option<PlantedBug>,
    reduction: Reduction,
    no_shrink: bool,
    /// Number of worker threads; one by default.
    threads: Option<u64>,
    keep_going: bool,
    coverage: bool,
    zoo: bool,
}

impl Arguments {
    fn options_for_seed(&self, seed: u64) -> Options {
        let default_members = [3, 1, 5, 3][usize::try_from(seed % 4).unwrap_or(0)];
        Options {
            churn: self.churn || self.mix && seed / 4 % 2 == 1,
            v3: self.v3,
            plant: self.plant,
            reduction: self.reduction.clone(),
            trace: self.trace,
            ..Options::new(seed, self.members.unwrap_or(default_members))
        }
    }
}

fn main() -> ExitCode {
    let Some(arguments) = parse(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let earlier = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        eprintln!("seed {} panics", CURRENT_SEED.get());
        earlier(info);
    }));
    if arguments.zoo {
        check_planted_bugs(arguments.plant)
    } else {
        run_seeds(&arguments)
    }
}

fn parse(mut args: impl Iterator<Item = String>) -> Option<Arguments> {
    let mut arguments = Arguments::default();
    let reduction = &mut arguments.reduction;
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--seed" => {
                let seed = args.next()?.parse().ok()?;
                arguments.seeds = seed..seed + 1;
            }
            "--seeds" => {
                let range = args.next()?;
                let (first, end) = range.split_once("..")?;
                arguments.seeds = first.parse().ok()?..end.parse().ok()?;
            }
            "--members" => {
                let count = args.next()?.parse().ok();
                arguments.members = Some(count.filter(|count| (1..=9).contains(count))?);
            }
            "--plant" => arguments.plant = Some(PlantedBug::from_name(&args.next()?)?),
            "--trace" => arguments.trace = true,
            "--churn" => arguments.churn = true,
            "--v3" => arguments.v3 = true,
            "--mix" => arguments.mix = true,
            "--no-shrink" => arguments.no_shrink = true,
            "--threads" => arguments.threads = Some(args.next()?.parse().ok()?),
            "--keep-going" => arguments.keep_going = true,
            "--coverage" => arguments.coverage = true,
            "--no-groups" => reduction.no_groups = true,
            "--no-ambush" => reduction.no_targeted_faults = true,
            "--no-endings" => reduction.no_peer_down = true,
            "--no-holds" => reduction.no_expiry_pause = true,
            "--zoo" => arguments.zoo = true,
            "--until" => reduction.until = Some(args.next()?.parse().ok()?),
            "--load-us" => reduction.load_us = Some(args.next()?.parse().ok()?),
            "--only-faults" => {
                let list = args.next()?;
                let rounds = list.split(',').filter(|round| !round.is_empty());
                reduction.only_faults = Some(rounds.map(|round| round.parse().ok()).collect::<Option<_>>()?);
            }
            "--quiet" => reduction.disabled_faults.push(RandomFault::from_name(&args.next()?)?),
            "--thin" => reduction.request_stride = args.next()?.parse().ok()?,
            "--no-watches" => reduction.no_watches = true,
            _ => return None,
        }
    }
    (arguments.zoo || !arguments.seeds.is_empty()).then_some(arguments)
}

/// Runs the seeds on worker threads; outcomes arrive in any order.
fn run_parallel(arguments: &Arguments, mut on_outcome: impl FnMut(&Options, Outcome) -> bool) {
    let next = AtomicU64::new(arguments.seeds.start);
    let stop = AtomicBool::new(false);
    let (sender, outcomes) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads.unwrap_or(1).max(1) {
            let (sender, next, stop) = (sender.clone(), &next, &stop);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= arguments.seeds.end {
                        break;
                    }
                    CURRENT_SEED.set(seed);
                    let options = arguments.options_for_seed(seed);
                    let outcome = run(&options);
                    if sender.send((options, outcome)).is_err() {
                        break;
                    }
                }
            });
        }
        drop(sender);
        for (options, outcome) in outcomes {
            if !on_outcome(&options, outcome) {
                stop.store(true, Ordering::Relaxed);
                break;
            }
        }
    });
}

fn run_seeds(arguments: &Arguments) -> ExitCode {
    let (mut events, mut committed, mut completed, mut failed) = (0, 0, 0, 0);
    let mut coverage = Coverage::default();
    let single = arguments.seeds.end - arguments.seeds.start == 1;
    run_parallel(arguments, |options, outcome| {
        outcome.trace.iter().for_each(|line| println!("{line}"));
        events += outcome.events;
        committed += outcome.committed;
        completed += 1;
        coverage.add(&outcome.coverage);
        if completed % PROGRESS_INTERVAL == 0 {
            println!("{completed} seeds, {events} events, {committed} entries committed, {failed} failed");
        }
        if outcome.failure.is_some() {
            failed += 1;
            report_failure(arguments, options, &outcome);
            return arguments.keep_going;
        }
        if single {
            println!(
                "seed {}: hash {:016x}, {:?}",
                options.seed, outcome.hash, outcome.coverage
            );
        }
        true
    });
    if arguments.coverage {
        coverage.lines().iter().for_each(|line| println!("{line}"));
    }
    println!("{completed} seeds, {events} events, {committed} entries committed: {failed} failed");
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Prints the violation and the command that reproduces it.
fn report_failure(arguments: &Arguments, options: &Options, outcome: &Outcome) {
    let Some(failure) = &outcome.failure else { return };
    println!("seed {} with {} members: {failure}", options.seed, options.members);
    println!("again: {}", options.repro_command());
    let shrunk = (!arguments.no_shrink && !arguments.keep_going).then(|| shrink(options, outcome));
    if let Some((shrunk, failure)) = shrunk.flatten() {
        println!("minimized: {failure}");
        println!("again: {} --no-shrink", shrunk.repro_command());
    }
}

/// Checks that the simulator detects every injectable bug (or just `only`), and that every invariant is
/// violated by at least one bug. Does not work in release builds: some bugs are detected by catching a panic,
/// which aborts there.
fn check_planted_bugs(only: Option<PlantedBug>) -> ExitCode {
    let (mut missed, mut all) = (0, 0);
    let mut unbroken: BTreeSet<String> = Invariant::ALL
        .iter()
        .map(|invariant| format!("{invariant:?}"))
        .collect();
    for plant in PlantedBug::all().filter(|plant| only.is_none_or(|only| only == *plant)) {
        all += 1;
        let found = (0..MAX_SEEDS_PER_BUG).find_map(|seed| {
            CURRENT_SEED.set(seed);
            let options = Options {
                churn: plant.needs_churn(),
                v3: plant.needs_v3(),
                plant: Some(plant),
                ..Options::new(seed, 3)
            };
            let failure = run(&options).failure?;
            unbroken.remove(&format!("{:?}", failure.invariant));
            plant.is_detected_by(failure.invariant).then_some((seed, failure))
        });
        match found {
            Some((seed, failure)) => println!("{plant:?}: found by seed {seed}: {:?}", failure.invariant),
            None => {
                missed += 1;
                println!("{plant:?}: not found within {MAX_SEEDS_PER_BUG} seeds");
            }
        }
    }
    println!("{} of {all} planted bugs found", all - missed);
    if only.is_some() {
        unbroken.clear();
    }
    if !unbroken.is_empty() {
        println!("no planted bug breaks {unbroken:?}");
    }
    if missed == 0 && unbroken.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
