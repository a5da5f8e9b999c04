//! What one host sends of its usage.

use std::collections::BTreeMap;

use berth_wire::history::Gap;
use berth_wire::usage::{Series, Totals};
use serde::{Deserialize, Serialize};

/// Totals by the start of their step, in Unix seconds.
pub(crate) type Rows = BTreeMap<i64, Totals>;

/// A frame that lacks less than this was measured whole, since samples are not quite punctual.
const JITTER_MILLIS: u64 = 1_500;

/// The usage that one host has for a [`Selection`](crate::Selection).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Part {
    pub(crate) recorded: RecordedTime,
    pub(crate) series: Vec<SeriesPart>,
    pub(crate) sum: Rows,
    pub(crate) gaps: Vec<Gap>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeriesPart {
    pub(crate) series: Series,
    pub(crate) total: Totals,
    pub(crate) rows: Rows,
}

/// When a host has measured. Rates refer to that time, so a gap lowers none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RecordedTime {
    /// By the monotonic clock.
    pub(crate) millis: u64,
    /// The same for each step.
    pub(crate) step_millis: BTreeMap<i64, u64>,
    /// Each start and end by the wall clock, in Unix seconds. They show which hosts have measured side by side.
    pub(crate) spans: Vec<(i64, i64)>,
}

impl RecordedTime {
    /// Adds a frame that begins at `time`. `step` is `None` for a query without rows.
    pub(crate) fn add(&mut self, time: i64, period: i64, millis: u64, step: Option<i64>) {
        self.millis = self.millis.saturating_add(millis);
        if let Some(step) = step {
            let counted = self.step_millis.entry(step).or_default();
            *counted = counted.saturating_add(millis);
        }

        let end = time.saturating_add(measured_seconds(period, millis));
        match self.spans.last_mut() {
            Some((_, last_end)) if *last_end == time => *last_end = end,
            Some(_) | None => self.spans.push((time, end)),
        }
    }
}

/// How many seconds of a frame's period were measured.
pub(crate) fn measured_seconds(period: i64, millis: u64) -> i64 {
    let is_whole = millis.saturating_add(JITTER_MILLIS) / 1_000 >= period.unsigned_abs();
    if is_whole {
        period
    } else {
        (millis / 1_000).cast_signed()
    }
}
