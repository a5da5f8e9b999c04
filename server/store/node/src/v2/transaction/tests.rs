//! Fuzz tests: every input is either rejected with an error code or yields a transaction that can be encoded
//! and applied.

use super::{MAX_CONDITIONS_AND_WRITES, parse};
use crate::mutate::{Mutator, PrintInputOnPanic, ROUNDS, corpus, rounds};
use berth_store::{Command, Kind, Store, code};

const FUZZ_DICTIONARY: &[&[u8]] = &[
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
fn corpus_transactions_parse() {
    let samples = corpus("transaction");
    assert!(!samples.is_empty());
    for (name, document) in samples {
        assert!(parse(&document).is_ok(), "{name}: {:?}", parse(&document));
    }
}

#[test]
fn inputs_parse_or_fail_with_an_error_code() {
    let codes = [
        code::INVALID_FORM,
        code::INVALID_FIELD,
        code::INDEX_NOT_A_NUMBER,
        code::TTL_NOT_A_NUMBER,
        code::PREV_VALUE_REQUIRED,
        code::REFRESH_WITH_VALUE,
        code::REFRESH_WITHOUT_TTL,
    ];
    let mut inputs = Mutator::new("transaction", Vec::new(), FUZZ_DICTIONARY, 4 << 10);
    let mut store = Store::new();
    let mut parsed = 0;
    for round in 0..rounds(ROUNDS / 5) {
        let input = inputs.next();
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        let transaction = match parse(&input) {
            Ok(transaction) => transaction,
            Err(error) => {
                assert!(codes.contains(&error.code) && !error.cause.is_empty(), "{error:?}");
                continue;
            }
        };
        parsed += 1;
        let writes = transaction.writes.len();
        assert!(writes > 0 && writes + transaction.conditions.len() <= MAX_CONDITIONS_AND_WRITES);
        let command = Command::from(Kind::Transaction(transaction));
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let before = (store.index(), store.digest());
        match store.apply(&command) {
            Ok(applied) => assert_eq!(applied.events.len(), writes),
            Err(_) => assert_eq!((store.index(), store.digest()), before),
        }
    }
    assert!(parsed > 100, "only {parsed} were parsed");
}
