//! Tests how the cache of service keys is updated by store listings, watch events and lost write responses.

use std::collections::BTreeMap;

use super::super::known_keys::{KeyWrite, KnownKeys, StoredKey, WrittenKey};

const PRIMARY_KEY: &str = "/s/api/80-tcp";
const SECONDARY_KEY: &str = "/s/api/80-tcp.A";

fn owned_key(value: &str) -> WrittenKey {
    WrittenKey {
        value: value.to_owned(),
        index: 5,
        container: "A".to_owned(),
        leased: true,
        unconfirmed: None,
    }
}

fn build_store_listing(keys: &[(&str, &str)]) -> BTreeMap<String, StoredKey> {
    let found = |(key, value): &(&str, &str)| {
        let value = (*value).to_owned();
        ((*key).to_owned(), StoredKey { value, index: 7 })
    };
    keys.iter().map(found).collect()
}

fn cache_with_owned_keys(keys: &[(&str, &str)]) -> KnownKeys {
    KnownKeys {
        ours: keys
            .iter()
            .map(|(key, value)| ((*key).to_owned(), owned_key(value)))
            .collect(),
        leases: true,
        ..KnownKeys::default()
    }
}

/// Formats keys as `KEY=VALUE`, prefixing this engine's keys with `*`.
fn format_keys(known: &KnownKeys) -> String {
    let ours = known.ours.iter().map(|(key, ours)| format!("*{key}={}", ours.value));
    let others = known.others.iter().map(|(key, other)| format!("{key}={}", other.value));
    ours.chain(others).collect::<Vec<_>>().join(" ")
}

#[test]
fn listing_corrects_known_keys() {
    for (description, before, list, after) in [
        (
            "the same",
            &[(PRIMARY_KEY, "a")][..],
            &[(PRIMARY_KEY, "a")][..],
            "*/s/api/80-tcp=a",
        ),
        (
            "overwritten by another client",
            &[(PRIMARY_KEY, "a")],
            &[(PRIMARY_KEY, "x")],
            "/s/api/80-tcp=x",
        ),
        ("gone", &[(PRIMARY_KEY, "a")], &[], ""),
        (
            "promoted from secondary to primary",
            &[(SECONDARY_KEY, "a")],
            &[(PRIMARY_KEY, "a")],
            "*/s/api/80-tcp=a",
        ),
        (
            "another host with the same address",
            &[(SECONDARY_KEY, "a")],
            &[(PRIMARY_KEY, "a"), (SECONDARY_KEY, "a")],
            "*/s/api/80-tcp.A=a /s/api/80-tcp=a",
        ),
    ] {
        let mut known = cache_with_owned_keys(before);
        known.apply_listing("/s/api", &build_store_listing(list));
        assert_eq!(format_keys(&known), after, "{description}");
    }
    // Hidden keys do not appear in the parent directory's listing, and unrelated services are ignored.
    let mut known = cache_with_owned_keys(&[("/s/_instances/api/A", "a"), (PRIMARY_KEY, "a")]);
    known.apply_listing(
        "/s",
        &build_store_listing(&[(PRIMARY_KEY, "a"), ("/s/far/80-tcp", "x"), ("/s/api/1-tcp", "y")]),
    );
    assert_eq!(
        format_keys(&known),
        "*/s/_instances/api/A=a */s/api/80-tcp=a /s/api/1-tcp=y"
    );
}

#[test]
fn write_with_lost_response_is_verified() {
    let change = KeyWrite {
        key: PRIMARY_KEY.to_owned(),
        from: Some("a".to_owned()),
        to: Some("b".to_owned()),
        container: Some("A".to_owned()),
    };
    for (stored, after) in [
        (&[(PRIMARY_KEY, "a")][..], "*/s/api/80-tcp=a"),
        (&[(PRIMARY_KEY, "b")], "*/s/api/80-tcp=b"),
        (&[(PRIMARY_KEY, "x")], "/s/api/80-tcp=x"),
        (&[], ""),
    ] {
        let mut known = cache_with_owned_keys(&[(PRIMARY_KEY, "a")]);
        let _ = known.mark_unconfirmed(&change);
        assert_eq!(
            known.unconfirmed_directories().into_iter().collect::<Vec<_>>(),
            ["/s/api"]
        );
        known.apply_listing("/s/api", &build_store_listing(stored));
        assert!(known.unconfirmed_directories().is_empty());
        assert_eq!(format_keys(&known), after);
    }
    let mut known = cache_with_owned_keys(&[(PRIMARY_KEY, "a")]);
    let undo = known.mark_unconfirmed(&change);
    known.undo(undo);
    assert_eq!(known, cache_with_owned_keys(&[(PRIMARY_KEY, "a")]));
}

#[test]
fn only_relevant_watch_events_wake_the_announcer() {
    for (description, key, index, value, wakes, after) in [
        ("its own write", PRIMARY_KEY, 5, Some("a"), false, "*/s/api/80-tcp=a"),
        ("a stale write", PRIMARY_KEY, 4, Some("x"), false, "*/s/api/80-tcp=a"),
        ("a stale delete", PRIMARY_KEY, 4, None, false, "*/s/api/80-tcp=a"),
        ("a manual write", PRIMARY_KEY, 6, Some("x"), true, "/s/api/80-tcp=x"),
        ("a delete", PRIMARY_KEY, 6, None, true, ""),
        ("a recursive delete", "/s", 6, None, true, ""),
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
        let mut known = cache_with_owned_keys(&[(PRIMARY_KEY, "a")]);
        assert_eq!(known.apply_event(key, index, value), wakes, "{description}");
        assert_eq!(format_keys(&known), after, "{description}");
    }
    // Another host hands the service's primary key to our instance in two writes: it sets the primary key,
    // then deletes our secondary key.
    let mut known = cache_with_owned_keys(&[(SECONDARY_KEY, "a")]);
    known.apply_listing(
        "/s/api",
        &build_store_listing(&[(PRIMARY_KEY, "x"), (SECONDARY_KEY, "a")]),
    );
    assert!(!known.apply_event(PRIMARY_KEY, 8, Some("a")));
    assert!(known.apply_event(SECONDARY_KEY, 9, None));
    assert_eq!(format_keys(&known), "*/s/api/80-tcp=a");
}
