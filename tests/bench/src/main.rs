//! Benchmarks Berth against etcd, crun, runc and Docker in one run on one machine, and prints results and ratios.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod backups;
mod builds;
mod bursts;
mod catalog;
mod clients;
mod cluster;
mod cluster_growth;
mod cluster_run;
mod commands;
mod compose;
mod container_keys;
mod containers;
mod containers_commands;
mod containers_flushes;
mod containers_many;
mod containers_throughput;
mod delay;
mod discovery;
mod dns_load;
mod fanout;
mod growth;
mod https;
mod images;
mod images_pull;
mod keys;
mod load;
mod million;
mod network;
mod older;
mod plot;
mod projects;
mod registered;
mod release;
mod row;
mod services;
mod sizes;
mod soak;
mod stats;
mod store;
mod v3;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use containers::BenchSelection;
use stats::configured_rounds;

const USAGE: &str = "usage: berth-bench [release [PART..]|store|change [times|counts] [LOAD..]|watches|\
 cluster-run|network [tunnel]|services|https|projects [copies|sizes]|backups [pause|transfer|changes]|\
 kills|soak MINUTES|containers [bytes|start]|images|builds|discovery [keys|catalog|port]|growth [PART]|--plot FOLDER] \
 (default: store and containers)";

fn main() -> ExitCode {
    let peers_dir = std::env::var_os("BERTH_PEERS").map(PathBuf::from);
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let Some(directory) = peers_dir {
        berth_harness::set_reference_root(directory);
    }
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [] => release::run(&release::STORE_PARTS).and_then(|()| containers::run(BenchSelection::All)),
        ["release", parts @ ..] => release::run(parts),
        [release::PART_SUBCOMMAND, part] => release::run_part(part),
        ["store"] => release::run(&release::STORE_PARTS),
        ["change", selection @ ..] => keys::report_change(selection),
        ["watches"] => store::run_watch_benchmark(),
        ["cluster-run"] => cluster_run::run(),
        ["network"] => network::run(),
        ["network", "tunnel"] => older::compare_tunnel(),
        ["services"] => services::run(),
        ["https"] => release::run(&["https"]),
        ["projects"] => projects::run_copies().and_then(|()| projects::run()),
        ["projects", "copies"] => projects::run_copies(),
        ["projects", "sizes"] => projects::run_sizes(),
        ["backups"] => backups::PARTS.into_iter().try_for_each(backups::run),
        ["backups", part] => backups::run(part),
        ["kills"] => cluster::measure_leader_failover(configured_rounds(cluster::LEADER_KILL_COUNT)),
        ["discovery"] => discovery::run(),
        ["discovery", "keys"] => container_keys::run(),
        ["discovery", "catalog"] => catalog::run(),
        ["discovery", "port"] => older::compare_client_port(),
        ["growth"] => sizes::run(&sizes::BENCHMARK_NAMES),
        ["growth", part] => sizes::run(&[part]),
        ["soak", minutes] => soak::run(minutes),
        ["--plot"] => growth::run(Path::new("target/plots")),
        ["--plot", directory] => growth::run(Path::new(directory)),
        ["containers"] => containers::run(BenchSelection::All).and_then(|()| older::compare_starts()),
        ["containers", "start"] => older::compare_starts(),
        ["images"] => images::run(),
        ["builds"] => builds::run(),
        ["containers", "bytes"] => containers::run(BenchSelection::Throughput),
        [containers_commands::TIME_SUBCOMMAND, rest @ ..] => containers_commands::time_commands(rest),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The binary to measure: `BERTH_BENCH_PROGRAM`, or the `berth` beside this executable.
fn berth_program() -> anyhow::Result<PathBuf> {
    let program = match std::env::var_os("BERTH_BENCH_PROGRAM") {
        Some(path) => std::path::absolute(path)?,
        None => std::env::current_exe()?.with_file_name("berth"),
    };
    anyhow::ensure!(
        program.exists(),
        "{} is missing: `cargo xtask bench` builds it",
        program.display()
    );
    Ok(program)
}
