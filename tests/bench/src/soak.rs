//! Soak test: three members under churn of keys, leases and watches, with a fault every 30 seconds. No data
//! may be lost and no resource may leak.

mod clients;
mod watches;

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use berth_harness::{Berth, Cluster, Scratch, until};

use crate::stats::resident_mebibytes;
use clients::Clients;
use watches::Watches;

const MEMBER_COUNT: usize = 3;
/// The time from the end of one fault to the next fault.
const FAULT_INTERVAL: Duration = Duration::from_secs(30);
/// How long a member stays down or paused.
const FAULT_DURATION: Duration = Duration::from_secs(4);
/// The interval between samples of the members' resource usage.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum run time: each third of the run must include a fault of each kind.
const MIN_MINUTES: u64 = 3;
/// The number of writes between Raft snapshots. Kept low so that the members' logs reach their steady-state
/// length early.
const WRITES_PER_SNAPSHOT: &str = "5000";

/// Allowed growth of all members' memory from the middle third of the run to the last. Covers a snapshot
/// being written or received (about 2 MiB) and allocator caching (about 10 MiB per member).
const MAX_MEMORY_GROWTH_MIB: f64 = 36.0;
/// Allowed growth in file descriptors. Covers in-flight requests, and reconnected watches whose old
/// connections are not yet detected as closed.
const MAX_FD_GROWTH: f64 = 200.0;
/// Allowed growth in disk usage: one log segment and one snapshot per member.
const MAX_DISK_GROWTH_MIB: f64 = 48.0;

/// A member's resource usage at one moment.
#[derive(Clone, Copy, Debug, Default)]
struct ResourceUsage {
    memory_mib: f64,
    descriptors: f64,
    disk_mib: f64,
}

impl ResourceUsage {
    fn measure(process: u32, data: &Path) -> ResourceUsage {
        let descriptors = std::fs::read_dir(format!("/proc/{process}/fd")).map_or(0, Iterator::count);
        ResourceUsage {
            memory_mib: resident_mebibytes(process),
            descriptors: to_f64(u64::try_from(descriptors).unwrap_or(u64::MAX)),
            disk_mib: to_f64(disk_usage(data)) / to_f64(1 << 20),
        }
    }

    fn combine(self, other: ResourceUsage, join: impl Fn(f64, f64) -> f64) -> ResourceUsage {
        ResourceUsage {
            memory_mib: join(self.memory_mib, other.memory_mib),
            descriptors: join(self.descriptors, other.descriptors),
            disk_mib: join(self.disk_mib, other.disk_mib),
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
fn to_f64(count: u64) -> f64 {
    count as f64
}

/// A directory's disk usage in bytes. Tolerates files being created and deleted during the scan.
fn disk_usage(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        Ok(metadata) => std::os::unix::fs::MetadataExt::blocks(&metadata) * 512,
        Err(_) => 0,
    });
    bytes.sum()
}

/// The resource usage of all members at one moment.
struct UsageSample {
    at: Duration,
    members: Vec<ResourceUsage>,
}

impl UsageSample {
    fn total(&self) -> ResourceUsage {
        let members = self.members.iter().copied();
        members.fold(ResourceUsage::default(), |sum, usage| {
            sum.combine(usage, |one, other| one + other)
        })
    }
}

/// The peak total usage of each resource between two times.
fn peak_resource_usage(samples: &[UsageSample], from: Duration, to: Duration) -> anyhow::Result<ResourceUsage> {
    let within = samples.iter().filter(|sample| (from..to).contains(&sample.at));
    let peak = within
        .map(UsageSample::total)
        .reduce(|one, other| one.combine(other, f64::max));
    peak.context("no samples in the interval")
}

/// Injects a fault into one member, then recovers it.
fn inject_fault(cluster: &mut Cluster, number: usize) -> String {
    // Move to the next victim after all three kinds of fault, so that each kind hits the leader and the
    // followers in turn.
    let leader = cluster.leader();
    let victim = (leader + number / 3) % MEMBER_COUNT;
    let role = if victim == leader { "the leader" } else { "a follower" };
    let kind = match number % 3 {
        0 => {
            cluster.kill(victim);
            sleep_for(FAULT_DURATION);
            cluster.restart(victim);
            "killed"
        }
        1 => {
            cluster.pause(victim);
            sleep_for(FAULT_DURATION);
            cluster.resume(victim);
            "paused"
        }
        _ => {
            cluster.stop(victim);
            sleep_for(FAULT_DURATION);
            cluster.restart(victim);
            "stopped"
        }
    };
    cluster.wait_all_healthy();
    format!("{role} {kind}")
}

fn sleep_for(time: Duration) {
    let end = Instant::now() + time;
    until("the delay to elapse", time + Duration::from_secs(30), || {
        (Instant::now() >= end).then_some(())
    });
}

fn take_sample(cluster: &Cluster, started: Instant) -> UsageSample {
    let members = cluster.pids().into_iter().zip(cluster.members());
    UsageSample {
        at: started.elapsed(),
        members: members
            .map(|(process, member)| ResourceUsage::measure(process, &member.data))
            .collect(),
    }
}

fn print_progress(label: &str, sample: &UsageSample, clients: &Clients, watches: &Watches) {
    let mut text = format!("{label}: {}, {}", clients.summary(), watches.summary());
    for (at, usage) in sample.members.iter().enumerate() {
        let ResourceUsage {
            memory_mib,
            descriptors,
            disk_mib,
        } = usage;
        // Writing to a `String` cannot fail.
        let _ = write!(
            text,
            "; m{at} {memory_mib:.0} MiB, {descriptors:.0} descriptors, {disk_mib:.0} MiB of disk"
        );
    }
    println!("{text}");
}

fn join_watch_thread(watching: JoinHandle<anyhow::Result<()>>) -> anyhow::Result<()> {
    watching
        .join()
        .map_err(|_| anyhow::anyhow!("the watch thread panicked"))?
}

/// Runs the soak test for the given number of minutes.
pub(crate) fn run(minutes: &str) -> anyhow::Result<()> {
    let minutes: u64 = minutes.parse().context("MINUTES must be a number")?;
    ensure!(minutes >= MIN_MINUTES, "a soak takes {MIN_MINUTES} minutes at least");
    let time = Duration::from_secs(minutes * 60);
    println!(
        "# soak: {MEMBER_COUNT} members for {minutes} minutes, {}, {}, a fault every {} s",
        clients::WORKLOAD_DESCRIPTION,
        watches::WORKLOAD_DESCRIPTION,
        FAULT_INTERVAL.as_secs()
    );
    let berth = Berth::new(crate::berth_program()?);
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(
        &berth,
        &scratch,
        MEMBER_COUNT,
        &["--snapshot-count", WRITES_PER_SNAPSHOT],
    );
    cluster.wait_all_healthy();
    let clients = Arc::new(Clients::new(cluster.clients()));
    let working = clients.start();
    let watches = Arc::new(Watches::new(cluster.clients()));
    let watching = watches.start();
    let started = Instant::now();
    let (mut samples, mut reported_minute, mut faults) = (Vec::new(), 0, Vec::new());
    let mut next = FAULT_INTERVAL;
    while started.elapsed() < time {
        sleep_for(SAMPLE_INTERVAL);
        if watching.is_finished() {
            join_watch_thread(watching)?;
            bail!("the watch thread exited early");
        }
        samples.push(take_sample(&cluster, started));
        let minute = started.elapsed().as_secs() / 60;
        if let Some(last) = samples.last().filter(|_| minute > reported_minute) {
            reported_minute = minute;
            print_progress(&format!("minute {minute}"), last, &clients, &watches);
        }
        if started.elapsed() >= next {
            faults.push(inject_fault(&mut cluster, faults.len()));
            next = started.elapsed() + FAULT_INTERVAL;
        }
    }
    clients.stop();
    for thread in working {
        thread.join().map_err(|_| anyhow::anyhow!("a client thread panicked"))?;
    }
    clients.check_all()?;
    watches.finish(clients.write_last_heartbeat()?)?;
    join_watch_thread(watching)?;
    println!("faults: {}", faults.join(", "));
    if let Some(last) = samples.last() {
        print_progress("the end", last, &clients, &watches);
    }
    ensure!(
        clients.lost_write_count() == 0,
        "{} acknowledged writes were lost",
        clients.lost_write_count()
    );
    check_resource_growth(&samples, time)
}

/// Fails if resource usage grew too much from the middle third of the run to the last.
fn check_resource_growth(samples: &[UsageSample], time: Duration) -> anyhow::Result<()> {
    let middle = peak_resource_usage(samples, time / 3, time * 2 / 3)?;
    let last = peak_resource_usage(samples, time * 2 / 3, time * 2)?;
    let grown = last.combine(middle, |last, middle| last - middle);
    for (label, middle, last, grown, limit) in [
        (
            "MiB of memory",
            middle.memory_mib,
            last.memory_mib,
            grown.memory_mib,
            MAX_MEMORY_GROWTH_MIB,
        ),
        (
            "descriptors",
            middle.descriptors,
            last.descriptors,
            grown.descriptors,
            MAX_FD_GROWTH,
        ),
        (
            "MiB of disk",
            middle.disk_mib,
            last.disk_mib,
            grown.disk_mib,
            MAX_DISK_GROWTH_MIB,
        ),
    ] {
        println!("all members: at most {middle:.0} {label} in the middle third, {last:.0} in the last one");
        ensure!(
            grown <= limit,
            "{grown:.0} {label} more in the last third; {limit:.0} are allowed"
        );
    }
    Ok(())
}
