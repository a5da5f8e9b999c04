//! The sentences here are those that hosts of 0.4.0 write. Never adapt them to today's messages.

use serde_json::value::Serializer as ToValue;
use serde_json::{Value, json};

use super::*;

fn owned(text: &str) -> String {
    text.to_owned()
}

#[rustfmt::skip]
fn pins() -> [(&'static str, Pin); 10] {
    [
        ("volume data", Pin::volume("data")),
        ("address 2001:db8::1", Pin::Address { address: "2001:db8::1".parse().unwrap() }),
        ("path /volume a b", Pin::Path { path: owned("/volume a b") }),
        ("device /dev/sda", Pin::Device { path: owned("/dev/sda") }),
        ("network back", Pin::Network { name: owned("back") }),
        ("container db", Pin::Container { reference: owned("db") }),
        ("container db of its own socket", Pin::LocalContainer { name: owned("db") }),
        ("stopped container db", Pin::StoppedContainer { name: owned("db") }),
        ("removed container 1f", Pin::RemovedContainer { reference: owned("1f") }),
        ("bind mount /srv", Pin::Other { description: owned("bind mount /srv") }),
    ]
}

#[test]
fn a_containers_pin_is_the_same_in_both_forms() {
    for (sentence, pin) in pins() {
        let pin = Some(pin);

        let written = bound::serialize(&pin, ToValue).unwrap();

        assert_eq!(written, json!({ "bound": sentence, "pin": pin }));
        assert_eq!(bound::deserialize(written).unwrap(), pin);
        assert_eq!(bound::deserialize(json!({ "bound": sentence })).unwrap(), pin);
    }

    assert_eq!(bound::serialize(&None, ToValue).unwrap(), json!({ "bound": null }));
    assert_eq!(bound::deserialize(json!({})).unwrap(), None);
}

#[test]
fn a_requests_pin_is_the_same_in_both_forms() {
    for (sentence, pin) in pins() {
        let is_file = sentence.starts_with("path") || sentence.starts_with("device");
        let words = owned(sentence) + if is_file { " of the host that was asked" } else { "" };

        let written = needed::serialize(&pin, ToValue).unwrap();

        assert_eq!(written, json!({ "words": words, "pin": pin }));
        assert_eq!(needed::deserialize(written).unwrap(), pin);
        assert_eq!(needed::deserialize(json!({ "words": words })).unwrap(), pin);
    }
}

#[test]
fn left_data_is_the_last_of_a_plans_reasons() {
    let moved = "moved from a, which was drained";
    let old = json!({ "reasons": [moved, "the data of its anonymous volume at /a, /b stays on c"] });

    let notes = placement_notes::deserialize(old.clone()).unwrap();
    let written = placement_notes::serialize(&notes, ToValue).unwrap();

    assert_eq!(notes.reasons, [moved]);
    assert_eq!(written["reasons"], old["reasons"]);
    assert_eq!(written["left_data"], json!({ "paths": "/a, /b", "host": "c" }));
    assert_eq!(placement_notes::deserialize(written).unwrap(), notes);
}

/// Each sentence with its field and its reason.
#[rustfmt::skip]
fn explanations() -> Vec<(&'static str, &'static str, Option<Reason>)> {
    let lost = |lacks_restart_policy| Some(Reason::LostHost { host: owned("a"), lacks_restart_policy });
    let data = || Some(Reason::Volume { name: owned("data") });
    let task = || Some(Reason::TaskFailed { task: owned("1f") });
    vec![
        ("stays", "no host fits: answers: not a; 1 GiB free: not b", Some(Reason::NoHostFits)),
        ("stays", "no restart policy", Some(Reason::NoRestartPolicy)),
        ("stays", "it does not run", Some(Reason::NotRunning)),
        ("stays", "it was started after the drain; repeat berth drain to move it", Some(Reason::StartedAfterDrain)),
        ("stays", "its host was silent; repeat berth drain to move it", Some(Reason::HostWasSilent)),
        ("stays", "volume data", data()),
        ("stays", "volume data of db", data()),
        ("stays", "a client waits for job (--rm)", None),
        ("stays", "", None),
        ("waits", "waits: a tries again: exec: not found", Some(Reason::Retry)),
        ("waits", "waits for host a: no restart policy", lost(true)),
        ("waits", "waits for host a: volume data", lost(false)),
        ("waits", "waits for host to fetch its image", Some(Reason::Image { host: owned("host") })),
        ("waits", "waits: no host fits: answers: not a", Some(Reason::NoHostFits)),
        ("waits", "waits to be on one host with its group: no host fits: answers: not a", Some(Reason::NoHostFits)),
        ("waits", "waits a minute for host a: most hosts have vanished at once", None),
        ("error", "timed out after 1m30s", Some(Reason::TimedOut)),
        ("error", "task: non-zero exit (1)", None),
        ("failure", "task 1f failed: mount failed: full", task()),
        ("failure", "no progress for 5s: task 1f failed: task 2e failed: full", task()),
        ("failure", "no progress for 600s", None),
        ("rollback_cause", "task 1f failed: task: non-zero exit (1)", task()),
    ]
}

fn write(field: &str, explanation: &Explanation) -> Value {
    let written = match field {
        "stays" => stays::serialize(explanation, ToValue),
        "waits" => waits::serialize(explanation, ToValue),
        "error" => error::serialize(explanation, ToValue),
        "failure" => failure::serialize(explanation, ToValue),
        _ => rollback_cause::serialize(explanation, ToValue),
    };
    written.unwrap()
}

fn read(field: &str, document: Value) -> Explanation {
    let read = match field {
        "stays" => stays::deserialize(document),
        "waits" => waits::deserialize(document),
        "error" => error::deserialize(document),
        "failure" => failure::deserialize(document),
        _ => rollback_cause::deserialize(document),
    };
    read.unwrap()
}

#[test]
fn an_old_sentence_gets_its_reason_and_keeps_its_bytes() {
    for (field, sentence, reason) in explanations() {
        let explanation = read(field, json!({ field: sentence }));
        let written = write(field, &explanation);

        assert_eq!((explanation.text.as_str(), &explanation.reason), (sentence, &reason));
        assert_eq!(written[field], sentence);
        assert_eq!(written.as_object().unwrap().len(), 1 + usize::from(reason.is_some()));
    }
}

#[test]
fn a_reworded_reason_means_the_same_to_both_releases() {
    for (field, _, reason) in explanations() {
        let text = owned("ganz andere Worte");
        let reworded = Explanation { text, reason };

        let written = write(field, &reworded);
        let without_new_fields = json!({ field: written[field] });

        assert_eq!(read(field, without_new_fields).reason, reworded.reason, "{written}");
        assert_eq!(read(field, written), reworded);
    }
}

#[test]
fn todays_text_is_not_parsed() {
    for (field, sentence, _) in explanations() {
        let lookalike = Explanation::from(sentence);

        assert_eq!(read(field, write(field, &lookalike)), lookalike);
    }
}

#[test]
fn a_refused_name_is_found_in_a_warning() {
    let warning = "found under its own name only: \"a/b\" cannot be a service, for it has a slash; another warning";

    assert!(says_name_was_refused(warning, "a/b"));
    assert!(!says_name_was_refused(warning, "a"));
    assert!(!says_name_was_refused("", "a/b"));
}
