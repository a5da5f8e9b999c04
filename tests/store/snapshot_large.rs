//! While a lagging member receives a large snapshot, the others keep accepting writes and no election occurs.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Cluster, Connection, Response, Scratch, request_within, short_or_full, until};

use crate::berth;
use crate::nemesis::env_or;
use crate::workload::run_under_load;

/// Value size in bytes, close to the request size limit.
const VALUE_BYTES: usize = 400 << 10;
const WRITER_THREADS: usize = 4;
/// The log retains 2,500 entries before a snapshot while all connected members are caught up.
const RETAINED_ENTRIES: usize = 2_500;
/// The size of a write that changes nothing. A snapshot is due only once the log has grown with the state.
const PADDING_BYTES: usize = 8_000;
/// Timeout for one status request to a member.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for creating, sending and installing a snapshot.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) fn send_put(cluster: &Cluster, at: usize, target: &str, body: &str) -> Response {
    let response = cluster.request(at, "PUT", target, body).unwrap();
    assert!(response.status < 500, "{}", response.text());
    response
}

/// Number of snapshots that a member has saved.
pub(crate) fn snapshots_saved(cluster: &Cluster, at: usize) -> usize {
    let page = cluster.request(at, "GET", "/metrics", "").unwrap().text();
    let count = page.lines().find_map(|line| line.strip_prefix("berth_images_total "));
    count.unwrap().parse().unwrap()
}

/// Writes `bytes` of data, then advances the log until those writes are compacted away.
pub(crate) fn write_data_and_compact_log(cluster: &Cluster, at: usize, bytes: usize) {
    let body = format!("value={}", "x".repeat(VALUE_BYTES));
    let body = body.as_str();
    std::thread::scope(|scope| {
        for writer in 0..WRITER_THREADS {
            scope.spawn(move || {
                for number in (writer..bytes.div_ceil(VALUE_BYTES)).step_by(WRITER_THREADS) {
                    let key = format!("/v2/keys/large/{number}");
                    assert_eq!(send_put(cluster, at, &key, body).status, 201);
                }
            });
        }
    });
    let refused = format!("/v2/keys/large/0?prevIndex=1&value={}", "x".repeat(PADDING_BYTES));
    let write = |count: usize, target: &str| {
        std::thread::scope(|scope| {
            for _ in 0..WRITER_THREADS {
                scope.spawn(|| {
                    let mut connection = Connection::open(cluster.client(at));
                    for _ in 0..count / WRITER_THREADS {
                        let response = connection.request("PUT", target);
                        assert_eq!(response.status, 412, "{}", response.text());
                    }
                });
            }
        });
    };
    write(RETAINED_ENTRIES + 500, "/v2/keys/large/0?prevIndex=1&value=x");
    // The first may have begun earlier.
    let (expected, started) = (snapshots_saved(cluster, at) + 2, Instant::now());
    // Use a plain loop: the `until` polling helper would sleep for twice as long as the writes take.
    while snapshots_saved(cluster, at) < expected {
        assert!(started.elapsed() < INSTALL_TIMEOUT, "too few snapshots were saved");
        write(200, &refused);
    }
}

/// The leader ID and Raft term that a member reports.
pub(crate) fn leader_and_term(client: SocketAddr) -> Option<(String, String)> {
    let stats = request_within(client, "GET", "/v2/stats/self", &[], b"", POLL_TIMEOUT).ok()?;
    let leader = stats.json()["leaderInfo"]["leader"].as_str()?.to_owned();
    let response = request_within(client, "GET", "/v2/keys/mark?quorum=true", &[], b"", POLL_TIMEOUT).ok()?;
    Some((leader, response.header("x-raft-term")?.to_owned()))
}

/// Stops the polling thread on drop, even if the test panics.
pub(crate) struct StopGuard<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Polls the members' leader and term until stopped. Returns how many results matched `expected`, and those
/// that did not.
pub(crate) fn poll_leadership(
    clients: &[SocketAddr],
    expected: &(String, String),
    stop: &AtomicBool,
) -> (usize, Vec<(String, String)>) {
    let (mut as_expected, mut others) = (0, Vec::new());
    // Polling cannot miss an election, because every election permanently increases the Raft term.
    until("the end of the test", 3 * INSTALL_TIMEOUT, || {
        for view in clients.iter().filter_map(|client| leader_and_term(*client)) {
            if view == *expected {
                as_expected += 1;
            } else {
                others.push(view);
            }
        }
        stop.load(Ordering::Relaxed).then_some(())
    });
    (as_expected, others)
}

#[test]
fn large_snapshot_installs_under_load_without_election() {
    let megabytes = env_or("BERTH_IMAGE_MEGABYTES", short_or_full(6, 40));
    let bytes = usize::try_from(megabytes << 20).unwrap();
    let scratch = Scratch::new();
    let flags = ["--snapshot-count", "1000", "--election-timeout", "2000"];
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &flags);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    let (lagging, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop(lagging);
    cluster.wait_given_up(lagging);
    let started = Instant::now();
    send_put(&cluster, leader, "/v2/keys/mark", "value=1");
    write_data_and_compact_log(&cluster, leader, bytes);
    println!("{megabytes} MiB written in {:?}", started.elapsed());
    let expected = until("a leader that both know", POLL_TIMEOUT * 3, || {
        let view = leader_and_term(cluster.client(leader))?;
        (Some(&view) == leader_and_term(cluster.client(other)).as_ref()).then_some(view)
    });
    let clients = [cluster.client(leader), cluster.client(other)];
    let stop = AtomicBool::new(false);
    let mut timestamps = Vec::new();
    let (report, (polls, others)) = std::thread::scope(|scope| {
        let poller = scope.spawn(|| poll_leadership(&clients, &expected, &stop));
        let _stop = StopGuard(&stop);
        let report = run_under_load(&clients, || {
            timestamps.push(Instant::now());
            cluster.restart(lagging);
            until("an installed snapshot", INSTALL_TIMEOUT, || {
                cluster.log(lagging).contains("snapshot received").then_some(())
            });
            timestamps.push(Instant::now());
            until("a member that has caught up", INSTALL_TIMEOUT, || {
                let response = cluster.request(lagging, "GET", "/v2/keys/w?quorum=true", "").ok()?;
                (response.status == 200).then_some(())
            });
            timestamps.push(Instant::now());
        });
        stop.store(true, Ordering::Relaxed);
        (report, poller.join().unwrap())
    });
    println!(
        "failed snapshot transfers: {}",
        cluster.log(leader).matches("snapshot not sent").count()
    );
    println!(
        "snapshot received after {:?}, caught up after {:?}; {} writes meanwhile, none for at most {:?}; {polls} polls",
        timestamps[1] - timestamps[0],
        timestamps[2] - timestamps[0],
        report.acknowledged.len(),
        report.longest_write_outages(&timestamps[..1])[0],
    );
    assert_eq!(others, [], "the leader or the term changed from {expected:?}");
    assert!(polls > 2, "too few leader polls");
    report.assert_no_lost_writes(&cluster);
    let listed = cluster.request(lagging, "GET", "/v2/keys/large", "").unwrap().json();
    let nodes = listed["node"]["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), bytes.div_ceil(VALUE_BYTES));
    assert!(
        nodes
            .iter()
            .all(|node| node["value"].as_str().unwrap().len() == VALUE_BYTES)
    );
}
