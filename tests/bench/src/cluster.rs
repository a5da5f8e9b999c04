//! Compares the write downtime of three-member Berth and etcd clusters after the leader is killed.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::{Berth, Cluster, EtcdCluster, Scratch, reference_version, request, request_within};

use crate::stats::print_table;

/// The number of members in each benchmarked cluster.
const MEMBER_COUNT: usize = 3;
/// How many times each cluster's leader is killed.
pub(crate) const LEADER_KILL_COUNT: usize = 50;
/// The default election timeout of both Berth and etcd.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for one write before trying the next member.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long writes must succeed continuously before the next kill.
const STABLE_PERIOD: Duration = Duration::from_millis(500);
/// The downtime after which a cluster is considered dead.
const MAX_DOWNTIME: Duration = Duration::from_secs(60);

/// A member's counts of Raft log entries written and of log fsyncs.
pub(crate) fn fetch_wal_counters(address: SocketAddr) -> anyhow::Result<(f64, f64)> {
    let page = request(address, "GET", "/metrics", &[], b"")?.text();
    let metric = |name: &str| {
        page.lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok())
            .with_context(|| format!("no {name}"))
    };
    Ok((metric("berth_log_entries_total")?, metric("berth_log_fsyncs_total")?))
}

/// Repeatedly kills each cluster's leader while one client writes, and reports the downtime.
pub(crate) fn measure_leader_failover(kills: usize) -> anyhow::Result<()> {
    println!(
        "# kills, beside etcd {}: the leader of {MEMBER_COUNT} members is killed {kills} times; the time without an \
         acknowledged write, election timeout {} ms",
        reference_version("etcd"),
        ELECTION_TIMEOUT.as_millis()
    );
    let berth = Berth::new(crate::berth_program()?);
    let scratch = Scratch::new();
    let mut ours = Cluster::start(&berth, &scratch, MEMBER_COUNT, &[]);
    ours.wait_all_healthy();
    let mut gaps = Vec::new();
    for _ in 0..kills {
        let leader = ours.leader();
        let clients = ours.clients();
        gaps.push(measure_downtime(&clients, leader, || ours.kill(leader))?);
        ours.restart(leader);
        ours.wait_healthy(leader);
    }
    drop(ours);
    let mut theirs = EtcdCluster::start(&scratch, MEMBER_COUNT);
    let clients: Vec<SocketAddr> = (0..MEMBER_COUNT).map(|at| theirs.client(at)).collect();
    let mut their_gaps = Vec::new();
    for _ in 0..kills {
        let leader = theirs.leader();
        their_gaps.push(measure_downtime(&clients, leader, || theirs.kill(leader))?);
        theirs.restart(leader);
        wait_until_stable(&clients, leader)?;
    }
    let quantile = |gaps: &mut Vec<Duration>, percent: usize| {
        gaps.sort_unstable();
        let at = (gaps.len() * percent / 100).min(gaps.len() - 1);
        gaps[at].as_millis()
    };
    let mut rows = Vec::new();
    for (label, percent) in [("median", 50), ("p99", 99), ("worst", 100)] {
        let (mine, other) = (quantile(&mut gaps, percent), quantile(&mut their_gaps, percent));
        rows.push(vec![label.to_owned(), mine.to_string(), other.to_string()]);
    }
    print_table(&["write downtime", "Berth ms", "etcd ms"], &rows);
    Ok(())
}

/// Writes to a member and returns whether the write was acknowledged.
fn try_put_key(address: SocketAddr) -> bool {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    request_within(address, "PUT", "/v2/keys/gap", &form, b"value=1", WRITE_TIMEOUT)
        .is_ok_and(|response| response.status < 300)
}

/// Writes to one member until writes have succeeded for `STABLE_PERIOD`.
pub(crate) fn wait_until_stable(clients: &[SocketAddr], at: usize) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut since = Instant::now();
    while since.elapsed() < STABLE_PERIOD {
        if !try_put_key(clients[at]) {
            since = Instant::now();
        }
        ensure!(started.elapsed() < MAX_DOWNTIME, "member {at} does not accept writes");
    }
    Ok(())
}

/// The time from killing the leader to the first write acknowledged by another member.
pub(crate) fn measure_downtime(clients: &[SocketAddr], leader: usize, kill: impl FnOnce()) -> anyhow::Result<Duration> {
    wait_until_stable(clients, leader)?;
    kill();
    let killed = Instant::now();
    for at in (0..clients.len()).cycle().filter(|at| *at != leader) {
        if try_put_key(clients[at]) {
            break;
        }
        ensure!(killed.elapsed() < MAX_DOWNTIME, "no member accepts writes");
    }
    Ok(killed.elapsed())
}
