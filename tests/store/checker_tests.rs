//! Tests that the history checker detects violations injected into a valid history.

use berth_checker::{Call, CallResult, RegisterValue};

use crate::history::{History, RecordedRequest, TtlKeyWrite, WatchEvent, WatchLog};
use crate::replay::Observation;

fn register_value(value: u64, modified: u64) -> RegisterValue {
    RegisterValue { value, modified }
}

fn completed_request(invoke: u64, back: u64, call: Call, response: CallResult) -> RecordedRequest {
    RecordedRequest {
        key: "/h/0".to_owned(),
        invoke,
        outcome: Some((back, response)),
        call,
    }
}

fn event(index: u64, value: Option<u64>, prev: Option<RegisterValue>) -> WatchEvent {
    WatchEvent {
        index,
        key: "/h/0".to_owned(),
        action: if value.is_some() { "set" } else { "delete" }.to_owned(),
        value,
        prev,
    }
}

/// A valid history: two writes, a read, an unacknowledged write and delete that were both applied, and a key
/// with a TTL.
fn valid_history() -> History {
    let done = |modified, prev| CallResult::Done { modified, prev };
    let unacknowledged = |invoke, call| RecordedRequest {
        key: "/h/0".to_owned(),
        invoke,
        outcome: None,
        call,
    };
    let lease = |index: u64, action: &str, value| WatchEvent {
        key: "/h/l/1".to_owned(),
        action: action.to_owned(),
        ..event(index, value, None)
    };
    let expiry = WatchEvent {
        prev: Some(register_value(9, 8)),
        ..lease(9, "expire", None)
    };
    let observations = vec![
        observation(60, 7, true, Some("/h/0"), &[]),
        observation(36, 5, false, Some("/h/0"), &[("/h/0", 2, 5)]),
        observation(2_100_000, 8, true, None, &[("/h/l/1", 9, 8)]),
        observation(36, 5, false, None, &[("/h/0", 2, 5)]),
    ];
    let events = vec![
        (15, event(4, Some(1), None)),
        (25, event(5, Some(2), Some(register_value(1, 4)))),
        (45, event(6, Some(3), Some(register_value(2, 5)))),
        (55, event(7, None, Some(register_value(3, 6)))),
        (100, lease(8, "set", Some(9))),
        (2_200_000, expiry),
    ];
    let watch_log = WatchLog {
        events,
        gaps: Vec::new(),
        left: None,
        only_key: None,
    };
    let lease_watch = WatchLog {
        events: vec![watch_log.events[4].clone(), watch_log.events[5].clone()],
        only_key: Some("/h/l/1".to_owned()),
        ..watch_log.clone()
    };
    History {
        requests: vec![
            completed_request(10, 20, Call::Set(1), done(4, None)),
            completed_request(21, 30, Call::Set(2), done(5, Some(register_value(1, 4)))),
            completed_request(31, 35, Call::Read, CallResult::Found(register_value(2, 5))),
            unacknowledged(40, Call::Set(3)),
            unacknowledged(50, Call::Delete),
            completed_request(60, 70, Call::Read, CallResult::Missing),
        ],
        leases: vec![TtlKeyWrite {
            key: "/h/l/1".to_owned(),
            sent: 90,
            ttl: 2_000_000,
            value: 9,
            acknowledged: true,
        }],
        watch_logs: vec![watch_log.clone(), watch_log, lease_watch],
        observations,
        start_index: 3,
    }
}

fn observation(invoke: u64, index: u64, quorum: bool, key: Option<&str>, shown: &[(&str, u64, u64)]) -> Observation {
    let cells = shown
        .iter()
        .map(|(key, value, modified)| ((*key).to_owned(), register_value(*value, *modified)));
    Observation {
        invoke,
        index,
        quorum,
        key: key.map(str::to_owned),
        shown: cells.collect(),
    }
}

#[track_caller]
fn assert_detected(corrupt: impl FnOnce(&mut History), expected: &str) {
    let mut history = valid_history();
    corrupt(&mut history);
    let error = history.check().expect_err("the injected violation was not detected");
    assert!(error.contains(expected), "{error}");
}

#[test]
fn valid_history_passes() {
    let counts = valid_history().check().unwrap();
    assert_eq!(
        (counts.acknowledged, counts.unknown, counts.reads, counts.events),
        (2, 2, 2, 6)
    );
    assert_eq!((counts.expired, counts.undecided), (1, 0));
    // The history is still valid if one member's watch skipped events because it fell behind the retained
    // event history.
    let mut late = valid_history();
    late.watch_logs[1].events.drain(1..);
    late.watch_logs[1].gaps.push((5, 1_007));
    late.check().unwrap();
    // The history is still valid if a member left the cluster after index 5 and delivered no later events.
    let mut gone = valid_history();
    gone.watch_logs[1].events.truncate(2);
    gone.watch_logs[1].left = Some(5);
    assert_eq!(gone.check().unwrap().left, 1);
}

#[test]
fn departed_member_must_deliver_earlier_events() {
    assert_detected(
        |history| {
            history.watch_logs[1].events.truncate(1);
            history.watch_logs[1].left = Some(5);
        },
        "never delivered event 5",
    );
    // A member that leaves the cluster may stop delivering watch events, but any that it still delivers must
    // have no gaps.
    assert_detected(
        |history| {
            history.watch_logs[1].events.remove(2);
            history.watch_logs[1].left = Some(4);
        },
        "never delivered event 6",
    );
}

#[test]
fn single_key_watcher_must_get_exactly_its_events() {
    assert_detected(
        |history| drop(history.watch_logs[2].events.remove(0)),
        "never delivered event 8",
    );
    assert_detected(
        |history| history.watch_logs[2].only_key = Some("/h/0".to_owned()),
        "to a watcher of another key",
    );
}

#[test]
fn injected_violations_are_detected() {
    assert_detected(
        |history| {
            for watch_log in &mut history.watch_logs[..2] {
                watch_log.events.remove(1);
            }
        },
        "acknowledged write is lost",
    );
    assert_detected(
        |history| {
            history.watch_logs[1].events.remove(2);
        },
        "never delivered event 6",
    );
    assert_detected(
        |history| history.watch_logs[0].events.swap(0, 1),
        "delivered event 4 after 5",
    );
    assert_detected(
        |history| history.watch_logs[1].events[1].1.value = Some(7),
        "another one",
    );
    assert_detected(
        |history| {
            history.requests[1].outcome = Some((
                30,
                CallResult::Done {
                    modified: 4,
                    prev: None,
                },
            ))
        },
        "was given twice",
    );
    assert_detected(|history| history.requests[1].call = Call::Set(8), "acknowledged was");
    assert_detected(
        |history| history.requests[2].outcome = Some((35, CallResult::Found(register_value(1, 4)))),
        "are not linearizable",
    );
    assert_detected(
        |history| history.requests[5].outcome = Some((70, CallResult::Found(register_value(4, 6)))),
        "are not linearizable",
    );
    assert_detected(
        |history| {
            history.requests.remove(4);
        },
        "no request explains",
    );
    assert_detected(|history| history.watch_logs[0].events[5].0 = 1_900_000, "expired early");
    assert_detected(
        |history| {
            for watch_log in &mut history.watch_logs {
                watch_log.events.pop();
            }
        },
        "never expired",
    );
}

/// Applies `change` to the event logs of both watchers that watch all keys, so that they still agree.
fn edit_events(history: &mut History, change: impl Fn(&mut Vec<(u64, WatchEvent)>)) {
    history.watch_logs[..2]
        .iter_mut()
        .for_each(|watch_log| change(&mut watch_log.events));
}

#[test]
fn events_without_a_request_are_detected() {
    let late = |key: &str, action: &str, value| WatchEvent {
        key: key.to_owned(),
        action: action.to_owned(),
        ..event(10, value, None)
    };
    for more in [
        late("/h/77", "set", Some(5)),
        late("/h/l/1", "set", Some(9)),
        late("/h/l/2", "set", Some(9)),
        late("/h/l/1", "delete", None),
    ] {
        assert_detected(
            |history| {
                edit_events(history, |events| events.push((2_300_000, more.clone())));
                let lease_watch = &mut history.watch_logs[2];
                if lease_watch.only_key.as_ref() == Some(&more.key) {
                    lease_watch.events.push((2_300_000, more.clone()));
                }
            },
            "no request explains",
        );
    }
    assert_detected(
        |history| edit_events(history, |events| events[3].1.action = "expire".to_owned()),
        "no request explains",
    );
    assert_detected(
        |history| edit_events(history, |events| events[1].1.action = "create".to_owned()),
        "was done as",
    );
}

#[test]
fn event_gaps_and_wrong_previous_values_are_detected() {
    assert_detected(
        |history| edit_events(history, |events| events[2].1.prev = Some(register_value(1, 4))),
        "came after",
    );
    assert_detected(
        |history| edit_events(history, |events| drop(events.remove(2))),
        "no watch delivered event 6",
    );
    assert_detected(
        |history| {
            history.watch_logs[1].events.remove(2);
            history.watch_logs[1].gaps.push((6, 7));
        },
        "cleared although",
    );
}

#[test]
fn reads_of_impossible_states_are_detected() {
    let assert_read_rejected =
        |more: Observation, expected: &str| assert_detected(|history| history.observations.push(more), expected);
    assert_read_rejected(
        observation(90, 7, false, Some("/h/0"), &[("/h/0", 3, 6)]),
        "a state that never existed",
    );
    assert_read_rejected(
        observation(90, 6, false, None, &[("/h/0", 2, 5)]),
        "a state that never existed",
    );
    assert_read_rejected(observation(90, 8, false, None, &[]), "a state that never existed");
    // A stale result is allowed for a plain read but not for a quorum read.
    valid_history().check().unwrap();
    let old = |quorum| observation(60, 4, quorum, Some("/h/0"), &[("/h/0", 1, 4)]);
    let mut lagging = valid_history();
    lagging.observations.push(old(false));
    lagging.check().unwrap();
    assert_read_rejected(old(true), "is older than");
}
