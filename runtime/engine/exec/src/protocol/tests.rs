//! Round-trip, malformed input and wire compatibility tests for the keeper protocol.

use proptest::prelude::*;

use super::*;

fn assert_round_trips<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(value: T) {
    let bytes = encode(&value);
    assert!(bytes.len() <= MAX_MESSAGE_BYTES, "{} bytes", bytes.len());
    assert_eq!(decode::<T>(&bytes), Some(value));
}

#[test]
fn deadline_messages_round_trip() {
    let (id, deadline) = ("\"".repeat(MAX_ID_BYTES), std::time::Duration::MAX);
    assert_round_trips(KeeperCommand::Hello {
        version: VERSION,
        deadlines: true,
        gates: true,
        sockets: true,
    });
    assert_round_trips(KeeperCommand::StartUntil { deadline });
    assert_round_trips(KeeperCommand::StartGated {
        deadline: Some(deadline),
    });
    assert_round_trips(KeeperCommand::Postpone {
        id,
        deadline: Some(deadline),
    });
    assert_round_trips(Message::KeepsDeadlines);
    assert_round_trips(Message::KnowsGates);
}

#[test]
fn messages_round_trip() {
    let id = || "\"".repeat(MAX_ID_BYTES);
    for ask in [
        KeeperCommand::Start,
        KeeperCommand::Signal { id: id(), signal: -1 },
        KeeperCommand::Forget { id: id() },
        KeeperCommand::Attach {
            id: id(),
            stdin: true,
            stdout: false,
            stderr: true,
            raw: true,
            patient: true,
        },
        KeeperCommand::Resize {
            id: id(),
            rows: 1,
            columns: u16::MAX,
        },
        KeeperCommand::End,
    ] {
        assert_round_trips(Request { number: u64::MAX, ask });
    }
    let exit = ExitRecord {
        code: 137,
        signal: Some(9),
        oom_killed: true,
        at: u64::MAX,
    };
    let responses = [
        Response::Done,
        Response::Version(7),
        Response::Started {
            pid: i32::MAX,
            at: u64::MAX,
        },
        Response::Failed(StartFailure::invalid_plan("\u{1}ä".repeat(5000))),
        Response::Failed(StartFailure::Malformed {
            step: 3,
            reason: "why".to_owned(),
        }),
        Response::Failed(StartFailure::Step { step: 3, errno: 13 }),
        Response::Failed(StartFailure::Keeper {
            doing: KeeperStep::Clone,
            errno: 11,
        }),
        Response::Failed(StartFailure::Died {
            signal: Some(9),
            late: true,
        }),
        Response::Failed(StartFailure::NotRunning { id: id() }),
        Response::NotRunning,
        Response::NoTerminal,
        Response::TooManyClients,
    ];
    for response in responses {
        assert_round_trips(Message::Response {
            number: 1,
            answer: response,
        });
    }
    assert_round_trips(Message::Known(ContainerRecord {
        id: id(),
        pid: 1,
        started_at: 2,
        exit: Some(exit),
        inside: Some(id()),
    }));
    assert_round_trips(Message::Exited { id: id(), exit });
    assert_round_trips(Message::Replaced);
}

#[test]
fn decodes_setup_status_messages() {
    let failed = SetupStatusMessage::Failed { step: 7, errno: 13 };
    assert_eq!(decode_setup_status(&encode_step_failure(7, 13)), Some(failed));
    assert_eq!(
        decode_setup_status(&encode_forked_pid(-2)),
        Some(SetupStatusMessage::Entered(-2))
    );
    assert_eq!(
        decode_setup_status(&SETUP_READY_MESSAGE),
        Some(SetupStatusMessage::Ready)
    );
    assert_eq!(
        decode_setup_status(&PTY_MASTER_MESSAGE),
        Some(SetupStatusMessage::Terminal)
    );
    assert_eq!(decode_setup_status(&[]), None);
    assert_eq!(decode_setup_status(&[0; 5]), None);
}

proptest! {
    #[test]
    fn random_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode::<Request>(&bytes);
        let _ = decode::<Message>(&bytes);
        let _ = decode_setup_status(&bytes);
    }

    #[test]
    fn corrupted_messages_do_not_panic(at in 0_usize..60, byte in any::<u8>()) {
        let mut bytes = encode(&Request { number: 5, ask: KeeperCommand::Signal { id: "abc".to_owned(), signal: 9 } });
        let length = bytes.len();
        bytes[at % length] = byte;
        let _ = decode::<Request>(&bytes);
        let _ = decode::<Request>(&bytes[..at % length]);
    }
}

/// The wire format must stay stable, because an upgraded engine talks to a keeper started by
/// an earlier release.
#[test]
fn protocol_2_wire_format_is_stable() {
    let ended = ExitRecord {
        code: 1,
        signal: None,
        oom_killed: false,
        at: 3,
    };
    let record = ContainerRecord {
        id: "a".to_owned(),
        pid: 2,
        started_at: 3,
        exit: Some(ended),
        inside: None,
    };
    let response = |response| Message::Response {
        number: 1,
        answer: response,
    };
    let messages = [
        (
            response(Response::Version(2)),
            r#"{"Answer":{"number":1,"answer":{"Version":2}}}"#,
        ),
        (response(Response::Done), r#"{"Answer":{"number":1,"answer":"Done"}}"#),
        (
            response(Response::Attached),
            r#"{"Answer":{"number":1,"answer":"Attached"}}"#,
        ),
        (
            response(Response::Started { pid: 2, at: 3 }),
            r#"{"Answer":{"number":1,"answer":{"Started":{"pid":2,"at":3}}}}"#,
        ),
        (
            Message::Known(record),
            r#"{"Known":{"id":"a","pid":2,"started_at":3,"exit":{"code":1,"signal":null,"oom_killed":false,"at":3},"inside":null}}"#,
        ),
        (Message::Replaced, r#""Replaced""#),
    ];
    for (message, text) in messages {
        assert_eq!(String::from_utf8(encode(&message)).unwrap(), text);
    }
    let request = Request {
        number: 1,
        ask: KeeperCommand::Hello {
            version: VERSION,
            deadlines: false,
            gates: false,
            sockets: false,
        },
    };
    let text = r#"{"number":1,"ask":{"Hello":{"version":2}}}"#;
    assert_eq!(String::from_utf8(encode(&request)).unwrap(), text);
    // An older daemon's request, which lacks the `patient` field, still decodes.
    let text = r#"{"number":1,"ask":{"Attach":{"id":"a","stdin":true,"stdout":true,"stderr":true,"raw":false}}}"#;
    let request: Request = decode(text.as_bytes()).unwrap();
    assert!(matches!(request.ask, KeeperCommand::Attach { patient: false, .. }));
}
