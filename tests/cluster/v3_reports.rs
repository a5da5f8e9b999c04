//! The faults in the track record of etcd's robustness tests (`tests/robustness/README.md` of etcd-io/etcd), each as its situation.
//! Numbers are those of etcd's issues.

use std::ops::RangeInclusive;
use std::time::Duration;

use berth_harness::{
    Cluster, Lan, Scratch, V3, V3Stream, base64, need_root, number_of, rounds, text_of, until,
};
use serde_json::{Value, json};

use crate::{QUICK, berth};

const LONGEST: Duration = Duration::from_secs(60);

/// More entries than members keep behind a snapshot.
const BEYOND_THE_LOG: usize = 5_600;

fn start(scratch: &Scratch, size: usize) -> Cluster {
    let flags = [&QUICK[..], &["--snapshot-count", "50"]].concat();
    let cluster = Cluster::start(&berth(), scratch, size, &flags);
    cluster.wait_all();
    cluster
}

/// A write that may meet an election, and may be made twice.
fn put(client: &V3, key: &str, value: &str) -> i64 {
    until("a write", LONGEST, || client.put(key, value).ok())
}

fn revision(answer: &Value) -> i64 {
    number_of(&answer["header"]["revision"])
}

fn events(answer: &Value) -> &[Value] {
    answer["events"].as_array().map_or(&[], Vec::as_slice)
}

fn modified(event: &Value) -> i64 {
    number_of(&event["kv"]["mod_revision"])
}

fn create(start: i64) -> Value {
    json!({"create_request": {"key": base64("k"), "start_revision": start, "prev_kv": true}})
}

fn watch(client: &V3, start: i64) -> V3Stream {
    let mut answers = client.stream("watch", &[create(start)]).unwrap();
    assert_eq!(answers.next().unwrap()["created"], true);
    answers
}

/// The next events are exactly those of these revisions.
fn expect(answers: &mut V3Stream, revisions: RangeInclusive<i64>) {
    let mut seen = Vec::new();
    while seen.last() < Some(revisions.end()) {
        seen.extend(events(&answers.next().unwrap()).iter().map(modified));
    }
    assert_eq!(seen, revisions.collect::<Vec<_>>());
}

/// Waits until all members have one revision, and compares their keys and histories.
fn agree(cluster: &Cluster, token: &str) {
    let hashes = until("one revision on all members", LONGEST, || {
        let hash = |address| {
            let client = V3 {
                token: token.to_owned(),
                ..V3::new(address)
            };
            client.call("maintenance/hashkv", &json!({})).ok()
        };
        let all: Vec<Value> = cluster.clients().into_iter().map(hash).collect::<Option<_>>()?;
        let place = |one: &Value| (revision(one), one["compact_revision"].clone());
        all.iter().all(|one| place(one) == place(&all[0])).then_some(all)
    });
    assert!(
        hashes.iter().all(|one| one["hash"] == hashes[0]["hash"]),
        "{hashes:?}"
    );
}

/// Writes, deletes, compacts and defragments until the member is gone; gives the last revision that it has acknowledged.
fn work(client: &V3, key: &str) -> i64 {
    let mut last = 0;
    while let Ok(written) = client.put(key, "v") {
        last = written;
        let Ok(deleted) = client.call("kv/deleterange", &json!({"key": base64(key)})) else {
            break;
        };
        last = revision(&deleted);
        // Another writer may have compacted further.
        drop(client.call("kv/compaction", &json!({"revision": last})));
        drop(client.call("maintenance/defragment", &json!({})));
    }
    last
}

/// A kill under load (13766), of a lone member (14370), during a defragmentation (14685), during a compaction at a delete (17780).
#[test]
fn a_kill_loses_no_revision_and_parts_no_members() {
    for size in [1, 3] {
        let scratch = Scratch::new();
        let mut cluster = start(&scratch, size);
        for round in 0..rounds(2, 20) {
            let at = cluster.leader();
            let client = &V3::new(cluster.client(at));
            let first = put(client, "first", "v");
            let acknowledged = std::thread::scope(|scope| {
                let writers = ["a", "b", "c", "d"].map(|key| scope.spawn(move || work(client, key)));
                let goal = first + 40 + 7 * round;
                until("some load", LONGEST, || {
                    (put(client, "last", "v") > goal).then_some(())
                });
                cluster.kill(at);
                writers
                    .map(|writer| writer.join().unwrap())
                    .into_iter()
                    .max()
                    .unwrap()
            });
            cluster.restart(at);
            let read = until("a read", LONGEST, || {
                client.call("kv/range", &json!({"key": base64("last")})).ok()
            });
            assert!(
                acknowledged > first && revision(&read) >= acknowledged,
                "{acknowledged}: {read}"
            );
            agree(&cluster, "");
        }
    }
}

/// A member that restarts from its snapshot knows the rights (14571); a transaction that reads a compacted revision fails whole, on
/// every member (18667).
#[test]
fn what_one_member_refuses_all_refuse() {
    let scratch = Scratch::new();
    let mut cluster = start(&scratch, 3);
    let (leader, anybody) = (cluster.leader(), V3::new(cluster.client(cluster.leader())));
    let permission = json!({"permType": "READWRITE", "key": base64("k")});
    anybody.ok("auth/role/add", &json!({"name": "app"}));
    anybody.ok("auth/role/grant", &json!({"name": "app", "perm": permission}));
    for name in ["root", "app"] {
        anybody.ok("auth/user/add", &json!({"name": name, "password": "pw"}));
        anybody.ok("auth/user/grant", &json!({"user": name, "role": name}));
    }
    anybody.ok("auth/enable", &json!({}));
    let [root, app] = ["root", "app"].map(|name| {
        let answer = anybody.ok("auth/authenticate", &json!({"name": name, "password": "pw"}));
        V3 {
            token: answer["token"].as_str().unwrap().to_owned(),
            ..anybody.clone()
        }
    });
    for _ in 0..120 {
        put(&app, "k", "before");
    }
    cluster.stop((leader + 1) % 3);
    cluster.restart((leader + 1) % 3);
    let last = put(&app, "k", "after");
    assert_eq!(
        app.put("other", "v").unwrap_err(),
        "etcdserver: permission denied"
    );
    root.ok("kv/compaction", &json!({"revision": last}));
    let write = json!({"request_put": {"key": base64("k"), "value": base64("lost")}});
    let old_read = json!({"request_range": {"key": base64("k"), "revision": last - 1}});
    let refusal = app
        .call("kv/txn", &json!({"success": [write, old_read]}))
        .unwrap_err();
    assert!(refusal.ends_with("has been compacted"), "{refusal}");
    assert_eq!(put(&root, "end", "v"), last + 1);
    agree(&cluster, &root.token);
}

/// Watches with `prev_kv` on a stream that nobody reads for a while lose nothing (17529), and no progress overtakes their events
/// (15220). A transaction's events come once (17247). A compaction at a delete keeps its event, for a watch that is open (18089) and
/// for one that begins there (19179).
#[test]
fn watches_tell_each_event_once_and_before_its_progress() {
    const WATCHES: usize = 20;
    let scratch = Scratch::new();
    let cluster = start(&scratch, 1);
    let client = V3::new(cluster.client(0));
    let value = "v".repeat(2_000);
    let first = (0..50).map(|_| put(&client, "k", &value)).min().unwrap();
    let requests = [
        vec![create(first); WATCHES],
        vec![json!({"progress_request": {}})],
    ]
    .concat();
    let mut starved = client.stream("watch", &requests).unwrap();
    let write = json!({"request_put": {"key": base64("k"), "value": base64(&value)}});
    let read = json!({"request_range": {"key": base64("k")}});
    let txn = json!({"success": [read, write, read]});
    let last = (0..50)
        .map(|_| revision(&client.ok("kv/txn", &txn)))
        .max()
        .unwrap();
    let (mut next, mut has_progress) = ([first; WATCHES], false);
    while !has_progress || next != [last + 1; WATCHES] {
        let answer = starved.next().unwrap();
        let Ok(id) = usize::try_from(number_of(&answer["watch_id"])) else {
            assert!(
                next.iter().all(|next| *next > revision(&answer)),
                "{answer} before {next:?}"
            );
            has_progress = true;
            continue;
        };
        for event in events(&answer) {
            assert_eq!(modified(event), next[id]);
            assert!(next[id] == first || number_of(&event["prev_kv"]["mod_revision"]) == next[id] - 1);
            next[id] += 1;
        }
    }
    let open = watch(&client, 0);
    let deleted = revision(&client.ok("kv/deleterange", &json!({"key": base64("k")})));
    client.ok("kv/compaction", &json!({"revision": deleted}));
    for mut answers in [open, watch(&client, deleted)] {
        let answer = answers.next().unwrap();
        assert!(
            matches!(events(&answer), [event] if event["type"] == "DELETE" && modified(event) == deleted),
            "{answer}"
        );
    }
}

/// A member that was cut off catches up by a snapshot while it defragments (20271), and by another soon after (18055). Its watches do
/// not go back in time (15271); one that begins in its future tells neither of progress nor of older events (20221, twice).
#[test]
fn watches_of_a_member_that_jumps_ahead_begin_where_they_were_asked_to() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = ["--snapshot-count", "200", "--election-timeout", "2000"];
    let cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &flags);
    lan.within(|| {
        cluster.wait_all();
        let late = (cluster.leader() + 1) % 3;
        let [ahead, behind] = [cluster.leader(), late].map(|at| V3 {
            patience: LONGEST,
            ..V3::new(cluster.client(at))
        });
        for round in 1..=rounds(1, 3) {
            let before = put(&ahead, "k", "before");
            behind.get("k").unwrap();
            let mut present = watch(&behind, 0);
            lan.isolate(u8::try_from(late).unwrap());
            let last = (0..10).map(|_| put(&ahead, "k", "meanwhile")).max().unwrap();
            let mut future = behind
                .stream("watch", &[create(last - 2), json!({"progress_request": {}})])
                .unwrap();
            assert_eq!(future.next().unwrap()["created"], true);
            std::thread::scope(|scope| {
                for _ in 0..16 {
                    scope.spawn(|| (0..BEYOND_THE_LOG / 16).map(|_| put(&ahead, "filler", "")).max());
                }
            });
            lan.heal();
            until("a snapshot", LONGEST, || {
                drop(behind.call("maintenance/defragment", &json!({})));
                let received = cluster.log(late).matches("snapshot received").count();
                (received as u64 >= round).then_some(())
            });
            expect(&mut present, before + 1..=last);
            let answer = future.next().unwrap();
            // After a short cut the old connection delivers some entries before the snapshot, one response for each.
            let newest = events(&answer).iter().map(modified).max().unwrap_or(last);
            assert!(
                newest <= last && events(&answer).iter().map(modified).eq(last - 2..=newest),
                "{answer}"
            );
            if newest < last {
                expect(&mut future, newest + 1..=last);
            }
            agree(&cluster, "");
        }
    });
}

/// A leader that was paused answers no read from its old state (20418).
#[test]
fn a_leader_that_wakes_up_reads_nothing_stale() {
    let scratch = Scratch::new();
    let cluster = start(&scratch, 3);
    for round in 0..rounds(1, 10) {
        let leader = cluster.leader();
        let [old, other] = [leader, (leader + 1) % 3].map(|at| V3::new(cluster.client(at)));
        let hasty = V3 {
            patience: Duration::from_millis(500),
            ..other
        };
        put(&old, "k", "old");
        cluster.pause(leader);
        let value = format!("new {round}");
        put(&hasty, "k", &value);
        // They wait in the member's sockets when it wakes up.
        let range = json!({"key": base64("k")});
        let asked = std::thread::scope(|scope| {
            let reads = [(); 8].map(|()| scope.spawn(|| old.call("kv/range", &range)));
            crate::nemesis::pass(100);
            cluster.resume(leader);
            reads.map(|read| read.join().unwrap())
        });
        for answer in asked.iter().flatten() {
            assert_eq!(text_of(&answer["kvs"][0]["value"]), value);
        }
        assert_eq!(until("a read", LONGEST, || old.get("k").ok()), Some(value));
    }
}
