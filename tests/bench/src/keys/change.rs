//! Compares two builds of the store closely enough to show a gain of 3 %, on a machine whose speed varies by 40 %.
//!
//! The builds take turns in rounds of a thousand requests, so both meet the same speed. The one that waits is
//! paused, so neither pays for the other's background work. Two processes of one build also differ, by the luck of
//! their addresses and files. So both start afresh several times, and the interval is that of the starts.

mod counts;
mod interval;

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use berth_harness::{Berth, Hosts};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use tokio::runtime::{Builder, Runtime};

use super::client::{Api, Client, Operation};
use super::load::{self, CONNECTION_COUNT};
use super::{APIS, KEY_COUNT};
use crate::network::STORE;
use crate::stats::{configured_rounds, exact_cpu_time, median, parse_env_var, print_table};
use interval::Interval;

const STARTS: usize = 8;
const ROUNDS: usize = 60;
/// For each connection. A round then takes some tens of milliseconds.
const ROUND_REQUESTS: u32 = 15;

/// One kind of request, sent again and again.
#[derive(Clone, Copy)]
struct Work {
    /// As on the command line.
    name: &'static str,
    api: Api,
    operation: Operation,
    /// Whether each request gets a new connection, as with curl.
    reconnects: bool,
}

impl Work {
    const fn new(name: &'static str, api: Api, operation: Operation) -> Self {
        Self {
            name,
            api,
            operation,
            reconnects: false,
        }
    }
}

/// Reads come first, while no snapshot is being written.
const WORKS: [Work; 5] = [
    Work::new("v2-get", Api::V2, Operation::Read),
    Work {
        reconnects: true,
        ..Work::new("v2-connect", Api::V2, Operation::Read)
    },
    Work::new("v2-put", Api::V2, Operation::Write),
    Work::new("v3-range", Api::V3, Operation::Read),
    Work::new("v3-put", Api::V3, Operation::Write),
];

/// The clients of one store, and how many keys that has.
struct Clients {
    connections: Vec<Client>,
    runtime: Runtime,
    address: SocketAddr,
    keys: u32,
}

/// A host of one build, whose port also tells its callers apart, and its clients.
struct Side {
    clients: Clients,
    host: Hosts,
}

/// What one request has cost in one round, in microseconds.
#[derive(Clone, Copy)]
struct Cost {
    elapsed: f64,
    processor: f64,
}

/// The medians of one start. The ratios are this build's cost divided by the other's, in adjacent rounds.
struct Start {
    ours: Cost,
    ratios: Cost,
    /// Of the processor time of all rounds. Unlike a median, it has the work that comes in bursts, such as snapshots.
    total_ratio: f64,
}

impl Clients {
    /// Fills the store, and connects to it.
    fn start(address: SocketAddr, api: Api, keys: u32, count: u32) -> anyhow::Result<Self> {
        load::fill(address, api, keys)?;

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let connections = runtime.block_on(try_join_all((0..count).map(|_| Client::connect(address, api))))?;
        let mut clients = Self {
            connections,
            runtime,
            address,
            keys,
        };

        // The store soon closes a connection that has sent nothing.
        clients.send(Work::new("", api, Operation::Read), 1, 0)?;
        Ok(clients)
    }

    /// Sends `count` requests for each connection. Sides with the same `seed` get the same keys.
    fn send(&mut self, work: Work, count: u32, seed: u64) -> anyhow::Result<()> {
        let (address, keys, mut seeds) = (self.address, self.keys, fastrand::Rng::with_seed(seed));
        let senders = self.connections.iter_mut().map(|client| {
            let (mut random, mut key) = (seeds.fork(), String::new());
            async move {
                for _ in 0..count {
                    if work.reconnects {
                        *client = Client::connect_briefly(address, work.api).await?;
                    }
                    load::name_key(&mut key, random.u32(..keys))?;
                    client.send(work.operation, &key).await?;
                }
                anyhow::Ok(())
            }
        });
        self.runtime.block_on(try_join_all(senders)).map(drop)
    }
}

impl Side {
    /// Returns with the host paused.
    fn start(berth: &Berth, api: Api, keys: u32) -> anyhow::Result<Self> {
        let mut host = Hosts::start(berth, 1);
        let clients = host
            .lan
            .on_host(0, || Clients::start(STORE.into(), api, keys, CONNECTION_COUNT))?;
        host.process(0).signal(Signal::SIGSTOP);
        Ok(Self { clients, host })
    }

    fn run_round(&mut self, work: Work, seed: u64) -> anyhow::Result<Cost> {
        let process = self.host.process(0).id();
        self.host.process(0).signal(Signal::SIGCONT);
        let (elapsed, processor) = self.host.lan.on_host(0, || {
            let (used, started) = (exact_cpu_time(process)?, Instant::now());
            self.clients.send(work, ROUND_REQUESTS, seed)?;
            anyhow::Ok((started.elapsed(), exact_cpu_time(process)? - used))
        })?;
        self.host.process(0).signal(Signal::SIGSTOP);

        let requests = f64::from(ROUND_REQUESTS * CONNECTION_COUNT);
        Ok(Cost {
            elapsed: elapsed.as_secs_f64() * 1e6 / requests,
            processor: processor.as_secs_f64() * 1e6 / requests,
        })
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        // A paused host could not clean up.
        self.host.process(0).signal(Signal::SIGCONT);
    }
}

/// Runs the rounds of one start. The first only warms up.
fn take_turns(sides: &mut [Side; 2], work: Work) -> anyhow::Result<Start> {
    let mut pairs = Vec::new();
    for round in 0..=configured_rounds(ROUNDS) {
        let (first, seed) = (round % 2, fastrand::u64(..));
        let mut pair = [
            sides[first].run_round(work, seed)?,
            sides[1 - first].run_round(work, seed)?,
        ];
        pair.rotate_left(first);
        pairs.extend((round > 0).then_some(pair));
    }

    let median_of = |of: fn(&[Cost; 2]) -> f64| median(pairs.iter().map(of).collect());
    let [ours, theirs]: [f64; 2] = [0, 1].map(|side| pairs.iter().map(|pair| pair[side].processor).sum());
    Ok(Start {
        total_ratio: ours / theirs,
        ours: Cost {
            elapsed: median_of(|[ours, _]| ours.elapsed),
            processor: median_of(|[ours, _]| ours.processor),
        },
        ratios: Cost {
            elapsed: median_of(|[ours, theirs]| ours.elapsed / theirs.elapsed),
            processor: median_of(|[ours, theirs]| ours.processor / theirs.processor),
        },
    })
}

fn format_row(name: &str, starts: &[Start]) -> anyhow::Result<Vec<String>> {
    let all = |of: fn(&Start) -> f64| Vec::from_iter(starts.iter().map(of));
    let interval = |of| Interval::of_ratios(&all(of)).context("an interval needs two starts");
    Ok(vec![
        name.to_owned(),
        format!("{:.0}/s", 1e6 / median(all(|start| start.ours.elapsed))),
        interval(|start| 1.0 / start.ratios.elapsed)?.to_string(),
        format!("{:.2} µs", median(all(|start| start.ours.processor))),
        interval(|start| start.ratios.processor)?.to_string(),
        interval(|start| start.total_ratio)?.to_string(),
    ])
}

/// Prints the times of the named loads, or of all, and then their counts. `times` or `counts` selects one table.
pub(crate) fn report(arguments: &[&str]) -> anyhow::Result<()> {
    let older = crate::older::older_build()?.context("name the other build with BERTH_BENCH_OLDER=PATH")?;
    let builds = [Berth::new(crate::berth_program()?), older];

    let (tables, names): (Vec<&str>, Vec<&str>) = arguments.iter().partition(|one| ["times", "counts"].contains(one));
    let known = WORKS.map(|work| work.name);
    ensure!(
        names.iter().all(|name| known.contains(name)),
        "the loads are {}",
        known.join(", ")
    );
    let works = Vec::from_iter(
        WORKS
            .into_iter()
            .filter(|work| names.is_empty() || names.contains(&work.name)),
    );

    if tables != ["counts"] {
        report_times(&builds, &works)?;
    }
    if tables != ["times"] {
        counts::report(&builds, &works)?;
    }
    Ok(())
}

fn report_times(builds: &[Berth; 2], works: &[Work]) -> anyhow::Result<()> {
    let keys = parse_env_var("BERTH_BENCH_KEYS").unwrap_or(KEY_COUNT);
    let mut rows = Vec::new();
    for api in APIS {
        let works = works.iter().filter(|work| work.api == api);
        let mut results = Vec::from_iter(works.map(|work| (*work, Vec::new())));
        if results.is_empty() {
            continue;
        }

        for start in 0..parse_env_var("BERTH_BENCH_STARTS").unwrap_or(STARTS) {
            let first = start % 2;
            let mut sides = [
                Side::start(&builds[first], api, keys)?,
                Side::start(&builds[1 - first], api, keys)?,
            ];
            sides.rotate_left(first);
            for (work, starts) in &mut results {
                starts.push(take_turns(&mut sides, *work)?);
            }
        }
        for (work, starts) in &results {
            rows.push(format_row(work.name, starts)?);
        }
    }

    let title = format!("{keys} keys");
    print_table(
        &[
            &title,
            "rate",
            "ratio (95 %)",
            "processor time",
            "ratio (95 %)",
            "with bursts",
        ],
        &rows,
    );
    Ok(())
}
