//! Writes days of usage, harms them, and reads them.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use berth_wire::usage::{Fill, Series, SeriesKind, Totals, UsageQuery, UsageReport};
use tempfile::TempDir;

use super::*;
use crate::frame::DAY_SECONDS;
use crate::reading::MAX_SERIES;

/// The start of day 20,000.
const START: i64 = 20_000 * DAY_SECONDS;
const HOUR: i64 = 3_600;

struct Disk {
    directory: TempDir,
    archive: Archive,
}

fn service(name: &str) -> Series {
    Series {
        project: "shop".to_owned(),
        service: name.to_owned(),
        ..Series::new(SeriesKind::Service, format!("shop_{name}"))
    }
}

/// A minute in which `web` has half a core and 60 requests, and `db` a tenth of a core.
fn minute(time: i64) -> Frame {
    let cpu = |percent: u64| Totals {
        cpu_micros: percent * 600_000,
        ..Totals::default()
    };
    let mut web = cpu(50);
    let (used, limit) = (64 << 20, Some(128 << 20));
    web.count_memory(Fill { used, limit }, 60_000);

    let route = Series {
        route: "shop.example".to_owned(),
        ..service("web")
    };
    let requests = Totals {
        durations: [(10, 50), (96, 10)].into(),
        failures: 1,
        ..Totals::default()
    };
    let host = Series::new(SeriesKind::Host, "");

    let mut frame = Frame::around(time, MINUTE_SECONDS);
    let series = [
        (service("web"), web),
        (service("db"), cpu(10)),
        (route, requests),
        (host, cpu(70)),
    ];
    frame.add(60_000, series);
    frame
}

impl Disk {
    fn new(max_bytes: u64) -> Self {
        let directory = TempDir::new().unwrap();
        let archive = Archive::new(directory.path(), max_bytes);
        Self { directory, archive }
    }

    fn with_minutes(times: Range<i64>) -> Self {
        let host = Self::new(MAX_BYTES);
        host.record(times);
        host
    }

    fn record(&self, times: Range<i64>) {
        for time in times.clone().step_by(60) {
            self.archive.append(&minute(time)).unwrap();
        }
        self.archive.expire(times.end - 1).unwrap();
    }

    fn file(&self, day: i64) -> PathBuf {
        self.directory.path().join(format!("{}.usage", 20_000 + day))
    }

    fn bytes(&self) -> u64 {
        let files = fs::read_dir(self.directory.path()).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }
}

fn reader(name: &str) -> Host {
    Host {
        name: name.to_owned(),
        membership: Some("today's".to_owned()),
    }
}

fn query(name: &str, since: i64, rows: u32) -> UsageQuery {
    UsageQuery {
        since,
        rows,
        name: name.to_owned(),
        ..UsageQuery::default()
    }
}

fn report(hosts: &[&Disk], query: UsageQuery, now: i64) -> UsageReport {
    let selection = Selection::new(query, now).unwrap();
    let mut sum = Merge::default();
    for (host, name) in hosts.iter().zip(["a", "b"]) {
        sum.add(host.archive.read(&selection, &reader(name), None, now));
    }
    sum.into_report(&selection, Vec::new())
}

/// Each gap as its minutes after the start, with its cause.
fn gaps(report: &UsageReport) -> Vec<(i64, i64, &str)> {
    let gaps = report.gaps.iter();
    gaps.map(|gap| ((gap.from - START) / 60, (gap.until - START) / 60, &*gap.cause))
        .collect()
}

#[test]
fn a_name_selects_a_service_with_its_routes_a_route_or_a_host() {
    let (a, b) = (
        Disk::with_minutes(START..START + HOUR),
        Disk::with_minutes(START..START + HOUR),
    );

    for (name, cpu_percent, requests_per_second) in [
        ("shop_web", 100.0, 2.0),
        ("shop_db", 20.0, 0.0),
        ("shop.example", 0.0, 2.0),
        ("b", 70.0, 0.0),
    ] {
        let report = report(&[&a, &b], query(name, START, 7), START + HOUR);
        let [usage] = &report.series[..] else {
            panic!("{report:?}")
        };
        assert_eq!((report.step, usage.rows.len(), gaps(&report)), (600, 6, vec![]));
        for row in usage.rows.iter().chain([&usage.total]) {
            assert_eq!(
                (row.cpu_percent, row.requests_per_second),
                (cpu_percent, requests_per_second)
            );
        }
    }
}

#[test]
fn a_project_has_a_total_for_each_service_and_rows_for_all_together() {
    let host = Disk::with_minutes(START..START + HOUR);
    let project = UsageQuery {
        project: "shop".to_owned(),
        ..query("", START, 2)
    };

    let report = report(&[&host], project, START + HOUR);
    let totals = report
        .series
        .iter()
        .map(|usage| (&*usage.series.name, usage.total.cpu_percent));
    assert_eq!(Vec::from_iter(totals), [("shop_db", 10.0), ("shop_web", 50.0)]);
    assert_eq!(Vec::from_iter(report.sum.iter().map(|row| row.cpu_percent)), [60.0]);
}

#[test]
fn a_service_that_moves_within_a_step_keeps_its_rate_and_its_limit() {
    let (a, b) = (Disk::with_minutes(START..START + HOUR / 2), Disk::new(MAX_BYTES));
    for time in (START..START + HOUR).step_by(60) {
        let mut frame = minute(time);
        frame.series.retain(|_, _| time >= START + HOUR / 2);
        b.archive.append(&frame).unwrap();
    }

    let report = report(&[&a, &b], query("shop_web", START, 2), START + HOUR);
    let row = &report.series[0].rows[0];
    assert_eq!(
        (row.cpu_percent, row.memory, row.peak.limit),
        (50.0, 64 << 20, Some(128 << 20))
    );
    assert_eq!(gaps(&report), [(30, 60, "Berth did not run, or had no space")]);
}

#[test]
fn hosts_that_have_recorded_one_after_the_other_do_not_double_a_rate() {
    let (a, b) = (
        Disk::with_minutes(START..START + 1_200),
        Disk::with_minutes(START + 1_800..START + HOUR),
    );

    let report = report(&[&a, &b], query("shop_web", START, 2), START + HOUR);
    for row in [&report.series[0].total, &report.series[0].rows[0]] {
        assert_eq!((row.cpu_percent, row.memory), (50.0, 64 << 20));
    }
}

#[test]
fn a_host_that_only_forwards_requests_lowers_no_rate() {
    let (runner, proxy) = (Disk::with_minutes(START..START + 600), Disk::new(MAX_BYTES));
    for time in (START..START + HOUR).step_by(60) {
        let mut frame = minute(time);
        frame.series.retain(|series, _| !series.route.is_empty());
        proxy.archive.append(&frame).unwrap();
    }

    let report = report(&[&runner, &proxy], query("shop_web", START, 2), START + HOUR);
    for row in [&report.series[0].total, &report.series[0].rows[0]] {
        assert_eq!(
            (row.cpu_percent, row.memory, row.requests_per_second),
            (50.0, 64 << 20, 1.167)
        );
    }
}

#[test]
fn of_very_many_names_the_least_used_are_summed() {
    let host = Disk::new(MAX_BYTES);
    for number in 0..10 {
        let run = |index: usize| {
            let totals = Totals {
                cpu_micros: 600,
                ..Totals::default()
            };
            (
                Series::new(SeriesKind::Container, format!("run{number}-{index}")),
                totals,
            )
        };
        let mut frame = minute(START + 60 * number);
        frame.add(0, (0..MAX_SERIES).map(run));
        host.archive.append(&frame).unwrap();
    }

    let part = host.archive.read(
        &Selection::new(query("", START, 0), START + 600).unwrap(),
        &reader("a"),
        None,
        START,
    );
    let cpu_of = |name: &str| {
        let named = part.series.iter().filter(|one| one.series.name.contains(name));
        named.map(|one| one.total.cpu_micros).sum::<u64>()
    };
    assert!(part.series.len() <= MAX_SERIES);
    assert_eq!(cpu_of("shop_web"), 10 * 30_000_000);
    assert_eq!(cpu_of("run") + cpu_of("(others)"), 10 * 600 * MAX_SERIES as u64);
}

#[test]
fn a_cluster_gets_nothing_that_was_recorded_in_another() {
    let host = Disk::new(MAX_BYTES);
    for (time, membership) in [(0, None), (60, Some("earlier")), (120, Some("today's"))] {
        let membership = membership.map(str::to_owned);
        host.archive
            .append(&Frame {
                membership,
                ..minute(START + time)
            })
            .unwrap();
    }
    let failures = || {
        report(&[&host], query("shop_web", START, 0), START + 180).series[0]
            .total
            .failures
    };
    assert_eq!(failures(), 2);
    let minutes = report(&[&host], query("shop_web", START, 0), START + 180);
    assert_eq!(gaps(&minutes), [(1, 2, "that was before it last joined a cluster")]);

    (1..=3).for_each(|day| host.record(START + day * DAY_SECONDS..START + day * DAY_SECONDS + 60));
    assert_eq!(failures(), 2);
}

#[test]
fn minutes_are_kept_for_two_days_and_their_sums_for_thirty() {
    let host = Disk::new(MAX_BYTES);
    for day in 0..40 {
        let noon = START + day * DAY_SECONDS + 12 * HOUR;
        host.record(noon..noon + HOUR);
    }
    let now = START + 39 * DAY_SECONDS + 13 * HOUR;

    let recent = report(&[&host], query("shop_web", now - 2 * DAY_SECONDS - 60, 3_000), now);
    assert_eq!((recent.step, recent.series[0].rows.len()), (60, 121));

    let month = report(&[&host], query("shop_web", 0, 4_400), now);
    let rows = &month.series[0].rows;
    assert_eq!((month.step, rows.len()), (600, 30 * 6));
    for row in rows {
        assert_eq!((row.cpu_percent, row.memory), (50.0, 64 << 20));
        assert_eq!((row.requests, row.failures, row.p95_millis), (600, 10, Some(96)));
    }

    let length = |day| fs::metadata(host.file(day)).map_or(0, |file| file.len());
    assert_eq!(length(7), 0);
    assert!(0 < length(8) && length(36) * 9 < length(37));
}

#[test]
fn a_wrong_clock_deletes_nothing_that_is_read() {
    for wrong_time in [0, START + 4_000 * DAY_SECONDS] {
        let host = Disk::new(MAX_BYTES);
        (0..35).for_each(|day| host.record(START + day * DAY_SECONDS..START + day * DAY_SECONDS + 600));
        let now = START + 34 * DAY_SECONDS + 600;
        let before = report(&[&host], query("shop_web", 0, 4_400), now);

        host.record(wrong_time..wrong_time + HOUR);
        host.archive.expire(now).unwrap();
        assert_eq!(report(&[&host], query("shop_web", 0, 4_400), now), before);
    }
}

#[test]
fn a_gap_includes_the_unmeasured_parts_of_its_minutes() {
    for (measured, expected) in [
        ([(60, 15), (120, 15)], vec![(75, 165)]),
        ([(60, 45), (120, 45)], vec![]),
        ([(60, 15), (60, 30)], vec![(105, 180)]),
    ] {
        let host = Disk::with_minutes(START..START + 60);
        for (time, seconds) in measured {
            let millis = seconds * 1_000;
            host.archive
                .append(&Frame {
                    millis,
                    ..minute(START + time)
                })
                .unwrap();
        }
        host.record(START + 180..START + 240);

        let report = report(&[&host], query("shop_web", START, 0), START + 240);
        let gaps = report.gaps.iter().map(|gap| (gap.from - START, gap.until - START));
        assert_eq!(Vec::from_iter(gaps), expected, "{measured:?}");
    }
}

#[test]
fn damage_costs_only_the_frames_that_it_touches() {
    let host = Disk::with_minutes(START..START + 180);
    let intact = fs::read(host.file(0)).unwrap();
    let frame_bytes = intact.len() / 3;

    for offset in frame_bytes..2 * frame_bytes {
        let mut flipped = intact.clone();
        flipped[offset] ^= 0x10;
        let torn = [&intact[..=offset.min(2 * frame_bytes - 2)], &intact[2 * frame_bytes..]].concat();

        for damaged in [flipped, torn] {
            fs::write(host.file(0), damaged).unwrap();
            let report = report(&[&host], query("shop_web", START, 10), START + 180);
            let times = Vec::from_iter(report.series[0].rows.iter().map(|row| row.time - START));
            assert_eq!(
                (times, gaps(&report)),
                (vec![0, 120], vec![(1, 2, "its file is damaged")])
            );
        }
    }
}

#[test]
fn a_file_without_frames_is_a_gap_and_takes_new_ones() {
    for garbage in [
        vec![0; 100_000],
        vec![0xb5; 1_000],
        b"\xb5su1\xff\xff\x00\x00".repeat(100),
    ] {
        let host = Disk::new(MAX_BYTES);
        fs::write(host.file(0), garbage).unwrap();
        host.record(START + HOUR..START + HOUR + 60);

        let report = report(&[&host], query("shop_web", START, 100), START + HOUR + 60);
        assert_eq!(report.series[0].rows.len(), 1);
        assert_eq!(gaps(&report), [(0, 60, "its file is damaged")]);
    }
}

#[test]
fn the_oldest_days_go_at_the_limit() {
    let host = Disk::new(20_000);
    for day in 0..3 {
        host.record(START + day * DAY_SECONDS..START + day * DAY_SECONDS + HOUR);
        assert!(host.bytes() <= 20_000);
    }
    assert_eq!([0, 1, 2].map(|day| host.file(day).exists()), [false, true, true]);

    host.record(START + 3 * DAY_SECONDS..START + 4 * DAY_SECONDS);
    assert!((1..=20_000).contains(&host.bytes()));
}

#[test]
fn a_file_that_is_too_large_goes_alone() {
    let host = Disk::new(20_000);
    host.record(START..START + 60);
    fs::write(host.file(1), [0; 30_000]).unwrap();

    host.record(START + 2 * DAY_SECONDS..START + 2 * DAY_SECONDS + 60);
    assert_eq!([0, 1, 2].map(|day| host.file(day).exists()), [true, false, true]);
}

#[test]
fn the_unsaved_minute_counts_once() {
    let host = Disk::with_minutes(START..START + 60);
    let selection = Selection::new(query("shop_web", START, 0), START + 120).unwrap();
    let read = || {
        host.archive
            .read(&selection, &reader("a"), Some(&minute(START + 60)), START + 120)
    };

    let before = read();
    host.record(START + 60..START + 120);
    assert_eq!(before.series[0].total.failures, 2);
    assert_eq!(read(), before);
}

#[test]
fn the_step_is_the_shortest_that_fits() {
    let now = START + 30;
    for (age, rows, expected) in [
        (600, 24, Ok(1)),
        (HOUR, 24, Ok(5)),
        (12 * HOUR, 25, Ok(30)),
        (3 * DAY_SECONDS, 4_000, Ok(10)),
        (400 * DAY_SECONDS, 24, Ok(2_880)),
        (HOUR, 5_000, Err(QueryError::TooManyRows)),
        (-HOUR, 24, Err(QueryError::Reversed)),
    ] {
        let selection = Selection::new(query("web", now - age, rows), now);
        assert_eq!(selection.map(|selection| selection.step / 60), expected, "{age} {rows}");
    }
    assert_eq!(Selection::new(query("", START, 1), now), Err(QueryError::NoSubject));
}

#[test]
fn a_file_of_version_1_is_read() {
    let host = Disk::new(MAX_BYTES);
    fs::write(host.file(0), include_bytes!("tests/version-1.usage")).unwrap();

    let written_today = Disk::with_minutes(START..START + 120);
    let [old, new] = [&host, &written_today].map(|host| report(&[host], query("", START, 0), START + 120));
    assert_eq!(old.series.len(), 3);
    assert_eq!(old, new);
}
