//! Differential fuzzing of the frame reader against a simple reference: no panics, no allocation for bytes
//! that never arrive, and no incomplete frames accepted.

use crate::membership::{ChangeOutcome, MembershipChange};
use crate::mutate::{FuzzRng, Mutator, PrintInputOnPanic, ROUNDS, corpus, rounds};
use crate::peers::cluster_info::{ClusterInfo, ClusterInfoRequest};
use crate::peers::frame::{
    self, FrameError, FrameKind, HEADER_BYTES, HandshakeAccepted, HandshakeRejected, Hello, MemberAttributes,
    RejectReason, StreamKind,
};
use berth_replica::decode_message;
use std::io;

/// Memory that the reader may allocate beyond the bytes received.
const ALLOCATION_STEP_BYTES: usize = 64 << 10;
const MAX_INPUT_BYTES: usize = 4 << 10;

const FUZZ_DICTIONARY: &[&[u8]] = &[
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

/// Bitwise reference implementation of CRC-32C.
fn reference_crc(bytes: &[u8]) -> u32 {
    let step = |crc: u32| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    let add = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| step(crc));
    !bytes.iter().fold(!0, add)
}

/// The first frame's kind byte, payload and total length; `None` if it is incomplete or corrupt.
fn reference_frame(bytes: &[u8]) -> Option<(u8, &[u8], usize)> {
    let length = usize::try_from(u32::from_be_bytes(*bytes.first_chunk()?)).ok()?;
    let sum = u32::from_be_bytes(*bytes.get(4..8)?.first_chunk()?);
    let end = HEADER_BYTES.checked_add(length)?;
    let complete = bytes.get(8..end)?;
    (reference_crc(complete) == sum).then(|| (complete[0], &complete[1..], end))
}

fn encode_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short payload");
    let body = [&[kind], payload].concat();
    [
        &length.to_be_bytes(),
        &reference_crc(&body).to_be_bytes(),
        body.as_slice(),
    ]
    .concat()
}

fn sample_frames() -> Vec<Vec<u8>> {
    let about = MemberAttributes {
        name: "a".to_owned(),
        peer_urls: vec!["http://127.0.0.1:2380".to_owned()],
        client_urls: Vec::new(),
    };
    let hello = Hello {
        protocol: Hello::protocol_name(),
        versions: (4, 4),
        cluster: 7,
        from: 2,
        to: 1,
        birth: 5,
        stream: StreamKind::Control,
        about: about.clone(),
        led: true,
    };
    let accept = HandshakeAccepted {
        version: 4,
        birth: 6,
        about,
    };

    let request = ClusterInfoRequest {
        protocol: Hello::protocol_name(),
        versions: (4, 4),
    };
    let reason = RejectReason::Busy;

    let mut frames = vec![Vec::new(); 7];
    frame::append_json_frame(&mut frames[0], FrameKind::Hello, &hello);
    frame::append_json_frame(&mut frames[1], FrameKind::Accept, &accept);
    frame::append_json_frame(&mut frames[2], FrameKind::Refuse, &HandshakeRejected { reason });
    frame::append_json_frame(&mut frames[3], FrameKind::Question, &request);
    frame::append_json_frame(&mut frames[4], FrameKind::Verdict, &ChangeOutcome::Made);
    frame::append_frame(&mut frames[5], FrameKind::Ping, &[1; 8]);
    frame::append_frame(&mut frames[6], FrameKind::Chunk, &[7; 300]);
    frames
}

/// Whether a frame's payload decodes. Must not panic on any input.
fn payload_decodes(kind: FrameKind, payload: &[u8]) -> bool {
    match kind {
        FrameKind::Hello => serde_json::from_slice::<Hello>(payload).is_ok_and(|hello| {
            let negotiated = hello.common_version();
            negotiated.is_none_or(|version| version == 4)
        }),
        FrameKind::Accept => serde_json::from_slice::<HandshakeAccepted>(payload).is_ok(),
        FrameKind::Refuse => serde_json::from_slice::<HandshakeRejected>(payload).is_ok(),
        FrameKind::Question => serde_json::from_slice::<ClusterInfoRequest>(payload).is_ok(),
        FrameKind::ClusterInfo => serde_json::from_slice::<ClusterInfo>(payload).is_ok(),
        FrameKind::MembershipChange => serde_json::from_slice::<MembershipChange>(payload).is_ok(),
        FrameKind::Verdict => serde_json::from_slice::<ChangeOutcome>(payload).is_ok(),
        FrameKind::Message | FrameKind::Snapshot => decode_message(payload).is_ok(),
        FrameKind::Ping
        | FrameKind::Pong
        | FrameKind::Removed
        | FrameKind::Chunk
        | FrameKind::End
        | FrameKind::Done
        | FrameKind::Failed => true,
    }
}

/// Reads all frames and returns how many were complete and how many had valid payloads.
fn read_all(runtime: &tokio::runtime::Runtime, input: &[u8]) -> (u64, u64) {
    let mut complete = 0;
    let mut decoded = 0;
    let mut left = input;
    loop {
        let mut payload = Vec::new();
        let before = left;
        let read = runtime.block_on(frame::read(&mut left, &mut payload));
        assert!(
            payload.capacity() <= input.len() + 2 * ALLOCATION_STEP_BYTES,
            "allocated memory for bytes that never arrived"
        );

        let expected = reference_frame(before);
        match read {
            Ok(kind) => {
                let (byte, sent, taken) = expected.expect("only a whole frame is read");
                assert_eq!(
                    (payload.as_slice(), before.len() - left.len()),
                    (sent, taken),
                    "kind {byte}"
                );
                complete += 1;
                decoded += u64::from(payload_decodes(kind, &payload));
            }
            Err(FrameError::Io(error)) => {
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
                assert!(expected.is_none(), "failed to read a complete frame");
                return (complete, decoded);
            }
            Err(_) => return (complete, decoded),
        }
    }
}

/// Usually recomputes the checksum, so that the fuzzer reaches the payload decoders.
fn maybe_fix_checksum(rng: &mut FuzzRng, mut input: Vec<u8>) -> Vec<u8> {
    if input.len() < HEADER_BYTES || rng.one_in(3) {
        return input;
    }
    let kind = if rng.one_in(4) {
        1 + rng.byte() % 17
    } else {
        input[HEADER_BYTES - 1]
    };
    let payload = input.split_off(HEADER_BYTES);
    encode_frame(kind, &payload)
}

#[test]
fn frame_reader_never_panics_or_accepts_invalid_frames() {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.expect("a runtime");
    for (name, bytes) in corpus("frame") {
        let (complete, decoded) = read_all(&runtime, &bytes);
        let bad = name.starts_with("bad-");
        assert_eq!((complete > 0, decoded > 0), (!bad, !bad), "{name}");
    }
    let mut inputs = Mutator::new("frame", sample_frames(), FUZZ_DICTIONARY, MAX_INPUT_BYTES);
    let (mut complete, mut decoded) = (0, 0);
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let input = maybe_fix_checksum(&mut inputs.rng, input);
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        let (more, newly_decoded) = read_all(&runtime, &input);
        complete += more;
        decoded += newly_decoded;
    }
    assert!(
        complete > ROUNDS / 8 && decoded > ROUNDS / 50,
        "only {complete} complete frames, {decoded} decoded"
    );
}
