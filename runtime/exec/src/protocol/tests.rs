//! Everything comes out as it went in, and nothing that comes in makes trouble.

use proptest::prelude::*;

use super::*;

fn same<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(value: T) {
    let bytes = encode(&value);
    assert!(bytes.len() <= MAX_MESSAGE, "{} bytes", bytes.len());
    assert_eq!(decode::<T>(&bytes), Some(value));
}

#[test]
fn deadlines_travel_unchanged() {
    let (id, deadline) = ("\"".repeat(MAX_ID), std::time::Duration::MAX);
    same(Ask::Hello {
        version: VERSION,
        deadlines: true,
        gates: true,
    });
    same(Ask::StartUntil { deadline });
    same(Ask::StartGated {
        deadline: Some(deadline),
    });
    same(Ask::Postpone {
        id,
        deadline: Some(deadline),
    });
    same(Message::KeepsDeadlines);
    same(Message::KnowsGates);
}

#[test]
fn messages_travel_unchanged() {
    let id = || "\"".repeat(MAX_ID);
    for ask in [
        Ask::Start,
        Ask::Signal { id: id(), signal: -1 },
        Ask::Forget { id: id() },
        Ask::Attach {
            id: id(),
            stdin: true,
            stdout: false,
            stderr: true,
            raw: true,
            patient: true,
        },
        Ask::Resize {
            id: id(),
            rows: 1,
            columns: u16::MAX,
        },
        Ask::End,
    ] {
        same(Request {
            number: u64::MAX,
            ask,
        });
    }
    let exit = Ended {
        code: 137,
        signal: Some(9),
        oom_killed: true,
        at: u64::MAX,
    };
    let answers = [
        Response::Done,
        Response::Version(7),
        Response::Started {
            pid: i32::MAX,
            at: u64::MAX,
        },
        Response::Failed(Failure::plan("\u{1}ä".repeat(5000))),
        Response::Failed(Failure::Malformed {
            step: 3,
            reason: "why".to_owned(),
        }),
        Response::Failed(Failure::Step { step: 3, errno: 13 }),
        Response::Failed(Failure::Keeper {
            doing: KeeperStep::Clone,
            errno: 11,
        }),
        Response::Failed(Failure::Died {
            signal: Some(9),
            late: true,
        }),
        Response::Failed(Failure::NotRunning { id: id() }),
        Response::NotRunning,
        Response::NoTerminal,
        Response::TooManyClients,
    ];
    for answer in answers {
        same(Message::Response { number: 1, answer });
    }
    same(Message::Known(Known {
        id: id(),
        pid: 1,
        started_at: 2,
        exit: Some(exit),
        inside: Some(id()),
    }));
    same(Message::Exited { id: id(), exit });
    same(Message::Replaced);
}

#[test]
fn what_a_stage_says_is_told_apart() {
    let failed = StageMessage::Failed { step: 7, errno: 13 };
    assert_eq!(decode_stage_message(&encode_fault(7, 13)), Some(failed));
    assert_eq!(
        decode_stage_message(&encode_entered(-2)),
        Some(StageMessage::Entered(-2))
    );
    assert_eq!(decode_stage_message(&READY), Some(StageMessage::Ready));
    assert_eq!(decode_stage_message(&TERMINAL), Some(StageMessage::Terminal));
    assert_eq!(decode_stage_message(&[]), None);
    assert_eq!(decode_stage_message(&[0; 5]), None);
}

proptest! {
    #[test]
    fn garbage_is_refused_quietly(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode::<Request>(&bytes);
        let _ = decode::<Message>(&bytes);
        let _ = decode_stage_message(&bytes);
    }

    #[test]
    fn mangled_messages_are_refused_quietly(at in 0_usize..60, byte in any::<u8>()) {
        let mut bytes = encode(&Request { number: 5, ask: Ask::Signal { id: "abc".to_owned(), signal: 9 } });
        let length = bytes.len();
        bytes[at % length] = byte;
        let _ = decode::<Request>(&bytes);
        let _ = decode::<Request>(&bytes[..at % length]);
    }
}

/// An engine adopts the containers of a keeper that an earlier one has started: what they say to each other keeps its words.
#[test]
fn the_words_of_protocol_2() {
    let ended = Ended {
        code: 1,
        signal: None,
        oom_killed: false,
        at: 3,
    };
    let known = Known {
        id: "a".to_owned(),
        pid: 2,
        started_at: 3,
        exit: Some(ended),
        inside: None,
    };
    let answer = |answer| Message::Response { number: 1, answer };
    let messages = [
        (
            answer(Response::Version(2)),
            r#"{"Answer":{"number":1,"answer":{"Version":2}}}"#,
        ),
        (
            answer(Response::Done),
            r#"{"Answer":{"number":1,"answer":"Done"}}"#,
        ),
        (
            answer(Response::Attached),
            r#"{"Answer":{"number":1,"answer":"Attached"}}"#,
        ),
        (
            answer(Response::Started { pid: 2, at: 3 }),
            r#"{"Answer":{"number":1,"answer":{"Started":{"pid":2,"at":3}}}}"#,
        ),
        (
            Message::Known(known),
            r#"{"Known":{"id":"a","pid":2,"started_at":3,"exit":{"code":1,"signal":null,"oom_killed":false,"at":3},"inside":null}}"#,
        ),
        (Message::Replaced, r#""Replaced""#),
    ];
    for (message, text) in messages {
        assert_eq!(String::from_utf8(encode(&message)).unwrap(), text);
    }
    let asked = Request {
        number: 1,
        ask: Ask::Hello {
            version: VERSION,
            deadlines: false,
            gates: false,
        },
    };
    let text = r#"{"number":1,"ask":{"Hello":{"version":2}}}"#;
    assert_eq!(String::from_utf8(encode(&asked)).unwrap(), text);
    // As an earlier daemon asks.
    let text =
        r#"{"number":1,"ask":{"Attach":{"id":"a","stdin":true,"stdout":true,"stderr":true,"raw":false}}}"#;
    let asked: Request = decode(text.as_bytes()).unwrap();
    assert!(matches!(asked.ask, Ask::Attach { patient: false, .. }));
}
