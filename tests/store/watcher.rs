//! A watcher that follows one member across restarts and records each event with its arrival time.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_harness::{StreamingResponse, request_within};
use serde_json::Value;

use crate::history::{WatchEvent, WatchLog};
use crate::recorder::{
    END_MARKER_KEY, MIN_FINAL_VALUE, POLLED_KEY, REQUEST_INTERVAL, REQUEST_TIMEOUT, Recording, parse_register_value,
};

fn parse_event(json: &Value) -> WatchEvent {
    let node = &json["node"];
    WatchEvent {
        index: node["modifiedIndex"].as_u64().unwrap(),
        key: node["key"].as_str().unwrap().to_owned(),
        action: json["action"].as_str().unwrap().to_owned(),
        value: node["value"].as_str().map(|value| value.parse().unwrap()),
        prev: parse_register_value(&json["prevNode"]),
    }
}

/// Long-polls `POLLED_KEY` on one member until the test's final write arrives or the member leaves the cluster.
pub(crate) fn long_poll_key(
    address: SocketAddr,
    recording: &Recording,
    first: u64,
    left: &Mutex<Option<u64>>,
) -> WatchLog {
    let mut watch_log = WatchLog {
        only_key: Some(POLLED_KEY.to_owned()),
        ..WatchLog::default()
    };
    let mut next = first;
    while !recording.aborted.load(Ordering::Relaxed) {
        watch_log.left = *left.lock().unwrap();
        if watch_log.left.is_some() {
            break;
        }
        let target = format!("/v2/keys{POLLED_KEY}?wait=true&waitIndex={next}");
        // If no event arrives, the request times out and is retried with the same index.
        let response = request_within(address, "GET", &target, &[], b"", REQUEST_TIMEOUT).ok();
        let received = response.filter(|response| !response.body.is_empty());
        let received = received.filter(|response| [200, 400].contains(&response.status));
        match received.map(|response| (response.status, response.json())) {
            Some((200, received)) => {
                let received = parse_event(&received);
                next = received.index + 1;
                let last = received.value.is_some_and(|value| value >= MIN_FINAL_VALUE);
                watch_log.events.push((recording.clock.now(), received));
                if last {
                    return watch_log;
                }
            }
            Some((400, received)) if received["errorCode"] == 401 => {
                let now = received["index"].as_u64().unwrap();
                watch_log.gaps.push((next, now + 1));
                next = now + 1;
            }
            Some(_) | None => std::thread::park_timeout(REQUEST_INTERVAL),
        }
    }
    watch_log
}

/// Streams events from one member across restarts until the end marker arrives, the member leaves or the test aborts.
pub(crate) fn stream_watch_events(
    address: SocketAddr,
    recording: &Recording,
    next_index: &AtomicU64,
    left: &Mutex<Option<u64>>,
) -> WatchLog {
    let mut watch_log = WatchLog::default();
    let mut next = next_index.load(Ordering::Relaxed);
    while !recording.aborted.load(Ordering::Relaxed) {
        // Stop if the watched member has left the cluster. No events are lost: `left` is set only after the
        // member exits, and its last response has been fully read by now.
        watch_log.left = *left.lock().unwrap();
        if watch_log.left.is_some() {
            break;
        }
        next_index.store(next, Ordering::Relaxed);
        let target = format!("/v2/keys/h?recursive=true&wait=true&stream=true&waitIndex={next}");
        let Ok(mut stream) = StreamingResponse::try_open(address, &target, REQUEST_TIMEOUT) else {
            std::thread::park_timeout(REQUEST_INTERVAL);
            continue;
        };
        if stream.head.status != 200 {
            let target = format!("/v2/keys/h?recursive=true&wait=true&waitIndex={next}");
            let response = request_within(address, "GET", &target, &[], b"", REQUEST_TIMEOUT);
            if let Some(now) = response
                .ok()
                .filter(|response| response.status == 400)
                .and_then(|response| {
                    let cleared = response.json();
                    (cleared["errorCode"] == 401).then(|| cleared["index"].as_u64())?
                })
            {
                watch_log.gaps.push((next, now + 1));
                next = now + 1;
            }
            continue;
        }
        let mut rest = String::new();
        while let Some(chunk) = stream.next_chunk() {
            rest.push_str(&chunk);
            while let Some((line, others)) = rest.split_once('\n') {
                let received = parse_event(&serde_json::from_str(line).unwrap());
                rest = others.to_owned();
                next = received.index + 1;
                next_index.store(next, Ordering::Relaxed);
                if received.key == END_MARKER_KEY {
                    return watch_log;
                }
                watch_log.events.push((recording.clock.now(), received));
            }
        }
    }
    watch_log
}
