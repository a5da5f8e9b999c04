//! Documents that nobody meant: each is refused with a code, or means what can be logged and applied.

use super::{MAX_PARTS, parse};
use crate::mutate::{Mutator, Naming, ROUNDS, corpus, rounds};
use berth_store::{Command, Kind, Store, code};

const WORDS: &[&[u8]] = &[
    b"\"lease\":\"/lease\"",
    b"\"ttl\":9",
    b"\"ttl\":18446744073709551615",
    b"\"prevIndex\":0",
    b"\"prevValue\":\"\"",
    b"\"prevExist\":false",
    b"\"refresh\":true",
    b"\"dir\":true",
    b"\"action\":\"delete\"",
    b"{",
    b"}",
    b",",
    b"null",
    b"/",
    b"/../",
    b"\\u0000",
];

#[test]
fn kept_documents_are_transactions() {
    let kept = corpus("transaction");
    assert!(!kept.is_empty());
    for (name, document) in kept {
        assert!(parse(&document).is_ok(), "{name}: {:?}", parse(&document));
    }
}

#[test]
fn documents_are_understood_or_refused_with_a_code() {
    let codes = [
        code::INVALID_FORM,
        code::INVALID_FIELD,
        code::INDEX_NOT_A_NUMBER,
        code::TTL_NOT_A_NUMBER,
        code::PREV_VALUE_REQUIRED,
        code::REFRESH_WITH_VALUE,
        code::REFRESH_WITHOUT_TTL,
    ];
    let mut inputs = Mutator::new("transaction", Vec::new(), WORDS, 4 << 10);
    let mut store = Store::new();
    let mut understood = 0;
    for round in 0..rounds(ROUNDS / 5) {
        let input = inputs.next();
        let _naming = Naming { round, input: &input };
        let transaction = match parse(&input) {
            Ok(transaction) => transaction,
            Err(error) => {
                assert!(
                    codes.contains(&error.code) && !error.cause.is_empty(),
                    "{error:?}"
                );
                continue;
            }
        };
        understood += 1;
        let writes = transaction.writes.len();
        assert!(writes > 0 && writes + transaction.conditions.len() <= MAX_PARTS);
        let command = Command::from(Kind::Transaction(transaction));
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let before = (store.index(), store.digest());
        match store.apply(&command) {
            Ok(applied) => assert_eq!(applied.events.len(), writes),
            Err(_) => assert_eq!((store.index(), store.digest()), before),
        }
    }
    assert!(understood > 100, "only {understood} were understood");
}
