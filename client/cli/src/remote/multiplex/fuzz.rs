//! The fuzz target `ssh-streams`. Its input is what the other end of a session sends.
//!
//! - However the bytes are split into reads, each stream gets exactly its own frames, in order, and the session ends
//!   for the same reason.
//! - No credit raises a window above its size.
//! - A frame that is sent again has the same bytes.
//! - A stream's socket gets its data up to `End` or `Close`. All data is credited, and a closed stream is forgotten.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::{Api, KINDS, MAX_PAYLOAD_BYTES, Multiplexer, Stream, WINDOW_BYTES};

/// Each stream begins as if it had sent this much, so that credit has an effect.
const UNCREDITED_BYTES: usize = 1000;
/// Each relay needs a pair of sockets, so further streams are only compared.
const MAX_RELAYS: usize = 4;

// The protocol's numbers.
const OPEN_ENGINE: u8 = 0;
const OPEN_STORE: u8 = 1;
const DATA: u8 = 3;
const CREDIT: u8 = 4;
const END: u8 = 5;
const CLOSE: u8 = 6;

thread_local! {
    static RUNTIME: Runtime = {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        // libFuzzer's `main`, unlike Rust's, lets this signal end the process. The handler stays.
        drop(runtime.block_on(async { signal(SignalKind::pipe()) }));
        runtime
    };
}

#[derive(Debug, PartialEq, Eq)]
struct Frame {
    id: u32,
    kind: u8,
    payload: Vec<u8>,
}

/// What one stream has received.
#[derive(Debug, PartialEq, Eq)]
struct Received {
    id: u32,
    api: Api,
    frames: Vec<(u8, Vec<u8>)>,
    window: usize,
}

/// One end of a session that has read its whole input.
struct Session {
    multiplexer: Arc<Multiplexer>,
    sent: UnboundedReceiver<Vec<u8>>,
    streams: Vec<(Api, Stream)>,
    error: Option<ErrorKind>,
}

impl Session {
    async fn read(input: &[u8], bytes_per_read: usize) -> Self {
        let (outgoing, sent) = unbounded_channel();
        let multiplexer = Arc::new(Multiplexer {
            outgoing,
            inboxes: Mutex::default(),
        });

        let streams = RefCell::new(Vec::new());
        let accept = |api: Api, stream: Stream| {
            stream.window.forget_permits(UNCREDITED_BYTES);
            streams.borrow_mut().push((api, stream));
        };
        let (mut writer, reader) = tokio::io::duplex(bytes_per_read);
        let writing = async move { drop(writer.write_all(input).await) };
        let ((), result) = tokio::join!(writing, multiplexer.receive(reader, accept));

        Self {
            multiplexer,
            sent,
            streams: streams.into_inner(),
            error: result.err().map(|error| error.kind()),
        }
    }
}

/// Panics if the input breaks a property of the multiplexer.
pub fn check(input: &[u8]) {
    let (frames, error) = split(input);
    let expected = distribute(&frames);

    RUNTIME.with(|runtime| {
        runtime.block_on(async {
            for bytes_per_read in [3, input.len() + 1] {
                let mut session = Session::read(input, bytes_per_read).await;
                assert_eq!(session.error, error);
                check_sending(&mut session, &frames);
                assert_eq!(Vec::from_iter(session.streams.into_iter().map(drain)), expected);
            }
            check_relays(Session::read(input, input.len() + 1).await, &expected).await;
        });
    });
}

/// The complete frames, and the error with which the session must end.
fn split(mut bytes: &[u8]) -> (Vec<Frame>, Option<ErrorKind>) {
    let mut frames = Vec::new();
    while let Some((id, rest)) = bytes.split_first_chunk::<4>() {
        let Some((&[kind, length @ ..], rest)) = rest.split_first_chunk::<5>() else {
            return (frames, Some(ErrorKind::UnexpectedEof));
        };
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_PAYLOAD_BYTES {
            return (frames, Some(ErrorKind::InvalidData));
        }
        let Some((payload, rest)) = rest.split_at_checked(length) else {
            return (frames, Some(ErrorKind::UnexpectedEof));
        };

        frames.push(Frame {
            id: u32::from_be_bytes(*id),
            kind,
            payload: payload.to_vec(),
        });
        bytes = rest;
    }
    (frames, None)
}

/// Gives each frame to the stream that was last opened with its number.
fn distribute(frames: &[Frame]) -> Vec<Received> {
    let mut streams: Vec<Received> = Vec::new();
    for Frame { id, kind, payload } in frames {
        match (*kind, streams.iter_mut().rfind(|stream| stream.id == *id)) {
            (OPEN_ENGINE | OPEN_STORE, _) => streams.push(Received {
                id: *id,
                api: if *kind == OPEN_STORE { Api::Store } else { Api::Engine },
                frames: Vec::new(),
                window: WINDOW_BYTES - UNCREDITED_BYTES,
            }),
            (CREDIT, Some(stream)) => {
                let bytes = payload[..].try_into().map_or(0, u32::from_be_bytes) as usize;
                stream.window = stream.window.saturating_add(bytes).min(WINDOW_BYTES);
            }
            (..=CLOSE, Some(stream)) => stream.frames.push((*kind, payload.clone())),
            _ => {}
        }
    }
    streams
}

fn drain((api, mut stream): (Api, Stream)) -> Received {
    let frames = std::iter::from_fn(|| stream.frames.try_recv().ok());
    let frames = frames.map(|(kind, payload)| (kind as u8, payload)).collect();
    Received {
        id: stream.id,
        api,
        frames,
        window: stream.window.available_permits(),
    }
}

fn take_sent(sent: &mut UnboundedReceiver<Vec<u8>>) -> Vec<Frame> {
    let bytes = Vec::from_iter(std::iter::from_fn(|| sent.try_recv().ok())).concat();
    let (frames, error) = split(&bytes);
    assert_eq!(error, None);
    frames
}

fn check_sending(session: &mut Session, frames: &[Frame]) {
    let known = Vec::from_iter(frames.iter().filter(|frame| frame.kind <= CLOSE));
    for Frame { id, kind, payload } in &known {
        session.multiplexer.send(*id, KINDS[usize::from(*kind)], payload);
    }
    assert_eq!(Vec::from_iter(&take_sent(&mut session.sent)), known);
}

async fn check_relays(mut session: Session, expected: &[Received]) {
    // A relay then ends after its last frame.
    for inbox in session.multiplexer.inboxes().values_mut() {
        inbox.frames = unbounded_channel().0;
    }

    for ((_, stream), Received { id, frames, .. }) in session.streams.into_iter().zip(expected).take(MAX_RELAYS) {
        let (ours, mut theirs) = UnixStream::pair().expect("a pair of sockets");
        let mut output = Vec::new();
        let ((), read) = tokio::join!(stream.relay(ours), theirs.read_to_end(&mut output));
        read.expect("a readable socket");

        let data_before = |last: &'static [u8]| {
            let open = frames.iter().take_while(move |(kind, _)| !last.contains(kind));
            open.filter(|(kind, _)| *kind == DATA).map(|(_, payload)| &payload[..])
        };
        assert_eq!(output, Vec::from_iter(data_before(&[END, CLOSE])).concat());

        let frame = |kind, payload| Frame { id: *id, kind, payload };
        let lengths = data_before(&[CLOSE]).map(|payload| u32::try_from(payload.len()).expect("a short payload"));
        let credits = lengths.map(|length| frame(CREDIT, length.to_be_bytes().to_vec()));
        let responses = Vec::from_iter(credits.chain([frame(CLOSE, Vec::new())]));
        assert_eq!(take_sent(&mut session.sent), responses);
        assert!(!session.multiplexer.inboxes().contains_key(id));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("ssh-streams", 15_000, super::check);
    }
}
