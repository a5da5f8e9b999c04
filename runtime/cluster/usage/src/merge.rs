//! Adds the hosts' parts up to one report.

use std::collections::BTreeMap;

use berth_wire::history::Gap;
use berth_wire::usage::{Row, Series, SeriesKind, SeriesUsage, Totals, UsageReport};

use crate::part::{Part, RecordedTime, Rows};
use crate::selection::Selection;

/// The parts that have arrived.
#[derive(Debug, Default)]
pub struct Merge {
    /// One for each part.
    times: Vec<RecordedTime>,
    series: BTreeMap<Series, Sum>,
    project: Sum,
    gaps: Vec<Gap>,
}

#[derive(Debug, Default)]
struct Sum {
    total: Totals,
    rows: Rows,
    /// The positions in [`Merge::times`] of the hosts on which it has run.
    runners: Vec<usize>,
    /// Those of the hosts that have forwarded requests to it. Their time says nothing of its processors and memory.
    proxies: Vec<usize>,
}

impl Sum {
    fn add(&mut self, host: usize, total: &Totals, rows: &Rows) {
        let all = || rows.values().chain([total]);
        if all().any(|totals| totals.cpu_micros > 0 || totals.memory_kib_seconds > 0) {
            self.runners.push(host);
        }
        if all().any(|totals| !totals.durations.is_empty()) {
            self.proxies.push(host);
        }

        self.total.add(total);
        for (step, totals) in rows {
            self.rows.entry(*step).or_default().add(totals);
        }
    }

    /// The rates of the whole time, and those of each step.
    fn rates(&self, times: &[RecordedTime], selection: &Selection) -> (Row, Vec<Row>) {
        let [running, forwarding] = [&self.runners, &self.proxies].map(|hosts| JointTime::of(times, hosts));
        let row = |time: i64, totals: &Totals, millis_of: &dyn Fn(&JointTime<'_>) -> u64| Row {
            requests_per_second: totals.to_row(time, millis_of(&forwarding)).requests_per_second,
            ..totals.to_row(time, millis_of(&running))
        };

        let total = row(selection.since, &self.total, &|joint| joint.total_millis());
        let of_step =
            |(time, totals): (&i64, &Totals)| row(*time, totals, &|joint| joint.step_millis(*time, selection.step));
        (total, self.rows.iter().map(of_step).collect())
    }
}

impl Merge {
    /// Takes one host's part.
    pub fn add(&mut self, part: Part) {
        let host = self.times.len();
        self.times.push(part.recorded);
        self.gaps.extend(part.gaps);

        if !part.sum.is_empty() {
            self.project.add(host, &Totals::default(), &part.sum);
        }
        for one in part.series {
            let sum = self.series.entry(one.series).or_default();
            sum.add(host, &one.total, &one.rows);
        }
    }

    /// Notes a host that has taken its part along at `time`, in Unix seconds.
    pub fn add_departure(&mut self, selection: &Selection, host: &str, time: i64) {
        if time > selection.since && selection.concerns_host(host) {
            self.gaps.push(Gap {
                host: host.to_owned(),
                from: selection.since,
                until: time.min(selection.until),
                cause: "it has left the cluster".to_owned(),
            });
        }
    }

    /// `missing_hosts` are the names of those without a part.
    #[must_use]
    pub fn into_report(mut self, selection: &Selection, mut missing_hosts: Vec<String>) -> UsageReport {
        // Other hosts know nothing of a host, so nothing of theirs is missing.
        if let [host] = &Vec::from_iter(self.series.keys().take(2))[..]
            && host.kind == SeriesKind::Host
            && !selection.sums_rows()
        {
            self.gaps.retain(|gap| gap.host == host.name);
            missing_hosts.clear();
        }
        missing_hosts.sort();
        self.gaps
            .sort_by(|one, other| (one.from, &one.host).cmp(&(other.from, &other.host)));

        let mut all = Vec::new();
        for (series, sum) in self.series {
            let (total, rows) = sum.rates(&self.times, selection);
            all.push(SeriesUsage { series, total, rows });
        }
        UsageReport {
            since: selection.since,
            until: selection.until,
            step: selection.step,
            series: all,
            sum: self.project.rates(&self.times, selection).1,
            gaps: self.gaps,
            missing_hosts,
        }
    }
}

/// The time in which any of some hosts has measured. So replicas side by side add up, and a service that has moved
/// keeps its rate. One host's own count is more exact, and is used if it is no shorter.
struct JointTime<'a> {
    hosts: Vec<&'a RecordedTime>,
    /// Sorted, and apart from each other.
    spans: Vec<(i64, i64)>,
}

impl<'a> JointTime<'a> {
    fn of(times: &'a [RecordedTime], positions: &[usize]) -> Self {
        let hosts = Vec::from_iter(positions.iter().map(|position| &times[*position]));
        if hosts.len() == 1 {
            let spans = Vec::new();
            return Self { hosts, spans };
        }

        let mut spans = Vec::from_iter(hosts.iter().flat_map(|host| &host.spans).copied());
        spans.sort_unstable();
        spans.dedup_by(|(next_start, next_end), (_, end)| {
            let overlaps = *next_start <= *end;
            if overlaps {
                *end = (*end).max(*next_end);
            }
            overlaps
        });
        Self { hosts, spans }
    }

    fn total_millis(&self) -> u64 {
        let own = self.hosts.iter().map(|host| host.millis);
        own.fold(self.millis_between(i64::MIN, i64::MAX), u64::max)
    }

    fn step_millis(&self, time: i64, step: i64) -> u64 {
        let own = self.hosts.iter().filter_map(|host| host.step_millis.get(&time));
        own.copied()
            .fold(self.millis_between(time, time.saturating_add(step)), u64::max)
    }

    fn millis_between(&self, from: i64, until: i64) -> u64 {
        let later = &self.spans[self.spans.partition_point(|(_, end)| *end <= from)..];
        let overlapping = later.iter().take_while(|(start, _)| *start < until);
        let seconds = overlapping.map(|(start, end)| until.min(*end).abs_diff(from.max(*start)));
        seconds.fold(0, u64::saturating_add).saturating_mul(1_000)
    }
}
