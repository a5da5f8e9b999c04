//! Measures how the cost of a change grows with the cluster, on real hosts with the encrypted network.
//!
//! All hosts share the machine's processors, so bytes and processor time carry over to real hosts, and durations only
//! in part.

mod deploys;
mod recorded_usage;
mod testbed;
mod usage;

use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_harness::Berth;

pub(crate) use self::deploys::check_levelling;
pub(crate) use self::recorded_usage::measure_recorded_usage;
use self::testbed::Testbed;
use self::usage::{Cost, pause};
use crate::delay::DelayedLink;
use crate::stats::{anonymous_mebibytes, configured_rounds, parse_env_var, print_table, resident_mebibytes};

/// Of each service that fills the cluster.
const REPLICAS: usize = 10;
const OVERLAYS: usize = 10;
/// Covers each periodic activity of a host at least once.
const IDLE_PERIOD: Duration = Duration::from_secs(30);
const ONE_WAY_DELAY: Duration = Duration::from_millis(20);

/// How long the largest cluster must stay ready, and how long the churn lasts.
fn configured_minutes() -> u64 {
    parse_env_var("BERTH_BENCH_MINUTES").unwrap_or(10)
}

/// Compares the same changes among few and many tasks, on ten hosts.
pub(crate) fn measure_tasks(berth: &Berth) -> anyhow::Result<()> {
    let mut bed = Testbed::start(berth, 10);
    bed.grow_to(10)?;
    bed.prepare(OVERLAYS)?;
    bed.create_pinned_service("one", 9)?;
    bed.create_service("nine", Some(9), 0, None)?;
    bed.wait_for_tasks(10);
    let few = measure_replacement(&mut bed)?;
    let small = measure_deploy(&mut bed, 1..10)?;
    let short = time_leader_loss(&mut bed, 100)?;
    let large = measure_deploy(&mut bed, 10..100)?;
    let many = measure_replacement(&mut bed)?;
    let long = time_leader_loss(&mut bed, 1_000)?;
    let rows = [
        (
            "one replaced task among 10 and 1,000: kB to another host",
            few.0,
            many.0,
        ),
        ("the same: its processor time in ms", few.1, many.1),
        ("deploying 90 and 900 tasks: kB of traffic for each", small, large),
        (
            "the leader's loss among 100 and 1,000 tasks: s until all run",
            short,
            long,
        ),
    ];
    let rows = rows.map(|(work, small, large)| row(work, &[small, large, large / small]));
    print_table(&["work", "small", "large", "ratio"], &rows);
    Ok(())
}

fn row(label: &str, figures: &[f64]) -> Vec<String> {
    let figures = figures.iter().map(|figure| format!("{figure:.2}"));
    std::iter::once(label.to_owned()).chain(figures).collect()
}

/// The kilobytes and milliseconds that the median gateway spends on one replaced task, beyond its idle cost.
fn measure_replacement(bed: &mut Testbed) -> anyhow::Result<(f64, f64)> {
    let (rounds, gateways) = (configured_rounds(30), bed.gateways()?);
    // From the fifth on, each replacement also removes an ended task.
    (0..5).try_for_each(|_| bed.replace_tasks("one", 1))?;
    let idle = Cost::idle(bed, IDLE_PERIOD)?;
    let cost = Cost::of(bed, |bed| (0..rounds).try_for_each(|_| bed.replace_tasks("one", 1)))?;
    let usage = cost.less(&idle).median_of(&gateways).divided_by(rounds as f64);
    eprintln!("one replaced task: {usage:.1?}");
    Ok((usage.kilobytes_in, usage.cpu_millis))
}

/// The kilobytes between all hosts for each new task. Every third service publishes a port.
fn measure_deploy(bed: &mut Testbed, services: std::ops::Range<u16>) -> anyhow::Result<f64> {
    let cost = Cost::of(bed, |bed| {
        for number in services.clone() {
            let port = number.is_multiple_of(3).then_some(1_000 + number);
            bed.create_service(
                &format!("s{number}"),
                Some(REPLICAS),
                usize::from(number) % OVERLAYS,
                port,
            )?;
        }
        bed.wait_for_tasks(usize::from(services.end) * REPLICAS);
        pause(Duration::from_secs(2));
        Ok(())
    })?;
    let (tasks, total) = (services.len() * REPLICAS, cost.total());
    eprintln!("{tasks} tasks in {:.1} s: {total:.0?}", cost.seconds);
    Ok(total.kilobytes_in / tasks as f64)
}

fn time_leader_loss(bed: &mut Testbed, tasks: usize) -> anyhow::Result<f64> {
    let (leader, started) = (bed.leader()?, Instant::now());
    bed.power_off(leader);
    bed.wait_for_tasks(tasks);
    let seconds = started.elapsed().as_secs_f64();
    eprintln!("the leader's loss among {tasks} tasks: {seconds:.1} s");
    bed.power_on();
    bed.wait_until_ready();
    Ok(seconds)
}

/// Cuts the power of six hosts, of which three are far away.
pub(crate) fn measure_cold_start(berth: &Berth) -> anyhow::Result<()> {
    const TASKS: usize = 90;
    let mut bed = Testbed::start(berth, 6);
    bed.grow_to(6)?;
    bed.prepare(1)?;
    let links = (3..6).map(|host| DelayedLink::insert(&bed.hosts, host, ONE_WAY_DELAY));
    let _links = links.collect::<anyhow::Result<Vec<_>>>()?;
    bed.wait_until_ready();
    let started = Instant::now();
    bed.create_service("web", Some(TASKS), 0, Some(80))?;
    bed.wait_for_tasks(TASKS);
    let deploy = started.elapsed().as_secs_f64();
    (0..6).for_each(|host| bed.power_off(host));
    let started = Instant::now();
    bed.power_on();
    bed.wait_for_tasks(TASKS);
    let figures = [
        deploy,
        started.elapsed().as_secs_f64(),
        bed.task_ids("rejected")?.len() as f64,
    ];
    let header = ["work", "first deploy in s", "cold start in s", "rejected tasks"];
    print_table(
        &header,
        &[row("90 tasks on six hosts, three of them 40 ms away", &figures)],
    );
    Ok(())
}

/// The size of the neighbour table, which all network namespaces share and only the machine's own shows.
pub(crate) fn neighbour_limit() -> Option<usize> {
    std::fs::read_to_string("/proc/sys/net/ipv4/neigh/default/gc_thresh3")
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Measures idle hosts at three sizes. The largest must then stay ready, and complete a rolling update.
pub(crate) fn measure_hosts(berth: &Berth, neighbour_limit: Option<usize>) -> anyhow::Result<()> {
    let largest: u8 = parse_env_var("BERTH_BENCH_HOSTS").unwrap_or(100);
    ensure!(
        (10..=250).contains(&largest),
        "BERTH_BENCH_HOSTS must be from 10 to 250"
    );
    let needed = 2 * usize::from(largest).pow(2);
    ensure!(
        neighbour_limit.is_none_or(|limit| limit >= needed),
        "set net.ipv4.neigh.default.gc_thresh3 to {needed}"
    );
    let mut bed = Testbed::start(berth, largest);
    bed.grow_to(10)?;
    bed.prepare(1)?;
    bed.create_service("web", None, 0, Some(80))?;
    for size in [10, largest.min(30), largest] {
        bed.grow_to(size)?;
        bed.wait_for_tasks(size.into());
        pause(Duration::from_secs(10));
        let idle = Cost::idle(&mut bed, IDLE_PERIOD)?;
        print_roles(&mut bed, &format!("{size} idle hosts, per second"), &idle, idle.seconds)?;
    }
    let (tasks, started, minutes) = (bed.task_ids("running")?, Instant::now(), configured_minutes());
    while started.elapsed().as_secs() < 60 * minutes {
        let ready = bed.ready_hosts()?;
        ensure!(
            ready == usize::from(largest),
            "{ready} hosts are ready after {:.0?}",
            started.elapsed()
        );
        pause(Duration::from_secs(1));
    }
    ensure!(bed.task_ids("running")? == tasks, "tasks of idle hosts were replaced");
    println!("\n{largest} hosts stayed ready for {minutes} minutes");
    let update = Cost::of(&mut bed, |bed| bed.replace_tasks("web", 10))?;
    bed.wait_for_tasks(largest.into());
    ensure!(
        bed.task_ids("running")?.is_disjoint(&tasks),
        "the update has left old tasks"
    );
    let title = format!("a rolling update in {:.0} s, per task", update.seconds);
    print_roles(&mut bed, &title, &update, largest.into())
}

fn print_roles(bed: &mut Testbed, title: &str, cost: &Cost, divisor: f64) -> anyhow::Result<()> {
    let rows = [("gateway", bed.gateways()?), ("leader", vec![bed.leader()?])].map(|(role, hosts)| {
        let usage = cost.median_of(&hosts).divided_by(divisor);
        let heap = anonymous_mebibytes(bed.hosts.process(hosts[0]).id());
        row(role, &[usage.cpu_millis, usage.kilobytes_in, usage.kilobytes_out, heap])
    });
    print_table(
        &[title, "processor ms", "kB in", "kB out", "the daemon's heap in MiB"],
        &rows,
    );
    Ok(())
}

/// Replaces tasks on three hosts without a pause, and samples the leader's memory every minute.
pub(crate) fn measure_churn(berth: &Berth) -> anyhow::Result<()> {
    const TASKS: usize = 30;
    let mut bed = Testbed::start(berth, 3);
    bed.grow_to(3)?;
    bed.prepare(1)?;
    bed.create_service("web", Some(TASKS), 0, Some(80))?;
    bed.wait_for_tasks(TASKS);
    let leader = bed.leader()?;
    let (process, started) = (bed.hosts.process(leader).id(), Instant::now());
    let (mut rows, mut replaced) = (Vec::new(), 0);
    for minute in 0..=configured_minutes() {
        while started.elapsed().as_secs() < 60 * minute {
            bed.replace_tasks("web", 10)?;
            replaced += TASKS;
        }
        let memory = [resident_mebibytes(process), anonymous_mebibytes(process)];
        rows.push(row(&format!("{minute} min, {replaced} tasks"), &memory));
    }
    print_table(&["churn", "resident MiB", "heap MiB"], &rows);
    Ok(())
}
