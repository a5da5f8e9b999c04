//! Sums one host's frames by step, and notices the times for which it has none.

use std::collections::BTreeMap;

use berth_wire::history::Gap;
use berth_wire::usage::{Series, SeriesKind, Totals};

use crate::format::{StoredFrame, decode_series, decode_totals};
use crate::frame::MINUTE_SECONDS;
use crate::part::{Part, Rows, SeriesPart, measured_seconds};
use crate::selection::Selection;

/// A restart of Berth, as for an upgrade, is no gap worth a line.
const MIN_GAP_SECONDS: i64 = MINUTE_SECONDS;
/// Of more gaps of one host, the longest are named.
const MAX_GAPS: usize = 5;
/// Each `docker run` can bring a new name. Of more series, those that have used least are summed as [`OTHERS`].
pub(crate) const MAX_SERIES: usize = 2_000;
/// No container can have this name.
const OTHERS: &str = "(others)";

/// The host that reads its usage.
#[derive(Debug, Clone)]
pub struct Host {
    /// Its name.
    pub name: String,
    /// Its ID in its cluster. Frames with another one are left out, so that one cluster learns nothing about another.
    pub membership: Option<String>,
}

pub(crate) struct Reading<'a> {
    selection: &'a Selection,
    host: &'a Host,
    part: Part,
    /// The position of each series in the part.
    positions: BTreeMap<Series, usize>,
    /// The encoded series of the last frame.
    known_series: Vec<u8>,
    /// For each of those, its position if it is selected.
    targets: Vec<Option<usize>>,
    /// The end of the frames so far; `None` before the first one that the host has ever recorded.
    recorded_until: Option<i64>,
    /// Why something after that was skipped, for the gap.
    skipped: Option<&'static str>,
}

impl<'a> Reading<'a> {
    pub(crate) fn new(selection: &'a Selection, host: &'a Host, has_earlier_days: bool) -> Self {
        Self {
            selection,
            host,
            part: Part::default(),
            positions: BTreeMap::new(),
            known_series: Vec::new(),
            targets: Vec::new(),
            recorded_until: has_earlier_days.then_some(selection.since),
            skipped: None,
        }
    }

    pub(crate) fn note_damage(&mut self) {
        self.skipped = Some("its file is damaged");
    }

    pub(crate) fn add(&mut self, frame: &StoredFrame) {
        let memberships = frame.membership.as_ref().zip(self.host.membership.as_ref());
        if memberships.is_some_and(|(then, now)| then != now) {
            self.skipped = Some("that was before it last joined a cluster");
            return;
        }

        self.note_measured_time(frame);
        let Some(step) = self.selection.step_of(frame.time) else {
            return;
        };

        let row = self.selection.has_rows.then_some(step);
        self.part.recorded.add(frame.time, frame.period, frame.millis, row);
        if frame.series != self.known_series {
            self.choose_targets(frame);
        }

        for (target, encoded) in self.targets.iter().zip(frame.encoded_totals()) {
            let Some(position) = *target else { continue };
            let Some(totals) = decode_totals(encoded) else { continue };

            let series = &mut self.part.series[position];
            series.total.add(&totals);
            if self.selection.has_rows {
                let rows = if self.selection.sums_rows() {
                    &mut self.part.sum
                } else {
                    &mut series.rows
                };
                rows.entry(step).or_default().add(&totals);
            }
        }
    }

    /// `now` is in Unix seconds.
    pub(crate) fn finish(mut self, now: i64) -> Part {
        self.note_gap_until(now);
        self.sum_least_used();

        let gaps = &mut self.part.gaps;
        gaps.sort_by_key(|gap| gap.from - gap.until);
        gaps.truncate(MAX_GAPS);
        self.part
    }

    fn choose_targets(&mut self, frame: &StoredFrame) {
        if self.part.series.len() > 2 * MAX_SERIES {
            self.sum_least_used();
        }

        self.known_series.clone_from(&frame.series);
        self.targets.clear();
        for encoded in frame.encoded_series() {
            let selected = decode_series(encoded).and_then(|series| self.selection.report_as(series, &self.host.name));
            let target = selected.map(|series| self.position_of(series));
            self.targets.push(target);
        }

        // The totals after the last selected series need not even be skipped.
        while self.targets.last() == Some(&None) {
            self.targets.pop();
        }
    }

    fn position_of(&mut self, series: Series) -> usize {
        *self.positions.entry(series).or_insert_with_key(|series| {
            self.part.series.push(SeriesPart {
                series: series.clone(),
                total: Totals::default(),
                rows: Rows::new(),
            });
            self.part.series.len() - 1
        })
    }

    /// Changes the positions. Only a query without a name has so many series, and they have no rows then.
    fn sum_least_used(&mut self) {
        let all = &mut self.part.series;
        if all.len() <= MAX_SERIES {
            return;
        }
        all.sort_by_key(|SeriesPart { series, total, .. }| {
            let used = total.cpu_micros.saturating_add(total.memory_kib_seconds);
            (series.kind != SeriesKind::Host, std::cmp::Reverse(used))
        });
        let least_used = all.split_off(MAX_SERIES - 1);
        self.positions = all.iter().map(|one| one.series.clone()).zip(0..).collect();

        let others = self.position_of(Series::new(SeriesKind::Container, OTHERS));
        for one in least_used {
            self.part.series[others].total.add(&one.total);
        }
    }

    /// A frame that was measured in part lies before a stop, or after a start. So it either continues the frames so
    /// far, or ends with its period.
    fn note_measured_time(&mut self, frame: &StoredFrame) {
        let seconds = measured_seconds(frame.period, frame.millis);
        let period_end = frame.time.saturating_add(frame.period);
        let start = match self.recorded_until {
            Some(until) if until >= frame.time => until,
            Some(_) | None => frame.time.max(period_end.min(self.selection.until) - seconds),
        };

        self.note_gap_until(start);
        let end = period_end.min(start.saturating_add(seconds));
        self.recorded_until = self.recorded_until.max(Some(end));
    }

    fn note_gap_until(&mut self, time: i64) {
        let skipped = self.skipped.take();
        let Some(from) = self.recorded_until.or(skipped.and(Some(self.selection.since))) else {
            return;
        };

        let (from, until) = (from.max(self.selection.since), time.min(self.selection.until));
        let cause = skipped.unwrap_or("Berth did not run, or had no space");
        if until.saturating_sub(from) >= MIN_GAP_SECONDS {
            self.part.gaps.push(Gap {
                host: self.host.name.clone(),
                from,
                until,
                cause: cause.to_owned(),
            });
        }
    }
}
