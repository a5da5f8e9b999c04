//! Tests what becomes of checks when services and checks register again, and what the file holds.

use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::consul::checks::{Kind, Message};
use crate::consul::definition::{parse, parse_check};

/// A stored file whose checks have only a state and a kind.
const OLD_FILE: &str = include_str!("consul-0.3.0.json");

fn container() -> CallingContainer {
    CallingContainer {
        addresses: vec![[10, 0, 0, 2].into()],
        ..CallingContainer::default()
    }
}

fn service(state: &mut State, body: &Value) -> Result<(), Refusal> {
    state.insert(parse(&container(), body.to_string().as_bytes())?)
}

fn check(state: &mut State, body: &Value) -> Result<(), Refusal> {
    let separate = parse_check(&container(), body.to_string().as_bytes())?;
    state.insert_check(&separate.service_id, separate.check)
}

fn heartbeat(name: &str, service_id: &str, status: &str) -> Value {
    json!({"Name": name, "ServiceID": service_id, "TTL": "5s", "Status": status})
}

/// Each check as `SERVICE/ID=STATUS`.
fn summary(state: &State) -> String {
    let mut texts = Vec::new();
    for record in state.records.values() {
        let checks = record.describe().details.checks;
        texts.extend(
            checks
                .iter()
                .map(|check| format!("{}/{}={:?}", record.id(), check.id, check.status)),
        );
    }
    texts.join(" ")
}

/// The service `a` has a passing check in its definition and a separate critical one, and `b` has none.
fn two_services() -> State {
    let mut state = State::default();
    let own = json!({"CheckID": "own", "TTL": "5s", "Status": "passing"});
    service(&mut state, &json!({"Name": "a", "Port": 1, "Check": own})).unwrap();
    service(&mut state, &json!({"Name": "b", "Port": 2})).unwrap();
    check(&mut state, &heartbeat("sealed", "a", "critical")).unwrap();
    state
}

#[test]
fn a_separate_check_stays_with_its_service_id() {
    let same_id = json!({"CheckID": "sealed", "TTL": "5s", "Status": "passing"});
    for (body, expected) in [
        (
            json!({"Name": "a", "Port": 1, "Tags": ["active"]}),
            Ok("a/sealed=Critical"),
        ),
        (json!({"Name": "a", "Port": 3}), Ok("a/sealed=Critical")),
        (
            json!({"Name": "a", "Port": 1, "Check": same_id}),
            Ok("a/sealed=Critical"),
        ),
        (
            json!({"Name": "a", "Port": 1, "Check": {"TTL": "5s"}}),
            Ok("a/service:a=Critical a/sealed=Critical"),
        ),
        (json!({"Name": "a", "ID": "new", "Port": 1}), Ok("")),
        (json!({"Name": "b", "Port": 2, "Check": same_id}), Err(400)),
        (
            json!({"Name": "a", "Port": 1, "Checks": vec![json!({"TTL": "5s"}); MAX_CHECKS]}),
            Err(400),
        ),
    ] {
        let mut state = two_services();
        let result = service(&mut state, &body).map(|()| summary(&state));
        assert_eq!(
            result.as_deref().map_err(|refusal| refusal.0.as_u16()),
            expected,
            "{body}"
        );
    }
}

#[test]
fn a_check_replaces_the_one_with_its_id() {
    let longer = json!({"Name": "sealed", "ServiceID": "a", "TTL": "1h", "Status": "warning"});
    for (body, expected) in [
        (
            heartbeat("sealed", "a", "passing"),
            Ok("a/own=Passing a/sealed=Critical"),
        ),
        (heartbeat("own", "a", "critical"), Ok("a/own=Passing a/sealed=Critical")),
        (
            heartbeat("sealed", "b", "passing"),
            Ok("a/own=Passing b/sealed=Critical"),
        ),
        (longer, Ok("a/own=Passing a/sealed=Warning")),
        (
            json!({"Name": "own", "ServiceID": "a", "TTL": "1h"}),
            Ok("a/own=Passing a/sealed=Critical"),
        ),
        (
            json!({"Name": "own", "ServiceID": "a", "TCP": ":1", "Interval": "1s"}),
            Ok("a/own=Critical a/sealed=Critical"),
        ),
        (
            heartbeat("new", "b", "passing"),
            Ok("a/own=Passing a/sealed=Critical b/new=Passing"),
        ),
        (heartbeat("new", "unknown", "passing"), Err(404)),
    ] {
        let mut state = two_services();
        let result = check(&mut state, &body).map(|()| summary(&state));
        assert_eq!(
            result.as_deref().map_err(|refusal| refusal.0.as_u16()),
            expected,
            "{body}"
        );
    }
}

#[test]
fn a_full_service_takes_only_replacements() {
    let mut state = two_services();
    for number in 0..MAX_CHECKS {
        check(&mut state, &heartbeat(&number.to_string(), "b", "passing")).unwrap();
    }
    check(&mut state, &heartbeat("0", "b", "passing")).unwrap();
    assert_eq!(
        check(&mut state, &heartbeat("more", "b", "passing")).unwrap_err().0,
        400
    );
}

#[test]
fn an_implicit_record_lasts_while_it_has_a_check_or_a_maintenance() {
    let mut state: State = serde_json::from_str(OLD_FILE).unwrap();
    let is_held = |state: &State| [state.records.contains_key(&9090), state.taken_over.contains(&9090)];
    check(&mut state, &heartbeat("ready", "9090-tcp", "critical")).unwrap();
    state.set_maintenance("9090-tcp", None).unwrap();
    assert_eq!(is_held(&state), [true; 2]);

    state.set_maintenance("9090-tcp", Some("why".to_owned())).unwrap();
    state.remove_check("ready");
    assert_eq!(is_held(&state), [true; 2]);

    state.remove_check("_service_maintenance:9090-tcp");
    assert_eq!(is_held(&state), [false; 2]);
}

#[test]
fn a_stored_file_opens_and_keeps_its_fields() {
    let state: State = serde_json::from_str(OLD_FILE).unwrap();
    let checks = &state.records[&8080].checks;
    assert_eq!(checks.len(), 4);
    assert!(
        checks
            .iter()
            .all(|check| check.message == Message::default() && !check.is_separate)
    );

    let mut written = serde_json::to_value(&state).unwrap();
    for check in written["records"]["8080"]["checks"].as_array_mut().unwrap() {
        let fields = check.as_object_mut().unwrap();
        fields.retain(|name, _| !["message", "is_separate"].contains(&&**name));
    }
    assert_eq!(written, serde_json::from_str::<Value>(OLD_FILE).unwrap());
}

#[test]
fn a_probe_is_stored_with_its_request() {
    for (name, value) in [
        ("Method", json!("HEAD")),
        ("Header", json!({"Host": ["a"]})),
        ("Body", json!("a")),
    ] {
        let mut state = two_services();
        let body = json!({"Name": "c", "ServiceID": "b", "HTTP": "http://localhost/", "Interval": "1s", name: value});
        check(&mut state, &body).unwrap();
        let given = &state.records[&2].checks[0];

        let written = serde_json::to_value(given).unwrap();
        let mut disguised = written.clone();
        disguised["true_kind"] = std::mem::replace(&mut disguised["kind"], json!(Kind::Ttl(Duration::ZERO)));

        for document in [written, disguised] {
            let read: Check = serde_json::from_value(document).unwrap();
            assert_eq!(
                (&read.kind, &read.message, read.is_separate),
                (&given.kind, &given.message, true)
            );
        }
    }
}
