//! v3 commands and snapshots: encoding round trips and fuzzing.

#![allow(
    clippy::unwrap_used,
    reason = "the lint spares test functions, but not what they call"
)]

#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;

use berth_etcd3::Error;
use berth_etcd3::auth::Permission;
use berth_etcd3::kv::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use berth_store::{Caller, Command, Kind, Store, TokenKey, UserChange, V3_FEATURE_LEVEL, V3Command, V3Write, restore};
use mutate::{Mutator, PrintInputOnPanic, ROUNDS, corpus, rounds};

fn put_with_lease(key: &'static str, lease: i64) -> V3Write {
    let (key, value) = (key.into(), "value".into());
    V3Write::Txn(TxnRequest::with_single_operation(PutRequest {
        key,
        value,
        lease,
        ..PutRequest::default()
    }))
}

fn v3_command(caller: Caller, write: V3Write) -> Command {
    Kind::V3(V3Command { caller, write }).into()
}

fn user_changes() -> [UserChange; 15] {
    let text = str::to_owned;
    let range = |key: &'static str| Permission {
        perm_type: 2,
        key: key.into(),
        range_end: "z".into(),
    };
    [
        UserChange::AddUser {
            name: text("root"),
            hash: text("1"),
        },
        UserChange::ChangePassword {
            name: text("root"),
            hash: text("2"),
        },
        UserChange::AddUser {
            name: text("gone"),
            hash: text("3"),
        },
        UserChange::DeleteUser(text("gone")),
        UserChange::AddRole(text("app")),
        UserChange::AddRole(text("root")),
        UserChange::GrantPermission(text("app"), range("a")),
        UserChange::GrantPermission(text("app"), range("b")),
        UserChange::RevokePermission(text("app"), range("a")),
        UserChange::GrantRole {
            user: text("root"),
            role: text("app"),
        },
        UserChange::RevokeRole {
            user: text("root"),
            role: text("app"),
        },
        UserChange::GrantRole {
            user: text("root"),
            role: text("root"),
        },
        UserChange::Disable,
        UserChange::Enable,
        UserChange::DeleteRole(text("guest")),
    ]
}

/// One command of each kind, all of which succeed.
fn sample_commands() -> Vec<Command> {
    let txn = TxnRequest {
        compare: vec![Compare {
            key: "a".into(),
            version: Some(1),
            ..Compare::default()
        }],
        success: vec![
            TxnRequest::with_single_operation(DeleteRangeRequest {
                key: "a".into(),
                ..DeleteRangeRequest::default()
            })
            .into(),
        ],
        failure: vec![
            RangeRequest {
                key: "a".into(),
                revision: 2,
                ..RangeRequest::default()
            }
            .into(),
        ],
    };
    let writes = [1, 2, -3].map(|id| V3Write::Grant { id, ttl: 5 }).into_iter().chain([
        put_with_lease("old", -3),
        put_with_lease("a", 0),
        put_with_lease("b", 1),
        V3Write::Txn(txn),
        V3Write::Compact(5),
        put_with_lease("b", 2),
        V3Write::Revoke(1),
        V3Write::Expire(vec![(2, 2), (-3, 99)]),
        V3Write::MarkManualLearner(u64::MAX),
    ]);
    let callers = [Caller::Cluster, Caller::Certified("root".to_owned())]
        .into_iter()
        .cycle();
    callers
        .zip(writes.chain(user_changes().map(V3Write::Users)))
        .map(|(caller, write)| v3_command(caller, write))
        .collect()
}

fn apply(store: &mut Store, command: &Command) -> Result<(), Error> {
    store.apply(command).unwrap().v3.unwrap().outcome.map(drop)
}

fn populated_store() -> Store {
    let mut store = Store::new();
    sample_commands()
        .iter()
        .for_each(|command| apply(&mut store, command).unwrap());
    store
}

fn snapshot_bytes(store: &Store) -> Vec<u8> {
    store.snapshot_chunks().flat_map(|(_, chunk)| chunk).collect()
}

#[test]
fn restoring_a_snapshot_after_any_command_gives_the_same_state() {
    let (mut original, mut restored) = (Store::new(), Store::new());
    for command in sample_commands() {
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let before = original.digest();
        assert_eq!(
            (apply(&mut original, &command), apply(&mut restored, &command)),
            (Ok(()), Ok(()))
        );
        restored = restore(restored.snapshot_chunks()).unwrap();
        assert!(
            original.digest() == restored.digest() && original.digest() != before,
            "{command:?}"
        );
    }
    assert_eq!((restored.feature_level(), restored.index()), (V3_FEATURE_LEVEL, 0));
    assert!(
        restored.v3().get(b"old").is_some(),
        "expiry of an earlier lease with the same ID is ignored"
    );
    assert_eq!(
        apply(&mut restored, &v3_command(Caller::Anonymous, put_with_lease("a", 0))),
        Err(Error::UserEmpty)
    );
}

#[test]
fn rejected_command_keeps_the_old_snapshot_format() {
    let mut store = Store::new();
    assert_eq!(
        apply(&mut store, &v3_command(Caller::Anonymous, put_with_lease("a", 7))),
        Err(Error::LeaseNotFound)
    );
    assert_eq!(
        (snapshot_bytes(&store), store.digest()),
        (snapshot_bytes(&Store::new()), Store::new().digest())
    );
}

#[test]
fn write_authenticated_with_an_old_password_is_rejected() {
    let mut store = populated_store();
    let before = Caller::logged_in(store.auth().user("root").unwrap());
    let (name, hash) = ("root".to_owned(), "4".to_owned());
    apply(
        &mut store,
        &v3_command(
            before.clone(),
            V3Write::Users(UserChange::ChangePassword { name, hash }),
        ),
    )
    .unwrap();
    assert_eq!(
        apply(&mut store, &v3_command(before, put_with_lease("a", 0))),
        Err(Error::InvalidAuthToken)
    );
}

#[test]
fn encoding_matches_the_first_version_corpus() {
    let recorded = |name| corpus(name).into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>();
    assert_eq!(
        recorded("v3-command"),
        sample_commands().iter().map(Command::encode).collect::<Vec<_>>()
    );
    assert_eq!(recorded("v3-snapshot"), [snapshot_bytes(&populated_store())]);
}

#[test]
fn state_survives_a_snapshot_after_mutated_commands() {
    let seeds = sample_commands().iter().map(Command::encode).collect();
    let tokens: &[&[u8]] = &[b"\0", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", b"root"];
    let (mut inputs, mut store) = (Mutator::new("v3-command", seeds, tokens, 1 << 10), populated_store());
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _naming = PrintInputOnPanic { round, input: &input };
        if let Ok(command) = Command::decode(&input) {
            assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
            drop(store.apply(&command));
        }
        if round % 500 == 0 {
            assert_eq!(restore(store.snapshot_chunks()).unwrap().digest(), store.digest());
            store = populated_store();
        }
    }
}

#[test]
fn mutated_snapshots_are_rejected() {
    let original = snapshot_bytes(&populated_store());
    let mut inputs = Mutator::new("v3-snapshot", vec![original.clone()], &[b"\x0a", b"\x0e"], 4 << 10);
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _naming = PrintInputOnPanic { round, input: &input };
        assert_eq!(restore([([0; 8], &input)]).is_ok(), input == original);
    }
}

#[test]
fn limits_in_an_entry_are_enforced_and_entries_without_limits_still_apply() {
    let mut store = Store::new();
    let apply = |store: &mut Store, write| {
        let command = Command::decode(&v3_command(Caller::Cluster, write).encode()).unwrap();
        store.apply(&command).unwrap().v3.unwrap().outcome.map(drop)
    };
    let put = |value: Vec<u8>| {
        TxnRequest::with_single_operation(PutRequest {
            key: "k".into(),
            ignore_value: value.is_empty(),
            value: value.into(),
            ..PutRequest::default()
        })
    };
    apply(&mut store, V3Write::Txn(put(vec![7; 2_560]))).unwrap();
    for (max_steps, quota, result) in [
        (10, 9_000, Err(Error::TooMuchWork)),
        (11, 5_000, Err(Error::NoSpace)),
        (11, 9_000, Ok(())),
    ] {
        assert_eq!(
            apply(
                &mut store,
                V3Write::LimitedTxn {
                    txn: put(Vec::new()),
                    max_steps,
                    quota
                }
            ),
            result
        );
    }
    apply(&mut store, V3Write::Txn(put(Vec::new()))).unwrap();
    for byte in [1, 2] {
        apply(&mut store, V3Write::SetTokenKey(TokenKey([byte; 32]))).unwrap();
    }
    for mut store in [restore(store.snapshot_chunks()).unwrap(), store] {
        // All versions of the key must share one allocation for the value. Otherwise a store filled by
        // `ignore_value` puts could run out of memory on restart.
        let values: Vec<_> = store
            .v3()
            .versions()
            .map(|version| version.value().as_ptr_range())
            .collect();
        assert_eq!(values, vec![values[0].clone(); 3]);
        assert_eq!(store.view().token_key(), Some(&TokenKey([1; 32])));
        store.redact_secrets(&berth_store::Key::root());
        assert_eq!(
            restore(store.snapshot_chunks()).unwrap().feature_level(),
            V3_FEATURE_LEVEL
        );
    }
}
