//! What is learned from lists, watches and missing answers.

use std::collections::BTreeMap;

use super::super::known::{KnownKeys, Ours, StoredKey, Write};

const FIRST: &str = "/s/api/80-tcp";
const BESIDE: &str = "/s/api/80-tcp.A";

fn ours(value: &str) -> Ours {
    Ours {
        value: value.to_owned(),
        index: 5,
        container: "A".to_owned(),
        leased: true,
        doubt: None,
    }
}

fn found(keys: &[(&str, &str)]) -> BTreeMap<String, StoredKey> {
    let found = |(key, value): &(&str, &str)| {
        let value = (*value).to_owned();
        ((*key).to_owned(), StoredKey { value, index: 7 })
    };
    keys.iter().map(found).collect()
}

fn knows(keys: &[(&str, &str)]) -> KnownKeys {
    KnownKeys {
        ours: keys
            .iter()
            .map(|(key, value)| ((*key).to_owned(), ours(value)))
            .collect(),
        leases: true,
        ..KnownKeys::default()
    }
}

/// `KEY=VALUE`, with a star at those of this engine.
fn shown(known: &KnownKeys) -> String {
    let ours = known
        .ours
        .iter()
        .map(|(key, ours)| format!("*{key}={}", ours.value));
    let others = known
        .others
        .iter()
        .map(|(key, other)| format!("{key}={}", other.value));
    ours.chain(others).collect::<Vec<_>>().join(" ")
}

#[test]
fn lists_correct_what_is_known() {
    for (what, before, list, after) in [
        (
            "the same",
            &[(FIRST, "a")][..],
            &[(FIRST, "a")][..],
            "*/s/api/80-tcp=a",
        ),
        (
            "somebody else's by now",
            &[(FIRST, "a")],
            &[(FIRST, "x")],
            "/s/api/80-tcp=x",
        ),
        ("gone", &[(FIRST, "a")], &[], ""),
        (
            "left to the one beside it",
            &[(BESIDE, "a")],
            &[(FIRST, "a")],
            "*/s/api/80-tcp=a",
        ),
        (
            "another host with the same address",
            &[(BESIDE, "a")],
            &[(FIRST, "a"), (BESIDE, "a")],
            "*/s/api/80-tcp.A=a /s/api/80-tcp=a",
        ),
    ] {
        let mut known = knows(before);
        known.listed("/s/api", &found(list));
        assert_eq!(shown(&known), after, "{what}");
    }
    // Hidden keys are not in the list of the directory above, and other services are nobody's business.
    let mut known = knows(&[("/s/_instances/api/A", "a"), (FIRST, "a")]);
    known.listed(
        "/s",
        &found(&[(FIRST, "a"), ("/s/far/80-tcp", "x"), ("/s/api/1-tcp", "y")]),
    );
    assert_eq!(
        shown(&known),
        "*/s/_instances/api/A=a */s/api/80-tcp=a /s/api/1-tcp=y"
    );
}

#[test]
fn a_write_without_an_answer_is_looked_at() {
    let change = Write {
        key: FIRST.to_owned(),
        from: Some("a".to_owned()),
        to: Some("b".to_owned()),
        container: Some("A".to_owned()),
    };
    for (there, after) in [
        (&[(FIRST, "a")][..], "*/s/api/80-tcp=a"),
        (&[(FIRST, "b")], "*/s/api/80-tcp=b"),
        (&[(FIRST, "x")], "/s/api/80-tcp=x"),
        (&[], ""),
    ] {
        let mut known = knows(&[(FIRST, "a")]);
        let _ = known.doubt(&change);
        assert_eq!(known.doubtful().into_iter().collect::<Vec<_>>(), ["/s/api"]);
        known.listed("/s/api", &found(there));
        assert!(known.doubtful().is_empty());
        assert_eq!(shown(&known), after);
    }
    let mut known = knows(&[(FIRST, "a")]);
    let undo = known.doubt(&change);
    known.undo(undo);
    assert_eq!(known, knows(&[(FIRST, "a")]));
}

#[test]
fn watches_wake_only_for_what_matters() {
    for (what, key, index, value, wakes, after) in [
        ("its own write", FIRST, 5, Some("a"), false, "*/s/api/80-tcp=a"),
        (
            "what it has overwritten",
            FIRST,
            4,
            Some("x"),
            false,
            "*/s/api/80-tcp=a",
        ),
        ("an old end", FIRST, 4, None, false, "*/s/api/80-tcp=a"),
        ("a hand", FIRST, 6, Some("x"), true, "/s/api/80-tcp=x"),
        ("an end", FIRST, 6, None, true, ""),
        ("the end of all", "/s", 6, None, true, ""),
        (
            "a neighbour",
            "/s/api/80-tcp.X",
            6,
            Some("x"),
            false,
            "*/s/api/80-tcp=a /s/api/80-tcp.X=x",
        ),
        (
            "another service",
            "/s/apis/80-tcp",
            6,
            Some("x"),
            false,
            "*/s/api/80-tcp=a",
        ),
    ] {
        let mut known = knows(&[(FIRST, "a")]);
        assert_eq!(known.told(key, index, value), wakes, "{what}");
        assert_eq!(shown(&known), after, "{what}");
    }
    // Another host leaves its place in two steps.
    let mut known = knows(&[(BESIDE, "a")]);
    known.listed("/s/api", &found(&[(FIRST, "x"), (BESIDE, "a")]));
    assert!(!known.told(FIRST, 8, Some("a")));
    assert!(known.told(BESIDE, 9, None));
    assert_eq!(shown(&known), "*/s/api/80-tcp=a");
}
