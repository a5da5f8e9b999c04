//! The commands pause, unpause, top and stats.

use std::time::Duration;

use berth_sdk::{EngineClient, ListOptions};
use berth_wire::docker::{BlkioEntry, ContainerStats};
use berth_wire::size;

use crate::args::{GlobalFlags, Output, PauseArgs, StatsArgs, TopArgs, UnpauseArgs};
use crate::commands::docker::containers::{engine_client, for_each_name};
use crate::commands::usage;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::format::{OutputTemplate, Row};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{print, print_line};

/// Interval between the two samples used to compute CPU usage.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn pause(global: &GlobalFlags, args: PauseArgs) -> Outcome {
    let client = engine_client(global)?;
    let pause = async |name: &str| client.pause(name).await;
    for_each_name(global, &args.containers, "paused", pause).await
}

pub(crate) async fn unpause(global: &GlobalFlags, args: UnpauseArgs) -> Outcome {
    let client = engine_client(global)?;
    let unpause = async |name: &str| client.unpause(name).await;
    for_each_name(global, &args.containers, "unpaused", unpause).await
}

pub(crate) async fn top(global: &GlobalFlags, args: TopArgs) -> Outcome {
    let (container, arguments) = args.container_and_ps_args();
    let found = engine_client(global)?.top(container, &arguments).await?;
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&found)?)?,
        Output::Text => {
            let titles = Vec::from_iter(found.titles.iter().map(String::as_str));
            print(&format_table(&titles, found.processes.into_iter()))?;
        }
    }
    Ok(0)
}

/// A container's metrics over an interval.
pub(crate) struct Sampled {
    pub(crate) stats: ContainerStats,
    /// Its host in a cluster.
    pub(crate) host: Option<String>,
}

impl Sampled {
    pub(crate) fn new(mut stats: ContainerStats, before: &ContainerStats) -> Self {
        stats.preread.clone_from(&before.read);
        stats.precpu_stats = before.cpu_stats.clone();
        Self { stats, host: None }
    }
}

pub(crate) async fn stats(global: &GlobalFlags, args: StatsArgs) -> Outcome {
    let client = engine_client(global)?;
    if let Some(period) = usage::Period::of(&args.recorded) {
        return usage::print_named(global, &client, period, &args.containers).await;
    }

    let names = if args.containers.is_empty() {
        let running = client.list(&ListOptions::default()).await?;
        running.into_iter().map(|row| row.id).collect()
    } else {
        args.containers.clone()
    };
    let before = fetch_container_stats(&client, &names).await?;
    if !names.is_empty() {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
    let now = fetch_container_stats(&client, &names).await?.into_iter();
    let rows = Vec::from_iter(now.zip(&before).map(|(now, before)| Sampled::new(now, before)));
    print_stats(global, args.template.as_deref(), &rows, false).map(|()| 0)
}

pub(crate) fn print_stats(
    global: &GlobalFlags,
    template: Option<&str>,
    rows: &[Sampled],
    has_full_ids: bool,
) -> Result<(), Failure> {
    if let Some(format) = template {
        let rows = rows.iter().map(|row| template_row(&row.stats, has_full_ids));
        OutputTemplate::new(format)?.print(&STATS_COLUMN_HEADERS, rows.collect())?;
    } else if global.output == Output::Json {
        print_line(&serde_json::to_string(&Vec::from_iter(
            rows.iter().map(|row| &row.stats),
        ))?)?;
    } else {
        let titles = [
            "NAME", "CPU %", "MEMORY", "LIMIT", "NET IN", "NET OUT", "READ", "WRITTEN", "PIDS",
        ];
        let host = rows.iter().any(|row| row.host.is_some()).then_some("HOST");
        let titles = Vec::from_iter(titles.into_iter().chain(host));
        let cells = |row: &Sampled| Vec::from_iter(format_stats_row(&row.stats).into_iter().chain(row.host.clone()));
        print(&format_table(&titles, rows.iter().map(cells)))?;
    }
    Ok(())
}

async fn fetch_container_stats(client: &EngineClient, names: &[String]) -> Result<Vec<ContainerStats>, Failure> {
    let mut all = Vec::new();
    for name in names {
        all.push(client.stats(name).await?);
    }
    Ok(all)
}

/// The bytes of memory in use. As in docker, inactive page cache does not count.
fn used_memory(stats: &ContainerStats) -> u64 {
    let memory = &stats.memory_stats;
    let inactive = memory
        .stats
        .get("total_inactive_file")
        .or_else(|| memory.stats.get("inactive_file"));
    memory.usage.saturating_sub(inactive.copied().unwrap_or_default())
}

/// Formats one container's row of the stats table.
fn format_stats_row(stats: &ContainerStats) -> [String; 9] {
    let network = |bytes: fn(&berth_wire::docker::NetworkStats) -> u64| {
        stats.networks.values().map(bytes).fold(0, u64::saturating_add)
    };
    let io = |letter: char| {
        let entries = stats.blkio_stats.io_service_bytes_recursive.iter().flatten();
        let wanted = |entry: &&BlkioEntry| entry.op.to_ascii_lowercase().starts_with(letter);
        entries
            .filter(wanted)
            .map(|entry| entry.value)
            .fold(0, u64::saturating_add)
    };

    [
        stats.name.trim_start_matches('/').to_owned(),
        cpu_percent(stats),
        size::binary(used_memory(stats)),
        size::binary(stats.memory_stats.limit),
        size::binary(network(|stats| stats.rx_bytes)),
        size::binary(network(|stats| stats.tx_bytes)),
        size::binary(io('r')),
        size::binary(io('w')),
        stats.pids_stats.current.to_string(),
    ]
}

/// Field names and column headers for `--format`.
const STATS_COLUMN_HEADERS: [(&str, &str); 9] = [
    ("Container", "CONTAINER"),
    ("ID", "CONTAINER ID"),
    ("Name", "NAME"),
    ("CPUPerc", "CPU %"),
    ("MemUsage", "MEM USAGE / LIMIT"),
    ("MemPerc", "MEM %"),
    ("NetIO", "NET I/O"),
    ("BlockIO", "BLOCK I/O"),
    ("PIDs", "PIDS"),
];

/// A container's statistics as template fields, named as in docker.
fn template_row(stats: &ContainerStats, has_full_id: bool) -> Row {
    const SHORT_ID_LEN: usize = 12;
    let [name, load, used, limit, received, sent, read, written, processes] = format_stats_row(stats);
    let short: String = stats
        .id
        .chars()
        .take(if has_full_id { usize::MAX } else { SHORT_ID_LEN })
        .collect();
    // In hundredths of a percent.
    let share = u128::from(used_memory(stats)) * 10_000;
    let share = share
        .checked_div(u128::from(stats.memory_stats.limit))
        .unwrap_or_default();
    vec![
        ("Container", short.clone()),
        ("ID", short),
        ("Name", name),
        ("CPUPerc", format!("{load}%")),
        ("MemUsage", format!("{used} / {limit}")),
        ("MemPerc", format!("{}.{:02}%", share / 100, share % 100)),
        ("NetIO", format!("{received} / {sent}")),
        ("BlockIO", format!("{read} / {written}")),
        ("PIDs", processes),
    ]
}

/// CPU usage between two samples, as a percentage of one CPU with two decimals.
fn cpu_percent(stats: &ContainerStats) -> String {
    let (now, before) = (&stats.cpu_stats, &stats.precpu_stats);
    let container = now.cpu_usage.total_usage.saturating_sub(before.cpu_usage.total_usage);
    let host = now.system_cpu_usage.saturating_sub(before.system_cpu_usage);
    let share = u128::from(container) * 10_000 * u128::from(now.online_cpus);
    let share = share.checked_div(u128::from(host)).unwrap_or_default();
    format!("{}.{:02}", share / 100, share % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_and_percentage_both_leave_out_inactive_page_cache() {
        let mut stats = ContainerStats::default();
        stats.memory_stats.limit = 1_000;
        stats.memory_stats.usage = 900;
        stats.memory_stats.stats.insert("inactive_file".to_owned(), 650);

        let row = template_row(&stats, false);
        assert!(row.contains(&("MemUsage", "250B / 1000B".to_owned())), "{row:?}");
        assert!(row.contains(&("MemPerc", "25.00%".to_owned())), "{row:?}");
    }

    #[test]
    fn formats_bytes_and_cpu_percent() {
        let mut stats = ContainerStats::default();
        assert_eq!(cpu_percent(&stats), "0.00");
        stats.cpu_stats.cpu_usage.total_usage = 500;
        stats.cpu_stats.system_cpu_usage = 2000;
        stats.cpu_stats.online_cpus = 2;
        assert_eq!(cpu_percent(&stats), "50.00");
    }
}
