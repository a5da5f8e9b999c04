//! Cases that the table tests cannot express: limits, large states and catching up by snapshot.

#![allow(
    clippy::unwrap_used,
    reason = "the lint spares test functions, but not what they call"
)]

use berth_store::{
    CHUNK_BYTES, CodecError, Command, EXPIRIES_PER_TICK, Event, Key, Kind, MAX_COMMAND_BYTES, MAX_HISTORY_EVENTS, Put,
    RegisterOutcome, Restorer, SnapshotChecker, SnapshotError, Store, WatchId, Watches, restore,
};
use std::sync::Arc;

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

fn set_key(store: &mut Store, path: &str, value: &[u8]) -> Arc<Event> {
    let applied = store.apply(&Kind::Set(Put::file(key(path), value)).into()).unwrap();
    Arc::clone(applied.event().unwrap())
}

#[test]
fn one_tick_expires_a_bounded_number_of_nodes() {
    let mut store = Store::new();
    for number in 0..=EXPIRIES_PER_TICK {
        let put = Put::file(key(&format!("/k{number}")), &b""[..]).with_ttl(1);
        store.apply(&Kind::Set(put).into()).unwrap();
    }
    // Keys expire only after their deadline, so a tick exactly at the deadline removes nothing.
    let early = store.apply(&Command::tick(1000)).unwrap();
    assert_eq!((early.events.len(), early.more_due), (0, false));
    let first = store.apply(&Command::tick(1001)).unwrap();
    assert_eq!((first.events.len(), first.more_due), (EXPIRIES_PER_TICK, true));
    assert_eq!(store.next_deadline(), Some(1000));
    let second = store.apply(&Command::tick(1001)).unwrap();
    assert_eq!((second.events.len(), second.more_due), (1, false));
    assert_eq!(store.next_deadline(), None);
    assert_eq!(store.stats().expired, EXPIRIES_PER_TICK as u64 + 1);
    assert!(store.view().is_empty());
}

#[test]
fn large_state_round_trips_through_small_chunks() {
    let mut store = Store::new();
    store.apply(&Command::bump_index()).unwrap();
    for number in 0..3000 {
        set_key(
            &mut store,
            &format!("/d{}/{number}", number % 7),
            format!("value {number}").as_bytes(),
        );
    }
    set_key(&mut store, "/large", &vec![7; 1 << 20]);
    let chunks: Vec<_> = store.snapshot_chunks().collect();
    assert!(chunks.iter().all(|(_, chunk)| chunk.len() <= CHUNK_BYTES));
    assert!(chunks.iter().rev().skip(1).all(|(_, chunk)| chunk.len() == CHUNK_BYTES));
    let restored = restore(chunks).unwrap();
    assert_eq!(restored.digest(), store.digest());
    let all = |store: &Store| store.view().get(&Key::root(), true).unwrap();
    assert_eq!(all(&restored), all(&store));
}

#[test]
fn chunks_must_be_complete_and_in_order() {
    let mut store = Store::new();
    for number in 0..1000 {
        set_key(&mut store, &format!("/{number}"), b"some value");
    }
    let chunks: Vec<_> = store.snapshot_chunks().collect();
    assert!(chunks.len() > 3);
    let mut swapped = chunks.clone();
    swapped.swap(1, 2);
    assert_eq!(restore(swapped).unwrap_err(), SnapshotError::Sequence { expected: 1 });
    let mut duplicated = chunks.clone();
    duplicated.insert(1, chunks[0].clone());
    assert_eq!(
        restore(duplicated).unwrap_err(),
        SnapshotError::Sequence { expected: 1 }
    );
    for length in 0..chunks.len() {
        assert_eq!(
            restore(chunks[..length].to_vec()).unwrap_err(),
            SnapshotError::Incomplete
        );
    }
    let number = (chunks.len() as u64).to_be_bytes();
    let mut longer = chunks;
    longer.push((number, vec![1, 5]));
    assert_eq!(restore(longer).unwrap_err(), SnapshotError::Order { tag: 5 });
}

#[test]
fn unknown_versions_are_refused() {
    let (number, mut chunk) = Store::new().snapshot_chunks().next().unwrap();
    // The snapshot version is the third byte, after the header record's length and tag.
    assert_eq!(chunk[2], 1);
    chunk[2] = 17;
    let error = Restorer::new().push(&number, &chunk).unwrap_err();
    assert_eq!(error, SnapshotError::Record(CodecError::Version { version: 17 }));
    assert_eq!(SnapshotChecker::default().push(&number, &chunk), Err(error));
    let mut command = Command::bump_index().encode();
    command[0] = 2;
    assert_eq!(Command::decode(&command), Err(CodecError::Version { version: 2 }));
    let bytes = MAX_COMMAND_BYTES + 1;
    let error = CodecError::TooLarge {
        bytes,
        limit: MAX_COMMAND_BYTES,
    };
    assert_eq!(Command::decode(&vec![1; bytes]), Err(error));
}

#[test]
fn watches_catch_up_after_a_snapshot_install() {
    let mut store = Store::new();
    let mut watches = Watches::new();
    let open = |watches: &mut Watches, id, path, stream, since, store: &Store| {
        watches.register(WatchId(id), key(path), false, stream, since, store)
    };
    assert_eq!(
        open(&mut watches, 1, "/a", false, None, &store),
        RegisterOutcome::Waiting
    );
    assert_eq!(
        open(&mut watches, 2, "/a", true, None, &store),
        RegisterOutcome::Waiting
    );
    assert_eq!(
        open(&mut watches, 3, "/b", true, None, &store),
        RegisterOutcome::Waiting
    );
    assert_eq!(
        open(&mut watches, 4, "/a", true, Some(3), &store),
        RegisterOutcome::Waiting
    );
    let previous_index = store.index();
    let [one, two] = [&b"1"[..], b"2"].map(|value| set_key(&mut store, "/a", value));
    let outcomes = watches.catch_up(previous_index, &store);
    let (first, both) = (vec![Arc::clone(&one)], vec![one, two]);
    assert_eq!(
        outcomes,
        [
            (WatchId(1), RegisterOutcome::FromHistory(first)),
            (WatchId(2), RegisterOutcome::FromHistory(both))
        ]
    );
    assert_eq!(watches.len(), 3);
    assert_eq!(watches.catch_up(store.index(), &store), []);
    let three = set_key(&mut store, "/a", b"3");
    let outcomes = watches.catch_up(2, &store);
    assert_eq!(outcomes.len(), 2);
    assert_eq!(outcomes[1], (WatchId(4), RegisterOutcome::FromHistory(vec![three])));

    let previous_index = store.index();
    for _ in 0..=MAX_HISTORY_EVENTS {
        set_key(&mut store, "/c", b"");
    }
    let outcomes = watches.catch_up(previous_index, &store);
    let cleared = RegisterOutcome::Cleared {
        oldest: 5,
        requested: 4,
    };
    assert_eq!(outcomes, [2, 3, 4].map(|id| (WatchId(id), cleared.clone())));
    assert!(watches.is_empty());
}

#[test]
fn values_and_names_may_be_any_bytes() {
    let mut store = Store::new();
    let name = Key::parse(&b"/\xff\x00 /\xc3("[..]).unwrap();
    let put = Put::file(name.clone(), &b"\x00\xff"[..]);
    let command = Command::from(Kind::Set(put));
    store.apply(&Command::decode(&command.encode()).unwrap()).unwrap();
    let restored = restore(store.snapshot_chunks()).unwrap();
    assert_eq!(
        restored.view().get(&name, false).unwrap().value.as_deref(),
        Some(&b"\x00\xff"[..])
    );
}

#[test]
fn a_shortened_history_survives_snapshots_and_grows_back() {
    let mut store = Store::new();
    for _ in 0..50 {
        set_key(&mut store, "/a", &[1; 10_000]);
    }
    let digest = store.digest();
    store.shorten_history(70_000);

    let bytes: usize = store.snapshot_chunks().map(|(_, chunk)| chunk.len()).sum();
    assert!(bytes as u64 <= store.snapshot_bytes() + 70_000, "{bytes}");
    let mut store = restore(store.snapshot_chunks()).unwrap();
    assert_eq!(store.digest(), digest);

    // Three events fit, each with its new and its previous value.
    let watch_from = |since| Watches::default().register(WatchId(1), key("/a"), false, false, Some(since), &store);
    assert!(matches!(watch_from(47), RegisterOutcome::Cleared { oldest: 48, .. }));
    assert!(matches!(watch_from(48), RegisterOutcome::FromHistory(events) if events[0].index == 48));

    let version = |store: &Store| store.snapshot_chunks().next().unwrap().1[2];
    assert_eq!(version(&store), 9);
    for _ in 0..MAX_HISTORY_EVENTS {
        set_key(&mut store, "/b", b"1");
    }
    assert_eq!(version(&store), 1);
}

#[test]
fn the_checker_accepts_only_a_whole_and_undamaged_snapshot() {
    let check = |chunks: &[([u8; 8], Vec<u8>)]| {
        let mut checker = SnapshotChecker::default();
        for (number, chunk) in chunks {
            checker.push(number, chunk)?;
        }
        checker.finish()
    };
    let mut store = Store::new();
    for number in 0..3 {
        set_key(&mut store, &format!("/{number}"), &[1; CHUNK_BYTES]);
    }
    let mut chunks = Vec::from_iter(store.snapshot_chunks());

    assert_eq!(check(&chunks), Ok(3));
    assert_eq!(check(&chunks[..2]), Err(SnapshotError::Incomplete));
    assert_eq!(check(&chunks[1..]), Err(SnapshotError::Sequence { expected: 0 }));
    chunks[1].1[CHUNK_BYTES / 2] ^= 1;
    assert_eq!(check(&chunks), Err(SnapshotError::Hash));
}
