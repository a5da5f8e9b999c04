//! Times the commands and routes of the manual on three hosts, at a usual size and at ten times that. A fourth host
//! is spare: it joins, leaves and recovers.
//!
//! `commands/fill.sh` makes the data, and `commands/timed.txt` lists what is timed.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_harness::{Berth, Hosts, Registry, Scratch, run};

use crate::stats::{configured_rounds, median, print_table};

const FILL_SCRIPT: &str = include_str!("commands/fill.sh");
const FUNCTIONS: &str = include_str!("commands/functions.sh");
const TIMED: &str = include_str!("commands/timed.txt");

/// The scripts' `$N`, of which all counts are multiples.
const SIZES: [u32; 2] = [10, 100];
/// The part fails if ten times the size costs more than this many times as long.
const MAX_RATIO: f64 = 15.0;
const SPARE_HOST: u8 = 3;
/// The row that no script can time, since the harness owns the daemons.
const RESTART_ROW: &str = "berth serve, until a member with containers is ready again";
const TIMEOUT: Duration = Duration::from_secs(600);

/// Runs scripts as a user on the first host would.
struct Terminal<'a> {
    hosts: &'a Hosts,
    directory: &'a Path,
    registry: SocketAddr,
    size: u32,
}

impl Terminal<'_> {
    /// Returns the script's time in milliseconds.
    fn run(&self, script: &str) -> anyhow::Result<f64> {
        let socket = |name: &str| self.hosts.path(0, name);
        let mut command = Command::new("bash");
        command
            .args(["-eo", "pipefail", "-c", &format!("{FUNCTIONS}\n{script}")])
            .current_dir(self.directory)
            .stdin(Stdio::null())
            .env("HOME", self.directory)
            .env("PROGRAM", self.hosts.binary().program())
            .env("CLUSTER_SOCKET", socket("cluster.sock"))
            .env("ENGINE_SOCKET", socket("berth.sock"))
            .env("SPARE_SOCKET", self.hosts.path(SPARE_HOST, "berth.sock"))
            .env("REGISTRY", self.registry.to_string())
            .env("N", self.size.to_string());

        let started = Instant::now();
        let output = self.hosts.lan.on_host(0, || run(&mut command, TIMEOUT));
        ensure!(output.code == 0, "{script}: {}", output.stderr.trim_end());
        Ok(started.elapsed().as_secs_f64() * 1e3)
    }

    /// The median time of a line of `timed.txt`.
    fn time(&self, line: &str) -> anyhow::Result<f64> {
        let (before, timed, after) = parts_of(line);
        let round = |_| {
            self.run(before)?;
            let time = self.run(timed);
            self.run(after)?;
            time
        };
        let times: anyhow::Result<Vec<f64>> = (0..configured_rounds(3)).map(round).collect();
        times.map(median)
    }
}

/// Splits `BEFORE >>> TIMED <<< AFTER`.
fn parts_of(line: &str) -> (&str, &str, &str) {
    let (before, rest) = line.split_once(" >>> ").unwrap_or(("", line));
    let (timed, after) = rest.split_once(" <<< ").unwrap_or((rest, ""));
    (before, timed, after)
}

/// The lines of `timed.txt`, or only those that contain one of the comma-separated texts in `BERTH_BENCH_COMMANDS`.
fn selected_lines() -> Vec<&'static str> {
    let wanted = std::env::var("BERTH_BENCH_COMMANDS").unwrap_or_default();
    let commands = TIMED.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    Vec::from_iter(commands.filter(|line| wanted.split(',').any(|text| line.contains(text))))
}

fn time_restart(hosts: &mut Hosts) -> f64 {
    let round = |_| {
        hosts.process(0).stop();
        let started = Instant::now();
        hosts.start_host(0, "host0");
        started.elapsed().as_secs_f64() * 1e3
    };
    median((0..configured_rounds(3)).map(round).collect())
}

/// Prints a row for each line, the worst growth first. Fails if a line fails, or grows faster than its job.
pub(crate) fn measure(berth: &Berth) -> anyhow::Result<()> {
    let mut hosts = Hosts::start(berth, SPARE_HOST);
    hosts.join_all_with_network("encrypted");
    hosts.add_host();
    (0..=SPARE_HOST).for_each(|host| hosts.install_restic(host));
    let scratch = Scratch::new();
    let registry = hosts.lan.on_host(0, || Registry::start(&scratch));
    let lines = selected_lines();

    let mut times = Vec::new();
    for size in SIZES {
        let terminal = Terminal {
            hosts: &hosts,
            directory: scratch.path(),
            registry: registry.address(),
            size,
        };
        eprintln!("filled to {size} in {:.0} ms", terminal.run(FILL_SCRIPT)?);
        let time = |line: &&str| terminal.time(line).inspect_err(|error| eprintln!("{error}")).ok();
        let mut column = Vec::from_iter(lines.iter().map(time));
        column.push(Some(time_restart(&mut hosts)));
        times.push(column);
    }

    let lines = [lines, vec![RESTART_ROW]].concat();
    let measured = lines.iter().enumerate().filter_map(|(index, line)| {
        let (small, large) = (times[0][index]?, times[1][index]?);
        Some((parts_of(line).1, small, large, large / small))
    });
    let mut measured = Vec::from_iter(measured);
    measured.sort_by(|left, right| right.3.total_cmp(&left.3));
    let rows = measured.iter().map(|(command, small, large, ratio)| {
        let figures = [small, large, ratio].map(|figure| format!("{figure:.1}"));
        Vec::from_iter(figures.into_iter().chain([(*command).to_owned()]))
    });
    print_table(&["usual, ms", "tenfold, ms", "ratio", "command"], &Vec::from_iter(rows));

    let failed = lines.len() - measured.len();
    ensure!(failed == 0, "{failed} commands have failed");
    let worst = measured.first().map_or(0.0, |row| row.3);
    ensure!(worst <= MAX_RATIO, "a command costs {worst:.0} times as much");
    Ok(())
}
