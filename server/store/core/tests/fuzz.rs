//! Fuzz tests: paths against a slow reference implementation, and mutated commands and snapshots.

#![allow(
    clippy::unwrap_used,
    reason = "the lint spares test functions, but not what they call"
)]

#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;

use berth_store::{
    AuthChange, CHUNK_BYTES, Command, Condition, Key, KeyError, Kind, MAX_COMMAND_BYTES, MAX_DEPTH, MAX_KEY_BYTES,
    MAX_TTL_SECONDS, Permissions, Precondition, Put, Restorer, Role, SnapshotError, Store, Transaction, restore,
};
use mutate::{FuzzRng, Mutator, PrintInputOnPanic, ROUNDS, corpus, rounds};

const PATH_TOKENS: &[&[u8]] = &[
    b"/", b"//", b"/.", b"/..", b"/../", b"/./", b"...", b"..", b".", b"/a/b/c", b"\0", b"\xff", b"a",
];

/// Canonicalizes a path by applying one rewrite at a time until none applies.
fn reference_clean_path(path: &[u8]) -> Vec<u8> {
    let mut text = [b"/", path, b"/"].concat();
    loop {
        let find = |needle: &[u8]| text.windows(needle.len()).position(|window| window == needle);
        if let Some(at) = find(b"//") {
            text.remove(at);
        } else if let Some(at) = find(b"/./") {
            text.drain(at..at + 2);
        } else if let Some(at) = find(b"/../") {
            let parent = text[..at].iter().rposition(|byte| *byte == b'/').unwrap_or(0);
            text.drain(parent..at + 3);
        } else {
            break;
        }
    }
    if text.len() > 1 {
        text.pop();
    }
    text
}

#[test]
fn key_parsing_matches_the_reference() {
    let mut inputs = Mutator::new("path", Vec::new(), PATH_TOKENS, 2 * MAX_KEY_BYTES);
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _naming = PrintInputOnPanic { round, input: &input };
        let key = Key::parse(&input).unwrap();
        assert_eq!(key.as_bytes(), reference_clean_path(&input));
        assert_eq!(Key::parse(key.as_bytes()), Ok(key.clone()), "parsing twice");
        if let Some((b'/', names)) = key.as_bytes().split_first()
            && !names.is_empty()
        {
            let parent = Key::parse(&key.as_bytes()[..key.as_bytes().len() - key.name().len()]).unwrap();
            assert!(parent.is_ancestor_of(&key) && !key.is_ancestor_of(&parent));
        }
    }
}

#[test]
fn key_length_and_depth_are_limited() {
    for (bytes, fits) in [
        (MAX_KEY_BYTES - 1, true),
        (MAX_KEY_BYTES, true),
        (MAX_KEY_BYTES + 1, false),
    ] {
        let parsed = Key::parse("a".repeat(bytes));
        assert_eq!(parsed.is_ok(), fits, "{bytes} bytes");
        assert!(fits || parsed == Err(KeyError::TooLong { bytes }));
    }
    for (components, fits) in [(MAX_DEPTH - 1, true), (MAX_DEPTH, true), (MAX_DEPTH + 1, false)] {
        let parsed = Key::parse("/a".repeat(components));
        assert_eq!(parsed.is_ok(), fits, "{components} components");
        assert!(fits || parsed == Err(KeyError::TooDeep { components }));
    }
}

#[test]
fn in_order_child_of_the_largest_key_survives_a_snapshot() {
    let mut store = Store::new();
    let deep = "/a".repeat(MAX_DEPTH);
    let long = format!("/{}", "k".repeat(MAX_KEY_BYTES - 1));
    for path in [deep, long] {
        let command = Command::from(Kind::CreateInOrder(Put::file(Key::parse(&path).unwrap(), *b"v")));
        assert_eq!(Command::decode(&command.encode()), Ok(command.clone()));
        store.apply(&command).unwrap();
    }
    let restored = restore(store.snapshot_chunks()).unwrap();
    assert_eq!(restored.digest(), store.digest());
}

#[test]
fn ttl_is_capped_and_deadlines_do_not_overflow() {
    let mut store = Store::new();
    for (ttl, cluster_ms, deadline) in [
        (0, 5, 5),
        (1, 5, 1_005),
        (MAX_TTL_SECONDS - 1, 5, (MAX_TTL_SECONDS - 1) * 1000 + 5),
        (MAX_TTL_SECONDS, 5, MAX_TTL_SECONDS * 1000 + 5),
        (MAX_TTL_SECONDS + 1, 5, MAX_TTL_SECONDS * 1000 + 5),
        (u64::MAX, 5, MAX_TTL_SECONDS * 1000 + 5),
        (u64::MAX, u64::MAX - 1, u64::MAX),
    ] {
        let put = Put::file(Key::parse("/k").unwrap(), *b"v").with_ttl(ttl);
        let kind = Kind::Set(put);
        let applied = store.apply(&Command { cluster_ms, kind }).unwrap();
        let node = &applied.event().unwrap().node;
        assert_eq!(node.deadline, Some(deadline), "ttl {ttl} at {cluster_ms}");
    }
}

/// A transaction that creates a lease with an attached key, and a second lease that is deleted while a key is
/// still attached.
fn sample_lease_transaction() -> Kind {
    let key = |path: &str| Key::parse(path).unwrap();
    let file = |path: &str, value: &str| Put::file(key(path), value.as_bytes());
    let attached = |path, lease| {
        Kind::Set(Put {
            lease: Some(key(lease)),
            ..file(path, "h")
        })
    };
    Kind::Transaction(Transaction {
        conditions: vec![Precondition {
            key: key("/d/b"),
            exists: Some(true),
            condition: Condition::default(),
        }],
        writes: vec![
            Kind::Set(file("/lease", "l").with_ttl(7)),
            attached("/hangs", "/lease"),
            Kind::Set(file("/over", "o").with_ttl(7)),
            attached("/due", "/over"),
            Kind::Delete {
                key: key("/over"),
                dir: false,
                recursive: false,
            },
        ],
    })
}

/// Commands of every kind.
fn sample_commands() -> Vec<Command> {
    let key = |path: &str| Key::parse(path).unwrap();
    let file = |path: &str, value: &str| Put::file(key(path), value.as_bytes());
    let condition = |value: Option<&str>, prev_index| Condition {
        prev_value: value.map(|value| value.as_bytes().into()),
        prev_index,
    };
    let refresh = Put {
        refresh: true,
        ..file("/d/b", "").with_ttl(300)
    };
    let kinds = vec![
        Kind::Set(file("/a", "1").with_ttl(0)),
        Kind::Set(Put::directory(key("/d")).with_ttl(9)),
        Kind::Create(file("/d/b", "two")),
        Kind::Update(file("/d/b", "three").with_ttl(MAX_TTL_SECONDS)),
        Kind::Update(refresh),
        Kind::CompareAndSwap(file("/d/b", "x"), condition(Some("three"), u64::MAX)),
        Kind::CreateInOrder(file("/queue", "job")),
        Kind::Delete {
            key: key("/d"),
            dir: true,
            recursive: false,
        },
        Kind::CompareAndDelete {
            key: key("/d/b"),
            condition: condition(None, 3),
        },
        Kind::Tick,
        Kind::Bump,
        sample_lease_transaction(),
        Kind::Auth(AuthChange::CreateUser {
            name: "root".to_owned(),
            hash: Some("$2b$10$".to_owned()),
            roles: vec!["a".to_owned(), "b".to_owned()],
        }),
        Kind::Auth(AuthChange::CreateRole(Role {
            name: "r".to_owned(),
            permissions: Permissions {
                read: Some(vec!["/a*".to_owned()]),
                write: None,
            },
        })),
        Kind::Auth(AuthChange::Enable),
        Kind::Delete {
            key: Key::root(),
            dir: true,
            recursive: true,
        },
    ];
    let stamps = [0, 1, 127, 128, 5_000, u64::MAX].into_iter().cycle();
    let stamped = kinds.into_iter().zip(stamps);
    stamped.map(|(kind, cluster_ms)| Command { cluster_ms, kind }).collect()
}

#[test]
fn corpus_commands_still_decode() {
    for (name, bytes) in corpus("command") {
        let decoded = Command::decode(&bytes);
        if name.starts_with("bad") {
            assert!(decoded.is_err(), "{name}: {decoded:?}");
        } else {
            assert_eq!(decoded.unwrap().encode(), bytes, "{name}");
        }
    }
}

#[test]
fn mutated_commands_are_rejected_or_apply_consistently() {
    let seeds = sample_commands().iter().map(Command::encode).collect();
    let tokens: &[&[u8]] = &[
        b"/",
        b"/a",
        b"/../",
        b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        b"\x80\x80\x00",
    ];
    let mut inputs = Mutator::new("command", seeds, tokens, 1 << 10);
    let mut store = Store::new();
    let mut decoded = 0_u64;
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _naming = PrintInputOnPanic { round, input: &input };
        let Ok(command) = Command::decode(&input) else {
            continue;
        };
        decoded += 1;
        assert_eq!(Command::decode(&command.encode()), Ok(command.clone()));
        let (index, cluster_ms) = (store.index(), store.cluster_ms());
        let applied = store.apply(&command).map(|applied| applied.events.len() as u64);
        assert!(store.cluster_ms() >= cluster_ms && store.index() >= index);
        let quiet = matches!(command.kind, Kind::Tick | Kind::Auth(_));
        let moved = if command.kind == Kind::Bump {
            1
        } else {
            applied.unwrap_or(0)
        };
        assert!(quiet || store.index() == index + moved);
        if round % 5_000 == 0 {
            assert_eq!(restore(store.snapshot_chunks()).unwrap().digest(), store.digest());
            store = Store::new();
        }
    }
    assert!(decoded > rounds(ROUNDS) / 20, "only {decoded} decoded");
    let long = vec![1; MAX_COMMAND_BYTES + 1];
    assert!(Command::decode(&long).is_err());
}

/// A small state that exercises the snapshot's record types.
fn small_sample_store() -> Store {
    let mut store = Store::new();
    for command in sample_commands().iter().take(15) {
        // Some commands fail on purpose, to exercise the failure counters.
        let _ = store.apply(&Command {
            cluster_ms: 10,
            kind: command.kind.clone(),
        });
    }
    store
}

fn snapshot_bytes(store: &Store) -> Vec<u8> {
    store.snapshot_chunks().flat_map(|(_, chunk)| chunk).collect()
}

/// Restores a snapshot from its bytes, split into chunks of the given length.
fn read_snapshot(bytes: &[u8], chunk: usize) -> Result<Store, SnapshotError> {
    let mut restorer = Restorer::new();
    for (number, part) in bytes.chunks(chunk).enumerate() {
        restorer.push(&(number as u64).to_be_bytes(), part)?;
    }
    restorer.finish()
}

#[test]
fn corpus_snapshots_still_restore() {
    for (name, bytes) in corpus("snapshot") {
        let read = read_snapshot(&bytes, CHUNK_BYTES);
        assert_eq!(read.is_err(), name.starts_with("bad"), "{name}");
        if let Ok(store) = read {
            assert_eq!(snapshot_bytes(&store), bytes, "{name}");
        }
    }
}

#[test]
fn mutated_snapshots_are_rejected() {
    let originals: Vec<Vec<u8>> = [Store::new(), small_sample_store()]
        .iter()
        .map(snapshot_bytes)
        .collect();
    let kept = corpus("snapshot").into_iter().map(|(_, bytes)| bytes);
    let known: Vec<Vec<u8>> = originals.iter().cloned().chain(kept).collect();
    let mut inputs = Mutator::new("snapshot", originals, &[b"\x05", b"\x02\x02/a"], 2 * CHUNK_BYTES);
    let mut rng = FuzzRng::new("chunks");
    let mut same = 0;
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _naming = PrintInputOnPanic { round, input: &input };
        let chunk = 1 + rng.below(CHUNK_BYTES);
        if let Ok(store) = read_snapshot(&input, chunk) {
            assert!(known.contains(&input), "a mutated snapshot was accepted");
            assert_eq!(snapshot_bytes(&store), input);
            same += 1;
        }
    }
    assert!(same < rounds(ROUNDS) / 2, "hardly anything was changed: {same}");
}

#[test]
fn out_of_order_chunks_are_rejected() {
    let mut store = small_sample_store();
    let value = vec![b'x'; 5 * CHUNK_BYTES];
    store
        .apply(&Kind::Set(Put::file(Key::parse("/large").unwrap(), value)).into())
        .unwrap();
    let chunks: Vec<_> = store.snapshot_chunks().collect();
    let mut rng = FuzzRng::new("out of place");
    for _ in 0..500 {
        let mut moved = chunks.clone();
        let (from, to) = (rng.below(moved.len()), rng.below(moved.len()));
        match rng.below(3) {
            0 if from != to => moved.swap(from, to),
            1 => drop(moved.remove(from)),
            _ => moved.insert(to, moved[from].clone()),
        }
        assert!(restore(moved).is_err());
    }
    assert!(restore(chunks).is_ok());
}
