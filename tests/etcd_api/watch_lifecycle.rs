//! Watches over time: deletions, restarts, snapshots, slow readers, and etcd bugs that Berth does not have.

use std::time::Duration;

use berth_harness::{Berth, Scratch, Store, StreamingResponse, request, until};
use serde_json::Value;

use crate::{is_etcd_only_run, run_against_berth, run_against_etcd_and_berth};

const FORM_HEADERS: &[(&str, &str)] = &[("Content-Type", "application/x-www-form-urlencoded")];

fn next_event(stream: &mut StreamingResponse) -> Value {
    let text = stream.next_chunk().expect("the response ended");
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("not JSON ({error}): {text}"))
}

fn event_action_key_and_index(event: &Value) -> (&str, &str, u64) {
    (
        event["action"].as_str().unwrap(),
        event["node"]["key"].as_str().unwrap(),
        event["node"]["modifiedIndex"].as_u64().unwrap(),
    )
}

#[test]
fn directory_expiry_notifies_descendant_and_ancestor_watches() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/d", "dir=true&ttl=1");
        member.request("PUT", "/v2/keys/d/k", "value=1");
        member.request("PUT", "/v2/keys/d/_h", "value=1");
        let targets = [
            "/v2/keys/d/k?wait=true",
            "/v2/keys/d/_h?wait=true",
            "/v2/keys/?wait=true&recursive=true",
        ];
        let mut watches: Vec<_> = targets
            .iter()
            .map(|target| StreamingResponse::open(member.address(), target))
            .collect();
        let mut missing = StreamingResponse::open(member.address(), "/v2/keys/d/none?wait=true");
        for watch in &mut watches {
            let event = next_event(watch);
            assert_eq!(event_action_key_and_index(&event), ("expire", "/d", 7));
            assert_eq!(event["prevNode"]["dir"], true);
            assert!(event["prevNode"].get("expiration").is_some());
            assert!(
                event["node"].get("value").is_none() && event["node"]["dir"] == true,
                "{event}"
            );
            assert_eq!(watch.next_chunk(), None);
        }
        member.request("PUT", "/v2/keys/d/none", "value=1");
        assert_eq!(
            event_action_key_and_index(&next_event(&mut missing)),
            ("set", "/d/none", 8),
            "a watch on a missing key gets no expiry event"
        );
    });
}

#[test]
fn keys_expiring_together_get_separate_events() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/a", "value=1&ttl=1");
        member.request("PUT", "/v2/keys/b", "value=2&ttl=1");
        member.request("PUT", "/v2/keys/_h", "value=3&ttl=1");
        let mut all = StreamingResponse::open(member.address(), "/v2/keys/?wait=true&recursive=true&stream=true");
        let mut events = [next_event(&mut all), next_event(&mut all)];
        let indexes: Vec<u64> = events.iter().map(|event| event_action_key_and_index(event).2).collect();
        assert!(indexes[0] < indexes[1] && indexes[1] <= 9, "{events:?}");
        events.sort_by_key(|event| event["node"]["key"].as_str().unwrap().to_owned());
        for (event, (key, value)) in events.iter().zip([("/a", "1"), ("/b", "2")]) {
            assert_eq!(event["action"], "expire");
            assert_eq!(
                (&event["node"]["key"], &event["prevNode"]["value"]),
                (&Value::from(key), &Value::from(value))
            );
        }
        until("the hidden key to expire", Duration::from_secs(5), || {
            (member.request("GET", "/v2/keys/_h", "").status == 404).then_some(())
        });
        assert_eq!(member.request("GET", "/v2/keys/", "").header("x-etcd-index"), Some("9"));
    });
}

#[test]
fn refresh_extends_ttl_and_keeps_value() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/k", "value=kept&ttl=1");
        let mut watch = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true");
        let response = member
            .request("PUT", "/v2/keys/k", "refresh=true&ttl=2&prevExist=true")
            .json();
        assert_eq!(
            (&response["node"]["value"], &response["prevNode"]["ttl"]),
            (&Value::from("kept"), &Value::from(1))
        );
        let event = next_event(&mut watch);
        assert_eq!(
            event_action_key_and_index(&event),
            ("expire", "/k", 6),
            "the refresh had index 5 and notified no watcher"
        );
        assert_eq!(
            (&event["prevNode"]["value"], &event["prevNode"]["modifiedIndex"]),
            (&Value::from("kept"), &Value::from(5))
        );
    });
}

#[test]
fn zero_ttl_expires_immediately() {
    run_against_etcd_and_berth(|member| {
        let response = member.request("PUT", "/v2/keys/k", "value=1&ttl=0");
        assert_eq!(response.status, 201);
        let node = &response.json()["node"];
        assert!(node.get("expiration").is_some() && node.get("ttl").is_none(), "{node}");
        until("the key to expire", Duration::from_secs(3), || {
            (member.request("GET", "/v2/keys/k", "").status == 404).then_some(())
        });
        let gone = member.request("GET", "/v2/keys/k?wait=true&waitIndex=5", "").json();
        assert_eq!(event_action_key_and_index(&gone), ("expire", "/k", 5));
        assert_eq!(
            member.request("PUT", "/v2/keys/k?prevExist=true", "value=2").json()["errorCode"],
            100
        );
        let again = member.request("PUT", "/v2/keys/k?prevExist=false", "value=2");
        assert_eq!(
            (again.status, &again.json()["node"]["createdIndex"]),
            (201, &Value::from(6))
        );
    });
}

#[test]
fn replaced_or_deleted_key_does_not_expire_by_its_old_ttl() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/replaced", "value=1&ttl=1");
        member.request("PUT", "/v2/keys/replaced", "value=2");
        member.request("PUT", "/v2/keys/deleted", "value=1&ttl=1");
        member.request("DELETE", "/v2/keys/deleted", "");
        member.request("PUT", "/v2/keys/deleted", "value=2");
        member.request("PUT", "/v2/keys/d", "dir=true");
        member.request("PUT", "/v2/keys/d/k", "value=1&ttl=1");
        member.request("DELETE", "/v2/keys/d?recursive=true", "");
        member.request("PUT", "/v2/keys/d/k", "value=2");
        member.request("PUT", "/v2/keys/mark", "value=1&ttl=2");
        until("the marker key to expire", Duration::from_secs(5), || {
            (member.request("GET", "/v2/keys/mark", "").status == 404).then_some(())
        });
        for key in ["replaced", "deleted", "d/k"] {
            let node = &member.request("GET", &format!("/v2/keys/{key}"), "").json()["node"];
            assert_eq!(node["value"], "2", "{key}");
            assert!(node.get("ttl").is_none(), "{node}");
        }
        assert_eq!(
            member.request("GET", "/v2/keys/", "").header("x-etcd-index"),
            Some("14"),
            "exactly one expiry"
        );
    });
}

#[test]
fn concurrent_conditional_creates_and_deletes_have_one_winner() {
    run_against_etcd_and_berth(|member| {
        let statuses = |method: &str, target: &str, form: &str| -> Vec<u16> {
            std::thread::scope(|scope| {
                let all: Vec<_> = (0..64)
                    .map(|_| scope.spawn(|| member.request(method, target, form).status))
                    .collect();
                all.into_iter().map(|one| one.join().unwrap()).collect()
            })
        };
        let count = |statuses: &[u16], expected: u16| statuses.iter().filter(|status| **status == expected).count();
        let created = statuses("PUT", "/v2/keys/one?prevExist=false", "value=1");
        assert_eq!((count(&created, 201), count(&created, 412)), (1, 63), "{created:?}");
        let deleted = statuses("DELETE", "/v2/keys/one?prevIndex=4", "");
        assert_eq!((count(&deleted, 200), count(&deleted, 404)), (1, 63), "{deleted:?}");
        assert_eq!(member.request("GET", "/v2/keys/", "").header("x-etcd-index"), Some("5"));
    });
}

#[test]
fn watch_loop_misses_no_events_under_concurrent_writes() {
    run_against_etcd_and_berth(|member| {
        let indexes = std::thread::scope(|scope| {
            for writer in 0..4 {
                scope.spawn(move || {
                    for number in 0..25 {
                        member.request("PUT", &format!("/v2/keys/w/{writer}"), &format!("value={number}"));
                    }
                });
            }
            let mut next = 4;
            let mut indexes = Vec::new();
            while indexes.len() < 100 {
                let target = format!("/v2/keys/w?wait=true&recursive=true&waitIndex={next}");
                let index = member.request("GET", &target, "").json()["node"]["modifiedIndex"]
                    .as_u64()
                    .unwrap();
                indexes.push(index);
                next = index + 1;
            }
            indexes
        });
        assert_eq!(indexes, (4..104).collect::<Vec<u64>>());
    });
}

/// Checks that Berth does not have etcd's bug of sending a delete event twice to a streaming watch.
#[test]
fn streaming_watch_gets_each_delete_event_once() {
    run_against_berth(|member| {
        member.request("PUT", "/v2/keys/k", "value=1");
        let mut stream = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true&stream=true");
        member.request("DELETE", "/v2/keys/k", "");
        member.request("PUT", "/v2/keys/k", "value=2");
        member.request("DELETE", "/v2/keys/k?prevValue=2", "");
        member.request("PUT", "/v2/keys/k", "value=3");
        let events: Vec<Value> = (0..4).map(|_| next_event(&mut stream)).collect();
        let indexes: Vec<u64> = events.iter().map(|event| event_action_key_and_index(event).2).collect();
        assert_eq!(indexes, [5, 6, 7, 8]);
    });
}

/// etcd bugs: watches on the event history expose hidden keys and treat `/dog` as a child of `/d`.
#[test]
fn historical_watches_match_keys_like_live_watches() {
    run_against_berth(|member| {
        member.request("PUT", "/v2/keys/d/k", "value=1");
        member.request("PUT", "/v2/keys/dog", "value=1");
        member.request("PUT", "/v2/keys/_hidden", "value=1");
        member.request("PUT", "/v2/keys/d/_hidden", "value=1");
        member.request("DELETE", "/v2/keys/d?recursive=true", "");
        member.request("PUT", "/v2/keys/dog", "value=2");
        let first = |target: &str| event_action_key_and_index(&member.request("GET", target, "").json()).2;
        assert_eq!(first("/v2/keys/dog?wait=true&waitIndex=6"), 9);
        assert_eq!(first("/v2/keys/?wait=true&recursive=true&waitIndex=6"), 8);
        assert_eq!(first("/v2/keys/_hidden?wait=true&waitIndex=4"), 6);
        assert_eq!(first("/v2/keys/d/_hidden?wait=true&waitIndex=4"), 7);
        let mut stream = StreamingResponse::open(
            member.address(),
            "/v2/keys/?wait=true&recursive=true&stream=true&waitIndex=4",
        );
        let indexes: Vec<u64> = (0..4)
            .map(|_| event_action_key_and_index(&next_event(&mut stream)).2)
            .collect();
        assert_eq!(indexes, [4, 5, 8, 9]);
    });
}

/// A watcher that reads too slowly must see its response end. etcd has a bug here: it drops the watcher but
/// leaves the response open.
#[test]
fn slow_watcher_gets_gapless_prefix_then_eof() {
    run_against_berth(|member| {
        let mut slow = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true&stream=true");
        let mut quick = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true&stream=true");
        let form = "value=".to_owned() + &"v".repeat(200_000);
        // Write 80 MB, more than the socket buffers and the watch queue can hold.
        for _ in 0..400 {
            assert!(member.request("PUT", "/v2/keys/k?noValueOnSuccess=true", &form).status < 300);
            next_event(&mut quick);
        }
        let mut next = 4;
        while let Some(text) = slow.next_chunk() {
            let event: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(event_action_key_and_index(&event).2, next, "a gap");
            next += 1;
        }
        assert!(next > 4 && next < 404, "the slow reader saw everything up to {next}");
        let index = member.request("GET", "/v2/keys/k", "").json()["node"]["modifiedIndex"].as_u64();
        assert_eq!(index, Some(403));
        // The client resumes from the index after the last event it received.
        let target = format!("/v2/keys/k?wait=true&stream=true&waitIndex={next}");
        let mut resumed = StreamingResponse::open(member.address(), &target);
        assert_eq!(event_action_key_and_index(&next_event(&mut resumed)).2, next);
    });
}

fn check_history_after_restart(flags: &[&str], writes: u64, stop: impl Fn(&mut Store)) {
    if is_etcd_only_run() {
        return;
    }
    let scratch = Scratch::new();
    let mut store = Store::start_in(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch.join("store"), flags);
    let address = store.address();
    let send = |method: &str, target: &str, form: &str| {
        request(address, method, target, FORM_HEADERS, form.as_bytes()).unwrap()
    };
    send("PUT", "/v2/keys/first", "value=1");
    for number in 1..writes {
        send("PUT", "/v2/keys/k", &format!("value={number}"));
    }
    send("PUT", "/v2/keys/short", "value=1&ttl=1");
    send("PUT", "/v2/keys/long", "value=1&ttl=1000");
    let index = writes + 5;
    let mut open = StreamingResponse::open(address, "/v2/keys/k?wait=true");
    stop(&mut store);
    assert_eq!(open.next_chunk(), None, "the watch ends with its server");
    store.restart();
    let first = send("GET", "/v2/keys/first?wait=true&waitIndex=4", "").json();
    assert_eq!(
        event_action_key_and_index(&first),
        ("set", "/first", 4),
        "history outlives the process"
    );
    let third = send("GET", "/v2/keys/k?wait=true&waitIndex=6", "").json();
    assert_eq!(event_action_key_and_index(&third), ("set", "/k", 6));
    let expired = send("GET", &format!("/v2/keys/short?wait=true&waitIndex={}", index), "").json();
    assert_eq!(event_action_key_and_index(&expired), ("expire", "/short", index + 1));
    let remaining_ttl = send("GET", "/v2/keys/long", "").json()["node"]["ttl"].as_i64().unwrap();
    assert!(
        (900..=1000).contains(&remaining_ttl),
        "a restart does not extend a TTL: {remaining_ttl}"
    );
    let mut live = StreamingResponse::open(address, "/v2/keys/k?wait=true");
    let set = send("PUT", "/v2/keys/k", "value=after").json();
    assert_eq!(
        event_action_key_and_index(&next_event(&mut live)),
        event_action_key_and_index(&set)
    );
    assert_eq!(
        event_action_key_and_index(&set).2,
        index + 2,
        "indexes continue after the restart"
    );
}

#[test]
fn history_and_indexes_survive_kill() {
    check_history_after_restart(&[], 40, |store| store.kill());
}

#[test]
fn history_and_indexes_survive_graceful_stop() {
    check_history_after_restart(&[], 40, |store| store.stop());
}

#[test]
fn history_and_indexes_survive_snapshots() {
    check_history_after_restart(&["--snapshot-count", "100"], 450, |store| store.kill());
}
