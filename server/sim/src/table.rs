//! The coverage table of the simulated seeds.

use berth_sim::{Fault, RARE_STATES};
use std::collections::BTreeMap;

/// A state reached by fewer than one in this many seeds is marked as rare.
const RARE_STATE_ONE_IN_SEEDS: u64 = 100;

/// For each coverage label: the number of seeds that hit it, and the total hits.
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

    /// The table rows: faults, then rare states, then all other labels.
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
