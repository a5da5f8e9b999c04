//! The simulator's coverage report: a table of how many seeds reached each tracked state.

use berth_sim::{Fault, RARE_STATES};
use std::collections::BTreeMap;

/// The coverage report marks a state as rare if fewer than one in this many seeds reach it.
const RARE_STATE_ONE_IN_SEEDS: u64 = 100;

/// Coverage totals across runs: for each tracked state, how many seeds reached it and how often it occurred.
#[derive(Default)]
pub(crate) struct Coverage {
    total_seeds: u64,
    counts: BTreeMap<&'static str, (u64, u64)>,
}

impl Coverage {
    pub(crate) fn add(&mut self, one: &BTreeMap<&'static str, u64>) {
        self.total_seeds += 1;
        for (label, times) in one {
            let (seeds, all) = self.counts.entry(label).or_default();
            *seeds += 1;
            *all += times;
        }
    }

    /// Formats the rows of the coverage report: faults first, then rare states, then all other counters.
    pub(crate) fn lines(&self) -> Vec<String> {
        let faults = Fault::all().map(Fault::label);
        let named: Vec<&str> = faults.chain(RARE_STATES).collect();
        let others = self.counts.keys().copied().filter(|label| !named.contains(label));
        let mut lines = vec![format!("{:<48} {:>7} {:>7} {:>9}", "reached", "seeds", "%", "times")];
        for label in named.iter().copied().chain(others) {
            let (seeds, times) = self.counts.get(label).copied().unwrap_or_default();
            let tenths = seeds * 1_000 / self.total_seeds.max(1);
            let rare = if seeds * RARE_STATE_ONE_IN_SEEDS < self.total_seeds {
                "  rare"
            } else {
                ""
            };
            lines.push(format!(
                "{label:<48} {seeds:>7} {:>5}.{} {times:>9}{rare}",
                tenths / 10,
                tenths % 10
            ));
        }
        lines
    }
}
