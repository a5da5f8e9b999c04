//! Frames that nobody meant, held against a slow and simple reader of the same: no panic, no memory for what does not come,
//! and nothing that was not sent whole.

use crate::membership::{MembershipChange, Verdict};
use crate::mutate::{Mutator, Naming, Noise, ROUNDS, corpus, rounds};
use crate::peers::frame::{
    self, Accept, FrameError, HEADER_BYTES, Hello, Kind, MemberAttributes, Reason, Refuse, Stream,
};
use crate::peers::inquiry::{ClusterInfo, Question};
use berth_replica::decode_message;
use std::io;

/// Memory that a reader may hold beyond what has come.
const STEP: usize = 64 << 10;
const LONGEST: usize = 4 << 10;

const WORDS: &[&[u8]] = &[
    b"\x00\x00\x00\x00",
    b"\xff\xff\xff\xff",
    b"\x00\x00\x10\x00",
    b"GET ",
    b"\"versions\":[",
    b"[1,2]",
    b"[65535,0]",
    b"18446744073709551615",
    b"-1",
    b"1e9",
    b"null",
    b"\"stream\":\"bulk\"",
    b"\"peer_urls\":[]",
    b"{\"a\":",
    b"[[[[[[[[",
    b"\\u0000",
    b"\xff\xfe",
];

/// The Castagnoli checksum, bit by bit.
fn slow_sum(bytes: &[u8]) -> u32 {
    let step = |crc: u32| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    let add = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| step(crc));
    !bytes.iter().fold(!0, add)
}

/// The first frame: its kind as a byte, its payload, and what it takes; none where there is no whole one.
fn slow_frame(bytes: &[u8]) -> Option<(u8, &[u8], usize)> {
    let length = usize::try_from(u32::from_be_bytes(*bytes.first_chunk()?)).ok()?;
    let sum = u32::from_be_bytes(*bytes.get(4..8)?.first_chunk()?);
    let end = HEADER_BYTES.checked_add(length)?;
    let whole = bytes.get(8..end)?;
    (slow_sum(whole) == sum).then(|| (whole[0], &whole[1..], end))
}

fn sealed(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short payload");
    let body = [&[kind], payload].concat();
    [
        &length.to_be_bytes(),
        &slow_sum(&body).to_be_bytes(),
        body.as_slice(),
    ]
    .concat()
}

fn examples() -> Vec<Vec<u8>> {
    let about = MemberAttributes {
        name: "a".to_owned(),
        peer_urls: vec!["http://127.0.0.1:2380".to_owned()],
        client_urls: Vec::new(),
    };
    let hello = Hello {
        protocol: Hello::protocol(),
        versions: (1, 1),
        cluster: 7,
        from: 2,
        to: 1,
        birth: 5,
        stream: Stream::Control,
        about: about.clone(),
        led: true,
    };
    let accept = Accept {
        version: 1,
        birth: 6,
        about,
    };
    let question = Question {
        protocol: Hello::protocol(),
        versions: (1, 1),
    };
    let reason = Reason::Busy;
    let mut all = vec![Vec::new(); 7];
    frame::put_document(&mut all[0], Kind::Hello, &hello);
    frame::put_document(&mut all[1], Kind::Accept, &accept);
    frame::put_document(&mut all[2], Kind::Refuse, &Refuse { reason });
    frame::put_document(&mut all[3], Kind::Question, &question);
    frame::put_document(&mut all[4], Kind::Verdict, &Verdict::Made);
    frame::put(&mut all[5], Kind::Ping, &[1; 8]);
    frame::put(&mut all[6], Kind::Chunk, &[7; 300]);
    all
}

/// What a frame that is whole is taken for; whatever it says, nobody panics.
fn understand(kind: Kind, payload: &[u8]) -> bool {
    match kind {
        Kind::Hello => serde_json::from_slice::<Hello>(payload).is_ok_and(|hello| {
            let spoken = hello.common_version();
            spoken.is_none_or(|version| version == 1)
        }),
        Kind::Accept => serde_json::from_slice::<Accept>(payload).is_ok(),
        Kind::Refuse => serde_json::from_slice::<Refuse>(payload).is_ok(),
        Kind::Question => serde_json::from_slice::<Question>(payload).is_ok(),
        Kind::ClusterInfo => serde_json::from_slice::<ClusterInfo>(payload).is_ok(),
        Kind::MembershipChange => serde_json::from_slice::<MembershipChange>(payload).is_ok(),
        Kind::Verdict => serde_json::from_slice::<Verdict>(payload).is_ok(),
        Kind::Message | Kind::Snapshot => decode_message(payload).is_ok(),
        Kind::Ping | Kind::Pong | Kind::Removed | Kind::Chunk | Kind::End | Kind::Done | Kind::Failed => true,
    }
}

/// Reads all frames of some bytes; how many there were, and how many of them meant something.
fn read_all(runtime: &tokio::runtime::Runtime, input: &[u8]) -> (u64, u64) {
    let (mut whole, mut meant) = (0, 0);
    let mut left = input;
    loop {
        let mut payload = Vec::new();
        let before = left;
        let read = runtime.block_on(frame::read(&mut left, &mut payload));
        assert!(
            payload.capacity() <= input.len() + 2 * STEP,
            "memory is taken for what never came"
        );
        let expected = slow_frame(before);
        match read {
            Ok(kind) => {
                let (byte, sent, taken) = expected.expect("only a whole frame is read");
                assert_eq!(
                    (payload.as_slice(), before.len() - left.len()),
                    (sent, taken),
                    "kind {byte}"
                );
                whole += 1;
                meant += u64::from(understand(kind, &payload));
            }
            Err(FrameError::Io(error)) => {
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
                assert!(expected.is_none(), "a whole frame is not read");
                return (whole, meant);
            }
            Err(_) => return (whole, meant),
        }
    }
}

/// Now and then the checksum is made right again, so that what is inside is looked at.
fn resealed(noise: &mut Noise, mut input: Vec<u8>) -> Vec<u8> {
    if input.len() < HEADER_BYTES || noise.once_in(3) {
        return input;
    }
    let kind = if noise.once_in(4) {
        1 + noise.byte() % 17
    } else {
        input[HEADER_BYTES - 1]
    };
    let payload = input.split_off(HEADER_BYTES);
    sealed(kind, &payload)
}

#[test]
fn no_bytes_of_a_peer_make_a_reader_panic_or_believe() {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.expect("a runtime");
    for (name, bytes) in corpus("frame") {
        let (whole, meant) = read_all(&runtime, &bytes);
        let bad = name.starts_with("bad-");
        assert_eq!((whole > 0, meant > 0), (!bad, !bad), "{name}");
    }
    let mut inputs = Mutator::new("frame", examples(), WORDS, LONGEST);
    let (mut whole, mut meant) = (0, 0);
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let input = resealed(&mut inputs.noise, input);
        let _naming = Naming { round, input: &input };
        let (more, understood) = read_all(&runtime, &input);
        whole += more;
        meant += understood;
    }
    assert!(
        whole > ROUNDS / 8 && meant > ROUNDS / 50,
        "only {whole} whole frames, {meant} understood"
    );
}
