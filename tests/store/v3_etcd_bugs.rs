//! Reproduces the scenarios of the bugs found by etcd's robustness tests (`tests/robustness/README.md` in
//! etcd-io/etcd). Numbers are etcd issue numbers.

use std::ops::RangeInclusive;
use std::time::Duration;

use berth_harness::{
    Cluster, Lan, Scratch, V3JsonClient, V3Stream, base64, decode_int64, decode_text, need_root, short_or_full, until,
};
use serde_json::{Value, json};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Number of writes that forces a lagging member to catch up by snapshot: more than the Raft log retains
/// after compaction.
const ENTRIES_TO_FORCE_SNAPSHOT: usize = 5_600;

fn start_cluster(scratch: &Scratch, size: usize) -> Cluster {
    let flags = [&FAST_ELECTION_FLAGS[..], &["--snapshot-count", "50"]].concat();
    let cluster = Cluster::start(&berth(), scratch, size, &flags);
    cluster.wait_all_healthy();
    cluster
}

/// Writes a key and returns the new revision. Retries until it succeeds, so an election may cause the write
/// to be applied twice.
fn put_with_retry(client: &V3JsonClient, key: &str, value: &str) -> i64 {
    until("a write", TIMEOUT, || client.put(key, value).ok())
}

fn header_revision(response: &Value) -> i64 {
    decode_int64(&response["header"]["revision"])
}

fn watch_response_events(response: &Value) -> &[Value] {
    response["events"].as_array().map_or(&[], Vec::as_slice)
}

fn mod_revision(event: &Value) -> i64 {
    decode_int64(&event["kv"]["mod_revision"])
}

fn watch_create_request(start: i64) -> Value {
    json!({"create_request": {"key": base64("k"), "start_revision": start, "prev_kv": true}})
}

fn open_watch(client: &V3JsonClient, start: i64) -> V3Stream {
    let mut responses = client.stream("watch", &[watch_create_request(start)]).unwrap();
    assert_eq!(responses.next().unwrap()["created"], true);
    responses
}

/// Asserts that the next events have exactly these revisions.
fn expect_revisions(responses: &mut V3Stream, revisions: RangeInclusive<i64>) {
    let mut seen = Vec::new();
    while seen.last() < Some(revisions.end()) {
        seen.extend(
            watch_response_events(&responses.next().unwrap())
                .iter()
                .map(mod_revision),
        );
    }
    assert_eq!(seen, revisions.collect::<Vec<_>>());
}

/// Waits until all members reach the same revision, then compares their `hashkv` results.
fn assert_members_agree(cluster: &Cluster, token: &str) {
    let hashes = until("one revision on all members", TIMEOUT, || {
        let hash = |address| {
            let client = V3JsonClient {
                token: token.to_owned(),
                ..V3JsonClient::new(address)
            };
            client.call("maintenance/hashkv", &json!({})).ok()
        };
        let all: Vec<Value> = cluster.clients().into_iter().map(hash).collect::<Option<_>>()?;
        let position = |one: &Value| (header_revision(one), one["compact_revision"].clone());
        all.iter().all(|one| position(one) == position(&all[0])).then_some(all)
    });
    assert!(hashes.iter().all(|one| one["hash"] == hashes[0]["hash"]), "{hashes:?}");
}

/// Puts, deletes, compacts and defragments until the member dies. Returns the last acknowledged revision.
fn run_workload(client: &V3JsonClient, key: &str) -> i64 {
    let mut last = 0;
    while let Ok(written) = client.put(key, "v") {
        last = written;
        let Ok(deleted) = client.call("kv/deleterange", &json!({"key": base64(key)})) else {
            break;
        };
        last = header_revision(&deleted);
        // Ignore compaction errors: another writer may already have compacted to a later revision.
        drop(client.call("kv/compaction", &json!({"revision": last})));
        drop(client.call("maintenance/defragment", &json!({})));
    }
    last
}

/// Kills a member under load (etcd #13766), in a single-member cluster (#14370), during defragmentation
/// (#14685) and during compaction at a tombstone (#17780).
#[test]
fn kill_causes_no_lost_revision_or_divergence() {
    for size in [1, 3] {
        let scratch = Scratch::new();
        let mut cluster = start_cluster(&scratch, size);
        for round in 0..short_or_full(2, 20) {
            let at = cluster.leader();
            let client = &V3JsonClient::new(cluster.client(at));
            let first = put_with_retry(client, "first", "v");
            let acknowledged = std::thread::scope(|scope| {
                let writers = ["a", "b", "c", "d"].map(|key| scope.spawn(move || run_workload(client, key)));
                let goal = first + 40 + 7 * round;
                until("some load", TIMEOUT, || {
                    (put_with_retry(client, "last", "v") > goal).then_some(())
                });
                cluster.kill(at);
                writers.map(|writer| writer.join().unwrap()).into_iter().max().unwrap()
            });
            cluster.restart(at);
            let read = until("a read", TIMEOUT, || {
                client.call("kv/range", &json!({"key": base64("last")})).ok()
            });
            assert!(
                acknowledged > first && header_revision(&read) >= acknowledged,
                "{acknowledged}: {read}"
            );
            assert_members_agree(&cluster, "");
        }
    }
}

/// A member restarted from a snapshot keeps its auth permissions (etcd #14571). A transaction that reads a
/// compacted revision fails atomically on every member (#18667).
#[test]
fn all_members_reject_the_same_requests() {
    let scratch = Scratch::new();
    let mut cluster = start_cluster(&scratch, 3);
    let (leader, anonymous) = (cluster.leader(), V3JsonClient::new(cluster.client(cluster.leader())));
    let permission = json!({"permType": "READWRITE", "key": base64("k")});
    anonymous.ok("auth/role/add", &json!({"name": "app"}));
    anonymous.ok("auth/role/grant", &json!({"name": "app", "perm": permission}));
    for name in ["root", "app"] {
        anonymous.ok("auth/user/add", &json!({"name": name, "password": "pw"}));
        anonymous.ok("auth/user/grant", &json!({"user": name, "role": name}));
    }
    anonymous.ok("auth/enable", &json!({}));
    let [root, app] = ["root", "app"].map(|name| {
        let response = anonymous.ok("auth/authenticate", &json!({"name": name, "password": "pw"}));
        V3JsonClient {
            token: response["token"].as_str().unwrap().to_owned(),
            ..anonymous.clone()
        }
    });
    for _ in 0..120 {
        put_with_retry(&app, "k", "before");
    }
    cluster.stop((leader + 1) % 3);
    cluster.restart((leader + 1) % 3);
    let last = put_with_retry(&app, "k", "after");
    assert_eq!(app.put("other", "v").unwrap_err(), "etcdserver: permission denied");
    root.ok("kv/compaction", &json!({"revision": last}));
    let write = json!({"request_put": {"key": base64("k"), "value": base64("lost")}});
    let old_read = json!({"request_range": {"key": base64("k"), "revision": last - 1}});
    let error = app.call("kv/txn", &json!({"success": [write, old_read]})).unwrap_err();
    assert!(error.ends_with("has been compacted"), "{error}");
    assert_eq!(put_with_retry(&root, "end", "v"), last + 1);
    assert_members_agree(&cluster, &root.token);
}

/// Watches with `prev_kv` lose no events when their stream is backed up (etcd #17529), and progress
/// notifications never overtake events (#15220). A transaction's events are delivered once (#17247).
/// Compacting at the revision of a delete keeps the delete event, both for open watches (#18089) and for
/// those starting at that revision (#19179).
#[test]
fn watches_deliver_each_event_once_and_before_progress_notifications() {
    const WATCH_COUNT: usize = 20;
    let scratch = Scratch::new();
    let cluster = start_cluster(&scratch, 1);
    let client = V3JsonClient::new(cluster.client(0));
    let value = "v".repeat(2_000);
    let first = (0..50).map(|_| put_with_retry(&client, "k", &value)).min().unwrap();
    let requests = [
        vec![watch_create_request(first); WATCH_COUNT],
        vec![json!({"progress_request": {}})],
    ]
    .concat();
    let mut starved = client.stream("watch", &requests).unwrap();
    let write = json!({"request_put": {"key": base64("k"), "value": base64(&value)}});
    let read = json!({"request_range": {"key": base64("k")}});
    let txn = json!({"success": [read, write, read]});
    let last = (0..50)
        .map(|_| header_revision(&client.ok("kv/txn", &txn)))
        .max()
        .unwrap();
    let (mut next, mut has_progress) = ([first; WATCH_COUNT], false);
    while !has_progress || next != [last + 1; WATCH_COUNT] {
        let response = starved.next().unwrap();
        let Ok(id) = usize::try_from(decode_int64(&response["watch_id"])) else {
            assert!(
                next.iter().all(|next| *next > header_revision(&response)),
                "{response} before {next:?}"
            );
            has_progress = true;
            continue;
        };
        for event in watch_response_events(&response) {
            assert_eq!(mod_revision(event), next[id]);
            assert!(next[id] == first || decode_int64(&event["prev_kv"]["mod_revision"]) == next[id] - 1);
            next[id] += 1;
        }
    }
    let open = open_watch(&client, 0);
    let deleted = header_revision(&client.ok("kv/deleterange", &json!({"key": base64("k")})));
    client.ok("kv/compaction", &json!({"revision": deleted}));
    for mut responses in [open, open_watch(&client, deleted)] {
        let response = responses.next().unwrap();
        assert!(
            matches!(watch_response_events(&response), [event] if event["type"] == "DELETE" && mod_revision(event) == deleted),
            "{response}"
        );
    }
}

/// A partitioned member installs a snapshot while defragmenting (etcd #20271), and a second snapshot soon
/// after (#18055). Its watch revisions must never decrease (#15271), and a watch on a future revision must
/// get neither progress notifications nor older events (both #20221).
#[test]
fn watches_honour_start_revision_across_snapshot_catch_up() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = ["--snapshot-count", "200", "--election-timeout", "2000"];
    let cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &flags);
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let lagging = (cluster.leader() + 1) % 3;
        let [ahead, behind] = [cluster.leader(), lagging].map(|at| V3JsonClient {
            timeout: TIMEOUT,
            ..V3JsonClient::new(cluster.client(at))
        });
        for round in 1..=short_or_full(1, 3) {
            let before = put_with_retry(&ahead, "k", "before");
            behind.get("k").unwrap();
            let mut present = open_watch(&behind, 0);
            lan.isolate(u8::try_from(lagging).unwrap());
            let last = (0..10).map(|_| put_with_retry(&ahead, "k", "meanwhile")).max().unwrap();
            let mut future = behind
                .stream(
                    "watch",
                    &[watch_create_request(last - 2), json!({"progress_request": {}})],
                )
                .unwrap();
            assert_eq!(future.next().unwrap()["created"], true);
            cluster.wait_given_up(lagging);
            std::thread::scope(|scope| {
                for _ in 0..16 {
                    scope.spawn(|| {
                        (0..ENTRIES_TO_FORCE_SNAPSHOT / 16)
                            .map(|_| put_with_retry(&ahead, "filler", ""))
                            .max()
                    });
                }
            });
            lan.heal();
            until("a snapshot", TIMEOUT, || {
                drop(behind.call("maintenance/defragment", &json!({})));
                let received = cluster.log(lagging).matches("snapshot received").count();
                (received as u64 >= round).then_some(())
            });
            expect_revisions(&mut present, before + 1..=last);
            let response = future.next().unwrap();
            // The events may be split over several watch responses: after a short partition, the surviving
            // peer connection delivers some log entries before the snapshot arrives.
            let newest = watch_response_events(&response)
                .iter()
                .map(mod_revision)
                .max()
                .unwrap_or(last);
            assert!(
                newest <= last
                    && watch_response_events(&response)
                        .iter()
                        .map(mod_revision)
                        .eq(last - 2..=newest),
                "{response}"
            );
            if newest < last {
                expect_revisions(&mut future, newest + 1..=last);
            }
            assert_members_agree(&cluster, "");
        }
    });
}

/// A leader that resumes after a pause serves no stale reads (etcd #20418).
#[test]
fn resumed_leader_serves_no_stale_reads() {
    let scratch = Scratch::new();
    let cluster = start_cluster(&scratch, 3);
    for round in 0..short_or_full(1, 10) {
        let leader = cluster.leader();
        let [old, other] = [leader, (leader + 1) % 3].map(|at| V3JsonClient::new(cluster.client(at)));
        let short_timeout_client = V3JsonClient {
            timeout: Duration::from_millis(500),
            ..other
        };
        put_with_retry(&old, "k", "old");
        cluster.pause(leader);
        let value = format!("new {round}");
        put_with_retry(&short_timeout_client, "k", &value);
        // Send reads while the old leader is paused, so that they are already waiting in its sockets when it resumes.
        let range = json!({"key": base64("k")});
        let results = std::thread::scope(|scope| {
            let reads = [(); 8].map(|()| scope.spawn(|| old.call("kv/range", &range)));
            crate::nemesis::sleep_ms(100);
            cluster.resume(leader);
            reads.map(|read| read.join().unwrap())
        });
        for response in results.iter().flatten() {
            assert_eq!(decode_text(&response["kvs"][0]["value"]), value);
        }
        assert_eq!(until("a read", TIMEOUT, || old.get("k").ok()), Some(value));
    }
}
