//! The rows that compare the store with etcd, or with an older build.

use std::net::SocketAddr;

use anyhow::Context;
use berth_harness::{Berth, Cluster, EtcdCluster, Scratch};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::{measure_downtime, wait_until_stable};
use crate::fanout::measure_watch_fanout;
use crate::load::{create_benchmark_key, run_wrk};
use crate::older::older_build;
use crate::row::{self, MEBIBYTES, MILLISECONDS, PER_SECOND, Unit};
use crate::stats::{drop_page_cache, mapped_executable_files};
use crate::v3::{self, SingleMember, WorkloadFn};

const CONNECTION_COUNT: u32 = 64;

enum Store {
    Berth(Cluster),
    Etcd(EtcdCluster),
}

impl Store {
    fn berth(berth: &Berth, scratch: &Scratch, members: usize) -> Self {
        let cluster = Cluster::start(berth, scratch, members, &[]);
        cluster.wait_all_healthy();
        Self::Berth(cluster)
    }

    fn clients(&self) -> Vec<SocketAddr> {
        match self {
            Self::Berth(cluster) => cluster.clients(),
            Self::Etcd(cluster) => (0..cluster.pids().len()).map(|index| cluster.client(index)).collect(),
        }
    }

    fn restart(&mut self, index: usize) {
        match self {
            Self::Berth(cluster) => {
                cluster.kill(index);
                cluster.restart(index);
            }
            Self::Etcd(cluster) => {
                cluster.kill(index);
                cluster.restart(index);
            }
        }
    }
}

/// Fresh clusters of Berth, which is side 0, and of its peer, on one disk.
struct Stores {
    sides: [Store; 2],
    scratches: [Scratch; 2],
}

impl Stores {
    fn start(members: usize) -> anyhow::Result<Self> {
        let scratches = [Scratch::new(), Scratch::new()];
        let ours = Store::berth(&Berth::new(crate::berth_program()?), &scratches[0], members);
        let theirs = older_build()?.map_or_else(
            || Store::Etcd(EtcdCluster::start(&scratches[1], members)),
            |older| Store::berth(&older, &scratches[1], members),
        );
        let sides = [ours, theirs];
        let stores = Self { sides, scratches };
        (0..2).try_for_each(|side| create_benchmark_key(stores.leader(side).address))?;
        Ok(stores)
    }

    fn peer(&self) -> &'static str {
        match self.sides[1] {
            Store::Berth(_) => "older build",
            Store::Etcd(_) => "etcd",
        }
    }

    fn leader(&self, side: usize) -> Leader {
        let (index, processes) = match &self.sides[side] {
            Store::Berth(cluster) => (cluster.leader(), cluster.pids()),
            Store::Etcd(cluster) => (cluster.leader(), cluster.pids()),
        };
        Leader {
            index,
            address: self.sides[side].clients()[index],
            process: processes[index],
        }
    }

    /// Milliseconds without an acknowledged write after the leader gets `signal`. Then restarts that member.
    fn lose_leader(&mut self, side: usize, signal: Signal) -> anyhow::Result<f64> {
        let (Leader { index, process, .. }, clients) = (self.leader(side), self.sides[side].clients());
        let process = Pid::from_raw(process.try_into()?).context("the leader has no process")?;
        let send = || kill_process(process, signal).expect("the leader runs");
        let downtime = measure_downtime(v3::try_put_key, &clients, index, send)?;
        self.sides[side].restart(index);
        wait_until_stable(v3::try_put_key, &clients, index)?;
        Ok(downtime.as_secs_f64() * 1e3)
    }
}

struct Leader {
    index: usize,
    address: SocketAddr,
    process: u32,
}

fn compare_v2(work: &str, members: usize, operation: (&str, &str), connections: u32) -> anyhow::Result<()> {
    let stores = Stores::start(members)?;
    row::compare(work, stores.peer(), PER_SECOND, |side| {
        Ok(run_wrk(
            stores.leader(side).address,
            &[],
            operation,
            connections,
            stores.scratches[side].path(),
        )?
        .per_second)
    })
}

fn compare_v3(work: &str, members: usize, unit: Unit, workload: WorkloadFn) -> anyhow::Result<()> {
    let stores = Stores::start(members)?;
    row::compare(work, stores.peer(), unit, |side| {
        let leader = stores.leader(side);
        Ok(workload(&SingleMember::running_at(leader.address, leader.process))?[0])
    })
}

pub(super) fn report_writes() -> anyhow::Result<()> {
    for (members, size) in [(1, "one member"), (3, "three members")] {
        compare_v3(
            &format!("v3 Puts, {size}"),
            members,
            PER_SECOND,
            v3::measure_put_requests,
        )?;
        compare_v2(&format!("v2 PUTs, {size}"), members, ("PUT", ""), CONNECTION_COUNT)?;
    }
    compare_v2("v2 PUTs, three members, one connection", 3, ("PUT", ""), 1)
}

pub(super) fn report_reads() -> anyhow::Result<()> {
    compare_v3("v3 Ranges, one member", 1, PER_SECOND, v3::measure_range_requests)?;
    compare_v2("v2 GETs, one member", 1, ("GET", ""), CONNECTION_COUNT)?;
    compare_v3("v3 Ranges, three members", 3, PER_SECOND, v3::measure_range_requests)?;
    compare_v2(
        "v2 quorum GETs, three members",
        3,
        ("GET", "?quorum=true"),
        CONNECTION_COUNT,
    )
}

pub(super) fn report_watches() -> anyhow::Result<()> {
    compare_v3("v3 events to 1,000 watchers", 1, PER_SECOND, v3::measure_watch_events)?;
    let stores = Stores::start(1)?;
    row::compare("v2 events to 1,000 watchers", stores.peer(), PER_SECOND, |side| {
        let leader = stores.leader(side);
        Ok(measure_watch_fanout(leader.address, leader.process, 1_000, 16)?.per_second)
    })
}

pub(super) fn report_memory() -> anyhow::Result<()> {
    let stores = Stores::start(1)?;
    let programs = [0, 1].map(|side| mapped_executable_files(stores.leader(side).process));
    drop(stores);
    for files in programs {
        files?.iter().try_for_each(drop_page_cache)?;
    }
    compare_v3("resident memory with 100,000 v3 keys", 1, MEBIBYTES, v3::measure_memory)
}

pub(super) fn report_leader_loss() -> anyhow::Result<()> {
    let mut stores = Stores::start(3)?;
    for (event, signal) in [("is killed", Signal::KILL), ("freezes", Signal::STOP)] {
        let work = format!("write downtime after the leader {event}");
        row::compare(&work, stores.peer(), MILLISECONDS, |side| {
            stores.lose_leader(side, signal)
        })?;
    }
    Ok(())
}
