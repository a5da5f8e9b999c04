//! Frames that well-behaved clients do not send, or send rarely.

#[path = "../../../../../tests/fuzz/mutate.rs"]
mod mutate;

use crate::service::{Server, wait_until_idle, within_timeout};
use mutate::{Mutator, PrintInputOnPanic};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [
        &payload.len().to_be_bytes()[5..],
        &[kind, flags],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

/// A request header block with the invalid `:authority` that etcd's Go client 3.4 sends.
fn header_block(path: &str) -> Vec<u8> {
    let start = [0x83, 0x86, 0x04, path.len().to_le_bytes()[0]];
    [&start, path.as_bytes(), b"\x41\x0ahttp://a:1\x5f\x10application/grpc"].concat()
}

fn request_headers_frame(stream: u32, path: &str) -> Vec<u8> {
    frame(HEADERS, 4, stream, &header_block(path))
}

async fn connect(socket_bytes: usize) -> (Server, DuplexStream) {
    let (server, mut socket) = Server::start(socket_bytes);
    socket
        .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, b"")].concat())
        .await
        .expect("a preface");
    (server, socket)
}

/// Reads frames until the server goes quiet, and returns each one's type, stream id and payload.
async fn read_frames(socket: &mut DuplexStream) -> Vec<(u8, u32, Vec<u8>)> {
    let mut bytes = Vec::new();
    drop(tokio::time::timeout(Duration::from_secs(1), socket.read_to_end(&mut bytes)).await);
    let (mut rest, mut frames) = (&bytes[..], Vec::new());
    while let Some((&[high, middle, low, kind, _, stream @ ..], after_header)) = rest.split_first_chunk::<9>() {
        let payload;
        (payload, rest) = after_header.split_at(usize::from_be_bytes([0, 0, 0, 0, 0, high, middle, low]));
        frames.push((kind, u32::from_be_bytes(stream), payload.to_vec()));
    }
    frames
}

/// Reads frames and returns the payloads of those with the given type.
async fn read_payloads(socket: &mut DuplexStream, kind: u8) -> Vec<Vec<u8>> {
    let frames = read_frames(socket).await.into_iter();
    frames.filter(|frame| frame.0 == kind).map(|frame| frame.2).collect()
}

/// Builds the frames of a gRPC call that uses HTTP/2's optional features: padding, priority, CONTINUATION,
/// extension frames and trailers.
fn call_with_optional_features() -> Vec<u8> {
    let fields = header_block("/echo");
    let (first, second) = fields.split_at(5);
    [
        frame(2, 0, 9, &[0; 5]),
        frame(0xee, 0xff, 1, b"an extension"),
        frame(HEADERS, 0x28, 1, &[&[2, 0, 0, 0, 0, 0], first, &[0, 0]].concat()),
        frame(CONTINUATION, 0, 1, b""),
        frame(CONTINUATION, 4, 1, second),
        frame(DATA, 8, 1, b"\x03one\0\0\0"),
        frame(PING, 0, 0, b"12345678"),
        frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 9]),
        frame(DATA, 0, 1, b" two"),
        frame(HEADERS, 5, 1, b"\x00\x01a\x01b"),
    ]
    .concat()
}

#[tokio::test(start_paused = true)]
async fn padding_priority_and_trailers_are_parsed_at_any_chunk_size() {
    let bytes = [PREFACE, &call_with_optional_features()].concat();
    for size in 1..=bytes.len() {
        let (server, mut socket) = Server::start(1 << 16);
        for chunk in bytes.chunks(size) {
            socket.write_all(chunk).await.expect("a write");
            wait_until_idle().await;
        }
        assert_eq!(
            read_payloads(&mut socket, DATA).await.concat(),
            b"one two",
            "in chunks of {size}"
        );
        assert_eq!(server.live_call_count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn connection_error_sends_goaway_with_its_code() {
    let (protocol, flow_control, frame_size, compression, calm) = (1, 3, 6, 9, 11);
    // Pending calls to `/slow` make the server withhold connection WINDOW_UPDATEs.
    let pending = |stream| {
        [
            request_headers_frame(stream, "/slow"),
            frame(DATA, 1, stream, &[0; 16_384]),
        ]
        .concat()
    };
    let unfinished_headers = frame(HEADERS, 0, 1, b"");
    let cases = [
        (frame(DATA, 0, 0, b""), protocol),
        (frame(DATA, 0, 1, b""), protocol),
        (request_headers_frame(2, "/echo"), protocol),
        (frame(5, 4, 1, &[0; 4]), protocol),
        (frame(CONTINUATION, 4, 1, b""), protocol),
        (
            [unfinished_headers.clone(), request_headers_frame(3, "/echo")].concat(),
            protocol,
        ),
        (frame(HEADERS, 12, 1, b"\x05abc"), protocol),
        (frame(WINDOW_UPDATE, 0, 0, &[0; 4]), protocol),
        (frame(SETTINGS, 0, 0, &[0, 5, 0, 0, 0, 1]), protocol),
        (frame(SETTINGS, 0, 0, &[0, 4, 0x80, 0, 0, 0]), flow_control),
        (frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0xff, 0xff, 0xff]), flow_control),
        ((1..700).step_by(2).flat_map(pending).collect(), flow_control),
        (frame(SETTINGS, 0, 0, &[0; 5]), frame_size),
        (frame(PING, 0, 0, b"short"), frame_size),
        (frame(0xee, 0, 0, &[0; 16_385]), frame_size),
        (frame(HEADERS, 4, 1, b"\xff"), compression),
        (
            [unfinished_headers, frame(CONTINUATION, 0, 1, b"").repeat(20_000)].concat(),
            calm,
        ),
    ];
    for (number, (bytes, reason)) in cases.into_iter().enumerate() {
        let (server, mut socket) = connect(8 << 20).await;
        socket.write_all(&bytes).await.expect("a write");
        assert_eq!(read_payloads(&mut socket, GOAWAY).await[0][7], reason, "case {number}");
        assert!(within_timeout(server.task).await.expect("no panic").is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn stream_error_resets_only_that_stream() {
    let after_unread_call = |rest: Vec<u8>| [request_headers_frame(1, "/deaf"), rest].concat();
    let with = |more: &[u8]| frame(HEADERS, 4, 1, &[&header_block("/echo"), more].concat());
    let cases = [
        (frame(HEADERS, 4, 1, b"\x83\x86"), 1),
        (with(b"\x84"), 1),
        (with(b"\x00\x01A\x01b"), 1),
        (with(b"\x00\x01a\x01\n"), 1),
        (after_unread_call(request_headers_frame(1, "/echo")), 1),
        (
            after_unread_call(frame(WINDOW_UPDATE, 0, 1, &[0x7f, 0xff, 0xff, 0xff])),
            3,
        ),
        (after_unread_call(frame(DATA, 0, 1, &[0; 16_384]).repeat(40)), 3),
        (after_unread_call(frame(DATA, 1, 1, b"").repeat(2)), 5),
    ];
    for (number, (bytes, reason)) in cases.into_iter().enumerate() {
        let (server, mut socket) = connect(4 << 20).await;
        socket.write_all(&bytes).await.expect("a write");
        assert_eq!(
            read_payloads(&mut socket, RST_STREAM).await,
            [[0, 0, 0, reason]],
            "case {number}"
        );
        let next = [request_headers_frame(3, "/echo"), frame(DATA, 1, 3, b"next")].concat();
        socket.write_all(&next).await.expect("a write");
        assert_eq!(read_payloads(&mut socket, DATA).await, [b"next"], "case {number}");
        assert_eq!(server.live_call_count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_beyond_the_limit_are_refused_and_cancelled_ones_do_not_count() {
    let (server, mut socket) = connect(4 << 20).await;
    let streams = |first: u32, count| (first..).step_by(2).take(count);
    let cancelled = streams(1, 15_000).flat_map(|id| {
        [
            request_headers_frame(id, "/deaf"),
            frame(RST_STREAM, 0, id, &[0, 0, 0, 8]),
        ]
    });
    let kept = streams(30_001, 10_002).map(|id| request_headers_frame(id, "/deaf"));
    socket
        .write_all(&cancelled.chain(kept).collect::<Vec<_>>().concat())
        .await
        .expect("a write");
    assert_eq!(read_payloads(&mut socket, RST_STREAM).await, [[0, 0, 0, 7]; 2]);
    assert_eq!(server.live_call_count(), 10_000);
}

#[tokio::test(start_paused = true)]
async fn server_stops_reading_from_a_client_that_does_not_read() {
    let (_server, mut socket) = connect(1 << 16).await;
    let pings = frame(PING, 0, 0, b"12345678").repeat(100_000);
    let mut rest = &pings[..];
    let sent = tokio::time::timeout(Duration::from_secs(1), socket.write_all_buf(&mut rest)).await;
    let taken = pings.len() - rest.len();
    assert!(sent.is_err() && taken < 512 << 10, "{taken} bytes were taken");
    assert_eq!(read_payloads(&mut socket, PING).await.len(), taken / 17);
}

#[tokio::test(start_paused = true)]
async fn new_initial_window_applies_to_open_streams() {
    let (_server, mut socket) = connect(1 << 20).await;
    let initial = |bytes: u8| frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, bytes]);
    let granted = |bytes: u8| frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, bytes]);
    let steps = [
        ([initial(0), request_headers_frame(1, "/endless")].concat(), 0),
        (initial(100), 100),
        ([initial(40), granted(50)].concat(), 0),
        (granted(30), 20),
    ];
    for (bytes, expected) in steps {
        socket.write_all(&bytes).await.expect("a write");
        assert_eq!(read_payloads(&mut socket, DATA).await.concat().len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_input_does_not_panic() {
    let valid = [
        call_with_optional_features(),
        request_headers_frame(3, "/endless"),
        request_headers_frame(5, "/late"),
        frame(RST_STREAM, 0, 3, &[0; 4]),
    ]
    .concat();
    let rounds = if std::env::var_os("BERTH_TEST_FULL").is_some() {
        200_000
    } else {
        3_000
    };
    let mut broken = 0;
    for seed in 0..rounds {
        let (mut random, mut bytes) = (fastrand::Rng::with_seed(seed), valid.clone());
        for _ in 0..random.usize(1..4) {
            bytes[random.usize(..valid.len())] = [0, 1, 0x7f, 0xff, random.u8(..)][random.usize(..5)];
        }
        let (server, mut socket) = connect(1 << 20).await;
        socket.write_all(&bytes).await.expect("a write");
        socket.shutdown().await.expect("a shutdown");
        broken += u64::from(within_timeout(server.task).await.expect("no panic").is_err());
    }
    assert!(broken > rounds / 4 && broken < rounds, "{broken} of {rounds}");
}

fn headers_frame_with_timeout(stream: u32, path: &str) -> Vec<u8> {
    frame(
        HEADERS,
        4,
        stream,
        &[&header_block(path), &b"\x00\x0cgrpc-timeout\x051500m"[..]].concat(),
    )
}

#[tokio::test(start_paused = true)]
async fn a_call_is_dropped_at_its_deadline() {
    let (server, mut socket) = connect(1 << 20).await;
    socket
        .write_all(
            &[
                headers_frame_with_timeout(1, "/deaf"),
                headers_frame_with_timeout(3, "/echo"),
            ]
            .concat(),
        )
        .await
        .expect("a write");
    read_frames(&mut socket).await;
    assert_eq!(server.live_call_count(), 2);
    let ends = read_payloads(&mut socket, HEADERS).await;
    assert_eq!(
        String::from_utf8_lossy(&ends.concat())
            .matches("grpc-status\u{1}4")
            .count(),
        2
    );
    assert_eq!(server.live_call_count(), 0);
}

/// Mutates payloads inside well-formed frames, so that most inputs get past the framing layer.
#[tokio::test(start_paused = true)]
async fn fuzz_connection_sends_goaway_or_keeps_serving() {
    let dictionary: &[&[u8]] = &[
        b"\xbe",
        b"\x3f\xe1\x1f",
        b"\x7f\xff\xff\xff",
        b"\0\x04\0\0\0\0",
        b"99999999H",
    ];
    let payloads =
        ["/echo", "/slow", "/endless", "/metadata"].map(|path| headers_frame_with_timeout(1, path).split_off(9));
    let mut mutator = Mutator::new("http2", payloads.to_vec(), dictionary, 1 << 10);
    let mut survivors = 0;
    for round in 0..mutate::rounds(2_000) {
        let mut input = [
            request_headers_frame(1, "/echo"),
            headers_frame_with_timeout(3, "/slow"),
            request_headers_frame(5, "/late"),
        ]
        .concat();
        for _ in 0..=mutator.rng.below(6) {
            let (mut payload, rng) = (mutator.next(), &mut mutator.rng);
            let (kind, flags, streams, length) = *rng.pick(&[
                (DATA, 0, [1, 3], None),
                (HEADERS, 4, [7, 9], None),
                (RST_STREAM, 0, [1, 3], Some(4)),
                (SETTINGS, 0, [0, 0], Some(6)),
                (WINDOW_UPDATE, 0, [0, 1], Some(4)),
                (PING, 0, [0, 0], Some(8)),
            ]);
            payload.resize(length.unwrap_or(payload.len()), 0);
            let flags = flags | if rng.one_in(3) { rng.byte() } else { 0 };
            input.extend(frame(kind, flags, *rng.pick(&streams), &payload));
        }
        let _naming = PrintInputOnPanic { round, input: &input };
        let (server, mut socket) = connect(1 << 20).await;
        socket
            .write_all(&[&input[..], &frame(PING, 0, 0, b"the last")].concat())
            .await
            .expect("a write");
        socket.shutdown().await.expect("a shutdown");
        let is_valid = within_timeout(server.task).await.expect("no panic").is_ok();
        let frames = read_frames(&mut socket).await;
        assert!(frames.iter().any(|(kind, _, payload)| if is_valid {
            payload == b"the last"
        } else {
            *kind == GOAWAY
        }));
        survivors += u64::from(is_valid);
    }
    assert!(survivors > 0);
}
