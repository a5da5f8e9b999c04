//! Lays usage out as tables. A column that has nothing to show is left out, so that the rest fits a screen.

use std::collections::BTreeMap;

use berth_wire::history::Entry;
use berth_wire::usage::{Fill, Row, SeriesUsage, UsageReport};

use super::marks;
use crate::commands::problems::local_time::LocalClock;
use crate::plumbing::table::format_table;

/// Half of an overview is for the busiest, and the rest first for those with trouble. The JSON has all.
const MAX_OVERVIEW_LINES: usize = 20;
/// Less throttling is what any start of a process causes.
const MIN_THROTTLED_PERCENT: f64 = 0.5;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

struct Column {
    title: &'static str,
    /// Whether a row is a reason to show the column.
    matters: fn(&Row) -> bool,
    cell: fn(&Row) -> String,
}

const COLUMNS: [Column; 10] = [
    Column {
        title: "CPU",
        matters: |row| row.cpu_percent > 0.0 || row.memory > 0,
        cell: |row| match row.cpus {
            0 => percent(row.cpu_percent),
            cpus => format!("{:.0} / {} %", row.cpu_percent, cpus.saturating_mul(100)),
        },
    },
    Column {
        title: "THROTTLED",
        matters: |row| row.throttled_percent >= MIN_THROTTLED_PERCENT,
        cell: |row| percent(row.throttled_percent),
    },
    Column {
        title: "MEMORY",
        matters: |row| row.memory > 0,
        cell: |row| {
            let (used, limit) = (row.memory, None);
            fill(Fill { used, limit })
        },
    },
    Column {
        title: "PEAK",
        matters: |row| row.peak.used > 0,
        cell: |row| fill(row.peak),
    },
    Column {
        title: "DISK",
        matters: |row| row.disk.limit.is_some(),
        cell: |row| fill(row.disk),
    },
    Column {
        title: "RESTARTS",
        matters: |row| row.restarts > 0,
        cell: |row| row.restarts.to_string(),
    },
    Column {
        title: "OOM",
        matters: |row| row.memory_kills > 0,
        cell: |row| row.memory_kills.to_string(),
    },
    Column {
        title: "REQUESTS/S",
        matters: |row| row.requests > 0,
        cell: |row| match row.requests_per_second {
            rate if rate < 0.01 && row.requests > 0 => "<0.01".to_owned(),
            rate if rate < 1.0 && row.requests > 0 => format!("{rate:.2}"),
            rate => number(rate),
        },
    },
    Column {
        title: "FAILED",
        matters: |row| row.requests > 0,
        cell: |row| match row.failures as f64 * 100.0 / row.requests as f64 {
            _ if row.failures == 0 => "0".to_owned(),
            share if share < 0.1 => "<0.1 %".to_owned(),
            share => percent(share),
        },
    },
    Column {
        title: "P95",
        matters: |row| row.requests > 0,
        cell: |row| match row.p95_millis {
            None => "-".to_owned(),
            Some(millis @ ..1_000) => format!("{millis} ms"),
            Some(millis) => format!("{} s", number(f64::from(millis) / 1e3)),
        },
    },
];

/// One line for each series, with its total. Empty without any.
pub(super) fn overview(title: &str, mut series: Vec<&SeriesUsage>) -> String {
    if series.is_empty() {
        return String::new();
    }
    let has_trouble = |row: &Row| row.restarts > 0 || row.memory_kills > 0 || row.failures > 0;
    series.sort_by(|one, other| other.total.cpu_percent.total_cmp(&one.total.cpu_percent));
    if let Some(less_busy) = series.get_mut(MAX_OVERVIEW_LINES / 2..) {
        less_busy.sort_by_key(|usage| !has_trouble(&usage.total));
    }
    let further = series.len().saturating_sub(MAX_OVERVIEW_LINES);
    series.truncate(MAX_OVERVIEW_LINES);

    let lines = series.iter().map(|usage| Line {
        label: usage.series.name.clone(),
        row: Some(&usage.total),
        remark: String::new(),
    });
    let mut text = render(title, &Vec::from_iter(lines));
    if further > 0 {
        text += &format!("and {further} more; -o json has all\n");
    }
    text
}

/// One line for each step from the first row or mark on. Nothing has run in a step with dashes, or was recorded.
pub(super) fn course(report: &UsageReport, rows: &[Row], entries: &[&Entry], clock: &LocalClock) -> String {
    let step = report.step.max(1);
    let rows = BTreeMap::from_iter(rows.iter().map(|row| (row.time, row)));
    let mut marks = BTreeMap::<i64, Vec<&Entry>>::new();
    for entry in entries {
        let time = entry.time - entry.time.rem_euclid(step);
        marks.entry(time).or_default().push(entry);
    }

    let times = || rows.keys().chain(marks.keys()).copied();
    let first = times().min().unwrap_or(report.since).max(report.since);
    // The step that has just begun may have no sample yet.
    let last = times().fold(report.until - step, i64::max).min(report.until);
    let steps = std::iter::successors(Some(first), |time| time.checked_add(step)).take_while(|time| *time <= last);

    let is_today = clock.is_today(first);
    let lines = steps.map(|time| Line {
        label: if is_today {
            clock.recent(time)
        } else {
            clock.dated(time)
        },
        row: rows.get(&time).copied(),
        remark: marks::describe(marks.get(&time).cloned().unwrap_or_default()),
    });
    render("TIME", &Vec::from_iter(lines))
}

struct Line<'a> {
    label: String,
    row: Option<&'a Row>,
    remark: String,
}

fn render(first_title: &str, lines: &[Line<'_>]) -> String {
    let matters = |column: &&Column| lines.iter().filter_map(|line| line.row).any(column.matters);
    let columns = Vec::from_iter(COLUMNS.iter().filter(matters));

    let mut titles = vec![first_title];
    titles.extend(columns.iter().map(|column| column.title));
    titles.push("");
    let cells = |line: &Line<'_>| {
        let mut cells = vec![line.label.clone()];
        cells.extend(
            columns
                .iter()
                .map(|column| line.row.map_or_else(|| "-".to_owned(), column.cell)),
        );
        cells.push(line.remark.clone());
        cells
    };

    format_table(&titles, lines.iter().map(cells))
}

/// A tenth is shown only where it matters.
fn number(value: f64) -> String {
    if value == 0.0 || value >= 9.95 {
        format!("{value:.0}")
    } else {
        format!("{value:.1}")
    }
}

fn percent(value: f64) -> String {
    format!("{} %", number(value))
}

/// `88 / 128 MiB`, or `1.5 GiB` without a limit.
fn fill(Fill { used, limit }: Fill) -> String {
    let is_large = limit.unwrap_or(used) >= 2 * GIB;
    let (unit_bytes, unit) = if is_large { (GIB, "GiB") } else { (MIB, "MiB") };
    let scaled = |bytes: u64| number(bytes as f64 / unit_bytes as f64);
    match limit {
        Some(limit) => format!("{} / {} {unit}", scaled(used), scaled(limit)),
        None => format!("{} {unit}", scaled(used)),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_course_has_the_columns_that_matter_its_gaps_and_its_releases() {
        let peak = |mebibytes: u64| json!({ "used": mebibytes * MIB, "limit": 128 * MIB });
        let rows = Vec::<Row>::deserialize(json!([
            { "time": 7_200, "cpu_percent": 31.2, "memory": 80 * MIB, "peak": peak(88), "requests": 7_200,
                "requests_per_second": 12.0, "p95_millis": 96 },
            { "time": 8_400, "cpu_percent": 96.0, "memory": 118 * MIB, "peak": peak(121), "requests": 100,
                "requests_per_second": 0.167, "failures": 12, "p95_millis": 3_072 },
        ]));
        let release = json!({ "id": "1", "time": 8_461, "kind": "deploy", "release": 13, "text": "",
            "subject": { "kind": "stack", "name": "shop" } });
        let report = UsageReport {
            until: 9_010,
            step: 600,
            ..UsageReport::default()
        };

        let entry = Entry::deserialize(release).unwrap();
        let text = course(&report, &rows.unwrap(), &[&entry], &LocalClock::utc(9_010));
        assert_eq!(
            Vec::from_iter(text.lines()),
            [
                "TIME    CPU    MEMORY    PEAK            REQUESTS/S   FAILED   P95",
                "02:00   31 %   80 MiB    88 / 128 MiB    12           0        96 ms",
                "02:10   -      -         -               -            -        -",
                "02:20   96 %   118 MiB   121 / 128 MiB   0.17         12 %     3.1 s   shop release 13",
            ]
        );
    }
}
