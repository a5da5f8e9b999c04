//! Measures what recording usage costs, reading a month of it, and searching logs.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::ensure;
use berth_harness::{Berth, Hosts, Scratch};
use berth_usage::{Archive, Frame, MAX_BYTES};
use berth_wire::usage::{Fill, Series, SeriesKind, Totals};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::Value;

use super::row;
use super::testbed::Testbed;
use super::usage::pause;
use crate::cluster_run::api_request;
use crate::stats::{anonymous_mebibytes, configured_rounds, median, print_table};

const HOSTS: u8 = 10;
const DAY_SECONDS: i64 = 86_400;
/// Hosts take their samples at multiples of this many seconds.
const SAMPLE_SECONDS: u64 = 15;

pub(crate) fn measure_recorded_usage(berth: &Berth) -> anyhow::Result<()> {
    let mut rows = measure_recording(berth)?;
    rows.extend(measure_reading(berth)?);
    rows.extend(measure_search(berth)?);
    print_table(&["work", "small", "ten times that"], &rows);
    Ok(())
}

/// Turns the figures of two sizes into rows.
fn rows_of<const N: usize>(labels: [&str; N], sizes: &[[f64; N]]) -> Vec<Vec<String>> {
    let figures = |at: usize| Vec::from_iter(sizes.iter().map(|size| size[at]));
    Vec::from_iter(labels.iter().enumerate().map(|(at, label)| row(label, &figures(at))))
}

fn median_millis(mut work: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let mut times = Vec::new();
    for _ in 0..configured_rounds(5) {
        let started = Instant::now();
        work()?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(times))
}

fn run(hosts: &Hosts, line: &str) -> anyhow::Result<()> {
    let output = hosts.run_berth(0, &Vec::from_iter(line.split(' ')));
    ensure!(output.code == 0, "{line}: {}", output.stderr);
    Ok(())
}

/// Compares the daemon's seconds that have a sample with its other ones.
fn measure_recording(berth: &Berth) -> anyhow::Result<Vec<Vec<String>>> {
    let mut hosts = Hosts::start_with_disks(berth, 1);
    let daemon = hosts.process(0).id();
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(daemon.cast_signed()))?;

    let mut sizes = Vec::new();
    for added in [10, 90] {
        (0..added).try_for_each(|_| run(&hosts, "run -d --stop-signal KILL app sleep 10000"))?;
        let memory_before = anonymous_mebibytes(daemon);

        let (mut with_sample, mut without) = (Vec::new(), Vec::new());
        for _ in 0..5 * SAMPLE_SECONDS {
            // From half a second before a full second, until half a second after it.
            let second = (UNIX_EPOCH.elapsed()? + Duration::from_millis(600)).as_secs();
            let before = clock.now()?;
            pause(Duration::from_millis(second * 1_000 + 500).saturating_sub(UNIX_EPOCH.elapsed()?));
            let seconds = Duration::from(clock.now()? - before).as_secs_f64();
            if second.is_multiple_of(SAMPLE_SECONDS) {
                with_sample.push(seconds);
            } else {
                without.push(seconds);
            }
        }

        let percent = 100.0 * (median(with_sample) - median(without)) / SAMPLE_SECONDS as f64;
        sizes.push([percent, anonymous_mebibytes(daemon) - memory_before]);
    }
    let labels = [
        "recording 10 and 100 containers: % of a core",
        "the same: MiB more after the first minute",
    ];
    Ok(rows_of(labels, &sizes))
}

fn measure_reading(berth: &Berth) -> anyhow::Result<Vec<Vec<String>>> {
    let mut bed = Testbed::start(berth, HOSTS);
    bed.grow_to(HOSTS)?;
    let hosts = &bed.hosts;
    // Ten hosts that each sum a whole month would only measure that they share the processors.
    let single = Hosts::start_with_disks(berth, 1);

    let mut sizes = Vec::new();
    for services in [10, 100] {
        let scratch = Scratch::new();
        record_month(scratch.path(), services)?;
        let bytes = copy_files(scratch.path(), &single.path(0, "data/usage"))?;
        for host in 0..HOSTS {
            copy_files(scratch.path(), &hosts.path(host, "data/usage"))?;
        }

        let chart = format!("/berth/ui?path=usage/service/shop_service9/{}", 30 * DAY_SECONDS);
        let read_chart = || {
            let report = api_request(&hosts.path(0, "berth.sock"), "GET", &chart, &Value::Null)?;
            ensure!(report["missing_hosts"].is_null() && report["series"][0]["rows"][350].is_object());
            Ok(())
        };
        sizes.push([
            bytes as f64 / 1e6,
            median_millis(read_chart)?,
            median_millis(|| run(hosts, "stats --since 30d shop_service9"))?,
            median_millis(|| run(hosts, "stats --since 12h"))?,
            median_millis(|| run(&single, "stats --since 30d"))?,
        ]);
    }
    let labels = [
        "a month of 10 and 100 services: MB on a host",
        "a month's chart of one of them, on 10 hosts that each have all: ms",
        "`stats --since 30d NAME`: ms",
        "`stats --since 12h`: ms",
        "`stats --since 30d` on one host: ms",
    ];
    Ok(rows_of(labels, &sizes))
}

/// Every tenth service has a route.
fn record_month(directory: &Path, services: u64) -> anyhow::Result<()> {
    let archive = Archive::new(directory, MAX_BYTES);
    let now = UNIX_EPOCH.elapsed()?.as_secs().cast_signed();
    let mut time = now - 30 * DAY_SECONDS;

    while time < now {
        let period = if time / DAY_SECONDS < now / DAY_SECONDS - 2 {
            600
        } else {
            60
        };
        let (mut frame, millis) = (Frame::around(time, period), period.unsigned_abs() * 1_000);
        let mut all = Vec::new();
        for number in 0..services {
            let series = Series {
                project: "shop".to_owned(),
                service: format!("service{number}"),
                ..Series::new(SeriesKind::Service, format!("shop_service{number}"))
            };
            let mut totals = Totals {
                cpu_micros: fastrand::u64(..millis * 100),
                ..Totals::default()
            };
            let (used, limit) = (fastrand::u64(1 << 26..1 << 28), Some(1 << 28));
            totals.count_memory(Fill { used, limit }, millis);
            all.push((series.clone(), totals));

            if number % 10 == 9 {
                let requests = Totals {
                    durations: (1..=20).map(|bound| (bound * 8, fastrand::u64(1..500))).collect(),
                    ..Totals::default()
                };
                let route = format!("service{number}.shop.example.com");
                all.push((Series { route, ..series }, requests));
            }
        }

        frame.add(millis, all);
        archive.append(&frame)?;
        time = frame.time + period;
    }
    Ok(())
}

/// Returns their bytes.
fn copy_files(from: &Path, to: &Path) -> anyhow::Result<u64> {
    fs::create_dir_all(to)?;
    let mut bytes = 0;
    for file in fs::read_dir(from)? {
        let file = file?;
        bytes += fs::copy(file.path(), to.join(file.file_name()))?;
    }
    Ok(bytes)
}

/// The peer is what one does without the search: `logs | grep`.
fn measure_search(berth: &Berth) -> anyhow::Result<Vec<Vec<String>>> {
    let hosts = Hosts::start(berth, 1);
    let socket = format!("unix://{}", hosts.path(0, "berth.sock").display());

    let mut sizes = Vec::new();
    for lines in [100_000, 1_000_000] {
        let script = format!("yes 'GET /shop/basket?item=1234 200 in 12 ms' | head -n {lines}; echo timeout");
        let flags = [
            "run",
            "-d",
            "--name",
            "talker",
            "--log-opt",
            "max-size=1g",
            "app",
            "sh",
            "-c",
        ];
        hosts.run_berth(0, &[&flags[..], &[&script]].concat()).ok();
        run(&hosts, "wait talker")?;

        let search = median_millis(|| run(&hosts, "logs --all --grep timeout"))?;
        let pipe = median_millis(|| {
            let mut command = Command::new("sh");
            command.args(["-c", r#""$0" -H "$1" logs talker | grep timeout"#]);
            ensure!(command.arg(berth.program()).arg(&socket).output()?.status.success());
            Ok(())
        })?;
        sizes.push([search, search / pipe]);
        run(&hosts, "rm talker")?;
    }
    let labels = [
        "`logs --all --grep` in 100,000 and 1,000,000 lines: ms",
        "the same, to `logs | grep`",
    ];
    Ok(rows_of(labels, &sizes))
}
