//! The unit that is recorded: all series of one host for one period.

use std::collections::BTreeMap;

use berth_wire::usage::{Series, Totals};

/// The period of a new frame.
pub const MINUTE_SECONDS: i64 = 60;
/// The period of a frame that is older than [`FINE_DAYS`].
pub(crate) const COARSE_SECONDS: i64 = 600;
/// Days begin at midnight UTC.
pub(crate) const DAY_SECONDS: i64 = 86_400;
/// Minutes are kept for this many days.
pub(crate) const FINE_DAYS: u8 = 2;
/// Older frames are not read.
pub(crate) const KEPT_DAYS: u8 = 30;

/// What a host has measured in one period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Its start, in Unix seconds. It is a multiple of `period`.
    pub time: i64,
    /// Its length in seconds.
    pub period: i64,
    /// How much of it was measured, by the monotonic clock.
    pub millis: u64,
    /// Tells the frames of one period apart, such as those before and after a restart.
    pub id: u64,
    /// The ID that the host had in its cluster; `None` without one. Each join makes a new ID.
    pub membership: Option<String>,
    /// The host's own series has no name, since that can change.
    pub series: BTreeMap<Series, Totals>,
}

impl Frame {
    /// The empty frame of this period that `time` falls into.
    #[must_use]
    pub fn around(time: i64, period: i64) -> Self {
        Self {
            time: round_down(time, period),
            period,
            millis: 0,
            id: 0,
            membership: None,
            series: BTreeMap::new(),
        }
    }

    /// Adds what was measured in `millis` more.
    pub fn add(&mut self, millis: u64, series: impl IntoIterator<Item = (Series, Totals)>) {
        self.millis = self.millis.saturating_add(millis);
        for (series, totals) in series {
            self.series.entry(series).or_default().add(&totals);
        }
    }
}

pub(crate) fn round_down(time: i64, step: i64) -> i64 {
    time.saturating_sub(time.rem_euclid(step))
}
