//! v2 watches: long polls and streams, starting at the current index or at a past one.

use std::time::{Duration, Instant};

use berth_harness::StreamingResponse;
use serde_json::Value;

use crate::{run_against_berth, run_against_etcd_and_berth};

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("not JSON ({error}): {text}"))
}

#[test]
fn long_poll_sends_headers_immediately_then_one_event() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/before", "value=1");
        let mut stream = StreamingResponse::open(member.address(), "/v2/keys/w?wait=true");
        assert_eq!(stream.head.status, 200);
        assert_eq!(
            stream.head.header("x-etcd-index"),
            Some("4"),
            "the index when the watch began"
        );
        member.request("PUT", "/v2/keys/other", "value=1");
        member.request("PUT", "/v2/keys/w", "value=seen");
        let event = parse_json(&stream.next_chunk().unwrap());
        assert_eq!(event["node"]["value"], "seen");
        assert_eq!(event["node"]["modifiedIndex"], 6);
        assert_eq!(stream.next_chunk(), None, "a long poll ends after one event");
    });
}

#[test]
fn wait_index_replays_past_events_and_waits_for_future_ones() {
    run_against_etcd_and_berth(|member| {
        for number in 1..=3 {
            member.request("PUT", "/v2/keys/k", &format!("value={number}"));
        }
        let past = member.request("GET", "/v2/keys/k?wait=true&waitIndex=5", "").json();
        assert_eq!(past["node"]["value"], "2");
        let mut future = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true&waitIndex=8");
        member.request("PUT", "/v2/keys/k", "value=4");
        member.request("PUT", "/v2/keys/k", "value=5");
        assert_eq!(parse_json(&future.next_chunk().unwrap())["node"]["value"], "5");
    });
}

#[test]
fn recursive_watch_sees_descendants_but_not_hidden_keys() {
    run_against_etcd_and_berth(|member| {
        let mut stream = StreamingResponse::open(member.address(), "/v2/keys/a?wait=true&recursive=true&stream=true");
        member.request("PUT", "/v2/keys/ab", "value=not-below");
        member.request("PUT", "/v2/keys/a/_hidden", "value=hidden");
        member.request("PUT", "/v2/keys/a/b/c", "value=1");
        member.request("DELETE", "/v2/keys/a?recursive=true", "");
        let first = parse_json(&stream.next_chunk().unwrap());
        assert_eq!(first["node"]["key"], "/a/b/c");
        let second = parse_json(&stream.next_chunk().unwrap());
        assert_eq!(
            (second["action"].as_str(), second["node"]["key"].as_str()),
            (Some("delete"), Some("/a"))
        );
    });
}

#[test]
fn history_keeps_1000_events_and_older_indexes_get_error_401() {
    run_against_etcd_and_berth(|member| {
        for number in 0..1_010 {
            member.request("PUT", "/v2/keys/many", &format!("value={number}"));
        }
        let response = member.request("GET", "/v2/keys/many?wait=true&waitIndex=5", "");
        assert_eq!(response.status, 400);
        let body = response.json();
        assert_eq!(body["errorCode"], 401);
        assert_eq!(body["index"], 1_013);
        assert_eq!(body["cause"], "the requested history has been cleared [14/5]");
        assert_eq!(
            member.request("GET", "/v2/keys/many?wait=true&waitIndex=14", "").json()["node"]["modifiedIndex"],
            14
        );
    });
}

/// An etcd bug that Berth does not have: etcd's stream stalls after the first replayed event.
#[test]
fn stream_replays_history_then_continues_with_live_events() {
    run_against_berth(|member| {
        for number in 1..=3 {
            member.request("PUT", "/v2/keys/k", &format!("value={number}"));
        }
        let mut stream = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true&stream=true&waitIndex=5");
        member.request("PUT", "/v2/keys/k", "value=4");
        let values: Vec<Value> = (0..3)
            .map(|_| parse_json(&stream.next_chunk().unwrap())["node"]["value"].clone())
            .collect();
        assert_eq!(values, ["2", "3", "4"]);
    });
}

/// Events are batched only when there are many watchers: a single client that writes and then waits for the
/// event sees no added latency.
#[test]
fn single_watcher_gets_events_without_batching_delay() {
    const LATENCY_SAMPLES: usize = 101;
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/k", "value=0");
        let mut stream = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true&stream=true");
        let mut write_only = Vec::new();
        let mut with_event = Vec::new();
        for _ in 0..LATENCY_SAMPLES {
            let started = Instant::now();
            member.request("PUT", "/v2/keys/other", "value=1");
            write_only.push(started.elapsed());
            let started = Instant::now();
            member.request("PUT", "/v2/keys/k", "value=1");
            stream.next_chunk().unwrap();
            with_event.push(started.elapsed());
        }
        for times in [&mut write_only, &mut with_event] {
            times.sort();
        }
        let (write_only, with_event) = (write_only[LATENCY_SAMPLES / 2], with_event[LATENCY_SAMPLES / 2]);
        assert!(
            with_event < write_only + Duration::from_millis(5),
            "a write and its event take {with_event:?}, a write {write_only:?}"
        );
    });
}

#[test]
fn concurrent_compare_and_swaps_have_one_winner_per_index() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/counter", "value=0");
        for round in 4..8 {
            let statuses: Vec<u16> = std::thread::scope(|scope| {
                let threads: Vec<_> = (0..64)
                    .map(|number| {
                        let target = format!("/v2/keys/counter?prevIndex={round}");
                        scope.spawn(move || member.request("PUT", &target, &format!("value={number}")).status)
                    })
                    .collect();
                threads.into_iter().map(|thread| thread.join().unwrap()).collect()
            });
            assert_eq!(
                statuses.iter().filter(|status| **status == 200).count(),
                1,
                "{statuses:?}"
            );
            assert_eq!(
                statuses.iter().filter(|status| **status == 412).count(),
                63,
                "{statuses:?}"
            );
        }
    });
}

#[test]
fn concurrent_posts_get_unique_sorted_keys() {
    run_against_etcd_and_berth(|member| {
        let mut keys: Vec<String> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..32)
                .map(|number| {
                    scope.spawn(move || {
                        let response = member
                            .request("POST", "/v2/keys/queue", &format!("value={number}"))
                            .json();
                        response["node"]["key"].as_str().unwrap().to_owned()
                    })
                })
                .collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        keys.sort();
        keys.dedup();
        assert_eq!(keys.len(), 32);
        assert!(keys.iter().all(|key| key.len() == "/queue/".len() + 20));
        let listed = member
            .request("GET", "/v2/keys/queue?sorted=true&recursive=true", "")
            .json();
        let listed: Vec<&str> = listed["node"]["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|node| node["key"].as_str().unwrap())
            .collect();
        assert_eq!(listed, keys);
    });
}
