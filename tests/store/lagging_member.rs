//! A member that falls behind the retained Raft log receives a snapshot, and its watchers never miss events silently.

use std::time::Duration;

use berth_harness::{Cluster, Connection, Scratch, StreamingResponse};
use serde_json::Value;

use crate::workload::put_key;
use crate::{FAST_ELECTION_FLAGS, berth};

/// Timeout for a watch on a member that is installing a snapshot, allowing for a busy machine.
const WATCH_TIMEOUT: Duration = Duration::from_secs(120);

/// Number of log entries that the lagging member misses: more than the leader retains after a snapshot, so it
/// must be sent a snapshot.
const MISSED_ENTRIES: u64 = 6_400;
const WRITER_THREADS: u64 = 8;

/// Fills the Raft log, either with writes or with failing compare-and-swaps, which produce no events.
fn fill_log(cluster: &Cluster, at: usize, with_events: bool) {
    let target = if with_events {
        "/v2/keys/many?value=x"
    } else {
        "/v2/keys/watched?prevValue=never&value=x"
    };
    std::thread::scope(|scope| {
        for _ in 0..WRITER_THREADS {
            scope.spawn(|| {
                let mut connection = Connection::open(cluster.client(at));
                for _ in 0..MISSED_ENTRIES / WRITER_THREADS {
                    let response = connection.request("PUT", target);
                    assert!(response.status < 500, "{}", response.text());
                }
            });
        }
    });
}

fn snapshots_received(cluster: &Cluster, at: usize) -> usize {
    cluster.log(at).matches("snapshot received").count()
}

#[test]
fn lagging_member_gets_snapshot_and_watchers_get_event_or_401() {
    let scratch = Scratch::new();
    let mut flags = FAST_ELECTION_FLAGS.to_vec();
    flags.extend(["--snapshot-count", "500"]);
    let cluster = Cluster::start(&berth(), &scratch, 3, &flags);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    let lagging = (leader + 1) % 3;
    let client = cluster.client(lagging);
    // The headers of the response arrive once the watch is open.
    let watch = |since: u64| {
        let target = format!("/v2/keys/watched?wait=true&waitIndex={since}");
        StreamingResponse::try_open(client, &target, WATCH_TIMEOUT).unwrap()
    };
    let seen = put_key(client, "/watched", "first").unwrap();

    // The index being watched is still in the event history that the snapshot carries, so the watcher
    // gets its event.
    let mut waiting = watch(seen + 1);
    cluster.pause(lagging);
    cluster.wait_given_up(lagging);
    fill_log(&cluster, leader, false);
    let missed = put_key(cluster.client(leader), "/watched", "second").unwrap();
    cluster.resume(lagging);
    cluster.wait_healthy(lagging);
    let event: Value = serde_json::from_str(&waiting.next_chunk().unwrap()).unwrap();
    assert_eq!(event["node"]["modifiedIndex"].as_u64(), Some(missed), "{event}");
    // Accept more than one snapshot: the leader may take and send a newer one while the first is in transit.
    let before = snapshots_received(&cluster, lagging);
    assert!(before > 0, "no snapshot was sent");

    // If the watch index has dropped out of the event history, the pending watch ends without an event,
    // and the next watch gets error 401 (event index cleared).
    let mut waiting = watch(missed + 1);
    cluster.pause(lagging);
    cluster.wait_given_up(lagging);
    fill_log(&cluster, leader, true);
    put_key(cluster.client(leader), "/watched", "third").unwrap();
    cluster.resume(lagging);
    cluster.wait_healthy(lagging);
    assert_eq!(waiting.try_next_chunk().unwrap(), None);
    assert!(snapshots_received(&cluster, lagging) > before, "no snapshot was sent");
    let target = format!("/v2/keys/watched?wait=true&waitIndex={}", missed + 1);
    let cleared = cluster.request(lagging, "GET", &target, "").unwrap().json();
    assert_eq!(cleared["errorCode"], 401, "{cleared}");

    assert_same_keys_and_index(&cluster, lagging, leader);
}

fn assert_same_keys_and_index(cluster: &Cluster, one: usize, other: usize) {
    let all = |at: usize| {
        let response = cluster
            .request(at, "GET", "/v2/keys/?recursive=true&quorum=true", "")
            .unwrap();
        (response.header("x-etcd-index").unwrap().to_owned(), response.text())
    };
    assert_eq!(all(one), all(other));
}
