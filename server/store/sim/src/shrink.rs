//! Shrinks a failing run: less time, fewer faults and fewer requests, as long as the same invariant is violated.

use crate::faults::RandomFault;
use crate::reduction::Reduction;
use crate::run::{Failure, Options, Outcome, run};

/// Maximum number of simulation runs spent on shrinking one failure. They take a few minutes, and more would
/// gain little.
const MAX_RUNS: u64 = 160;

/// The state of shrinking a failing run.
struct Shrinker {
    best: Options,
    failure: Failure,
    fault_rounds: u64,
    runs: u64,
}

/// Returns a smaller run that violates the same invariant, and its failure; the original run if there is
/// none. `outcome` is the result of running `options`.
pub fn shrink(options: &Options, outcome: &Outcome) -> Option<(Options, Failure)> {
    let mut shrinker = Shrinker {
        best: Options {
            trace: false,
            ..options.clone()
        },
        failure: outcome.failure.clone()?,
        fault_rounds: outcome.fault_rounds,
        runs: 0,
    };
    shrinker.shorten_load();
    shrinker.drop_faults();
    shrinker.disable_features();
    shrinker.reduce_requests();
    shrinker.shorten_load();
    let Shrinker { best, failure, .. } = shrinker;
    Some((best, failure))
}

impl Shrinker {
    /// Reruns the simulation with more of it disabled by `change`, and keeps the smaller run if it still
    /// violates the same invariant.
    fn try_reduction(&mut self, change: impl FnOnce(&mut Reduction)) -> bool {
        if self.runs == MAX_RUNS {
            return false;
        }
        self.runs += 1;
        let mut options = self.best.clone();
        change(&mut options.reduction);
        let outcome = run(&options);
        let same = outcome
            .failure
            .filter(|failure| failure.invariant == self.failure.invariant);
        let Some(failure) = same else { return false };
        self.failure = failure;
        self.fault_rounds = outcome.fault_rounds;
        self.best = options;
        true
    }

    /// Shortens the period in which clients send requests: first cuts it off at the time of the failure, then
    /// bisects for the shortest one that still fails.
    fn shorten_load(&mut self) {
        let at_us = self.failure.at_us;
        self.try_reduction(|reduction| {
            reduction.load_us = Some(reduction.load_us.unwrap_or(u64::MAX).min(at_us + 1));
        });
        let mut low = 0;
        let mut high = self.best.reduction.load_us.unwrap_or(at_us);
        while high - low > 500_000 && self.runs < MAX_RUNS {
            let middle = low + (high - low) / 2;
            if self.try_reduction(|reduction| reduction.load_us = Some(middle)) {
                high = middle;
            } else {
                low = middle;
            }
        }
    }

    /// Removes the faults that the failure does not need: tries dropping runs of consecutive faults, halving
    /// the run length down to one.
    fn drop_faults(&mut self) {
        let all = self.best.reduction.only_faults.clone();
        let mut kept: Vec<u64> = all.unwrap_or_else(|| (0..self.fault_rounds).collect());
        if self.try_reduction(|reduction| reduction.only_faults = Some(Vec::new())) {
            return;
        }
        let mut length = kept.len().div_ceil(2);
        while length > 0 && !kept.is_empty() {
            let mut at = 0;
            while at < kept.len() {
                let end = (at + length).min(kept.len());
                let fewer = [&kept[..at], &kept[end..]].concat();
                let tried = fewer.clone();
                if self.try_reduction(|reduction| reduction.only_faults = Some(tried)) {
                    kept = fewer;
                } else {
                    at = end;
                }
            }
            length /= 2;
        }
    }

    fn disable_features(&mut self) {
        for rate in RandomFault::ALL {
            self.try_reduction(|reduction| reduction.disabled_faults.push(rate));
        }
        self.try_reduction(|reduction| reduction.no_watches = true);
        self.try_reduction(|reduction| reduction.no_groups = true);
        self.try_reduction(|reduction| reduction.no_targeted_faults = true);
        self.try_reduction(|reduction| reduction.no_peer_down = true);
        self.try_reduction(|reduction| reduction.no_expiry_pause = true);
    }

    /// Reduces the number of requests.
    fn reduce_requests(&mut self) {
        let mut thin = 64;
        while thin > 1 && !self.try_reduction(|reduction| reduction.request_stride = thin) {
            thin /= 2;
        }
    }
}
