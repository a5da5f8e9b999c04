//! The frames that wait for the socket.

use crate::frame::{HEAD_BYTES, MAX_PAYLOAD, Reason, flag, kind};
use crate::head::CONTENT_TYPE;
use crate::hpack::{self, Literal};
use berth_grpc::Status;
use http::HeaderMap;

/// Calls add their answers until this much waits.
const ANSWER_BYTES: usize = 128 << 10;
/// With this much the client is not read any more: each of its pings would add an answer.
const MAX_BYTES: usize = 2 * ANSWER_BYTES;
/// A larger buffer is given back when it is empty.
const IDLE_BYTES: usize = 4 << 10;

/// In HPACK: `:status: 200`, a table without room, and the first entry of a dynamic table.
const STATUS_200: u8 = 0x80 | 8;
const NO_TABLE: u8 = 0x20;
const NEWEST: u8 = 0x80 | 62;

/// What the client's table holds. Only two fields ever enter it, which all answers have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Known {
    #[default]
    Nothing,
    ContentType,
    /// `grpc-status: 0` too, as the newer one.
    Both,
    /// The client has made its table smaller, and waits to hear that it is not used any more.
    Shrunk,
    Unused,
}

#[derive(Debug, Default)]
pub(crate) struct Output {
    bytes: Vec<u8>,
    /// How many of them the socket has taken.
    sent: usize,
    known: Known,
    /// Where a block of fields is put together.
    block: Vec<u8>,
}

impl Output {
    pub(crate) fn unsent(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }

    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// The socket has taken some bytes.
    pub(crate) fn advance(&mut self, count: usize) {
        self.sent += count;
        if self.sent == self.bytes.len() {
            self.sent = 0;
            self.bytes.clear();
        }
    }

    /// Nothing is about to be sent.
    pub(crate) fn rest(&mut self) {
        if self.bytes.is_empty() && self.bytes.capacity() > IDLE_BYTES {
            self.bytes = Vec::new();
        }
    }

    /// How many more bytes of answers it takes.
    pub(crate) fn room(&self) -> usize {
        ANSWER_BYTES.saturating_sub(self.bytes.len())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes.len() >= MAX_BYTES
    }

    pub(crate) fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let [.., high, middle, low] = payload.len().to_be_bytes();
        let [a, b, c, d] = stream.to_be_bytes();
        self.bytes
            .extend_from_slice(&[high, middle, low, kind, flags, a, b, c, d]);
        self.bytes.extend_from_slice(payload);
    }

    pub(crate) fn data(&mut self, stream: u32, data: &[u8]) {
        self.bytes
            .reserve(data.len() + HEAD_BYTES * (data.len() / MAX_PAYLOAD + 1));
        for payload in data.chunks(MAX_PAYLOAD) {
            self.frame(kind::DATA, 0, stream, payload);
        }
    }

    pub(crate) fn reset(&mut self, stream: u32, reason: Reason) {
        self.frame(kind::RST_STREAM, 0, stream, &(reason as u32).to_be_bytes());
    }

    /// Lets the client send more on a stream, or with 0 on the connection.
    pub(crate) fn widen(&mut self, stream: u32, bytes: u32) {
        self.frame(kind::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
    }

    pub(crate) fn go_away(&mut self, last_stream: u32, reason: Reason, text: &str) {
        let payload = [
            &last_stream.to_be_bytes(),
            &(reason as u32).to_be_bytes(),
            text.as_bytes(),
        ];
        self.frame(kind::GOAWAY, 0, 0, &payload.concat());
    }

    /// The client has less room for its table than HPACK begins with.
    pub(crate) fn give_up_table(&mut self) {
        self.known = Known::Shrunk;
    }

    /// The head of an answer with messages.
    pub(crate) fn begin(&mut self, stream: u32) {
        self.fields(stream, 0, Output::add_head);
    }

    /// The trailers of an answer with messages.
    pub(crate) fn end(&mut self, stream: u32, end: Result<(), Status>) {
        self.fields(stream, flag::END_STREAM, |output| match (end, output.known) {
            (Ok(()), Known::Both) => output.block.push(NEWEST),
            (Ok(()), Known::ContentType) => {
                hpack::encode(Literal::Kept, b"grpc-status", b"0", &mut output.block);
                output.known = Known::Both;
            }
            (end, _) => output.add_status(end),
        });
    }

    /// An answer without messages has its status in its head.
    pub(crate) fn fail(&mut self, stream: u32, status: Status) {
        self.fields(stream, flag::END_STREAM, |output| {
            output.add_head();
            output.add_status(Err(status));
        });
    }

    fn add_head(&mut self) {
        self.block.push(STATUS_200);
        let literal = match self.known {
            Known::ContentType => return self.block.push(NEWEST),
            Known::Both => return self.block.push(NEWEST + 1),
            Known::Shrunk | Known::Unused => Literal::Passing,
            Known::Nothing => {
                self.known = Known::ContentType;
                Literal::Kept
            }
        };
        hpack::encode(literal, b"content-type", CONTENT_TYPE, &mut self.block);
    }

    fn add_status(&mut self, end: Result<(), Status>) {
        let mut fields = HeaderMap::new();
        berth_grpc::write_end(end, &mut fields);
        for (name, value) in &fields {
            hpack::encode(Literal::Passing, name.as_ref(), value.as_bytes(), &mut self.block);
        }
    }

    /// Sends a block of fields, in as many frames as it needs.
    fn fields(&mut self, stream: u32, flags: u8, add: impl FnOnce(&mut Output)) {
        self.block.clear();
        if self.known == Known::Shrunk {
            self.known = Known::Unused;
            self.block.push(NO_TABLE);
        }
        add(self);
        let block = std::mem::take(&mut self.block);
        let (mut kind, mut flags, mut rest) = (kind::HEADERS, flags, &block[..]);
        while rest.len() > MAX_PAYLOAD {
            self.frame(kind, flags, stream, &rest[..MAX_PAYLOAD]);
            (kind, flags, rest) = (kind::CONTINUATION, 0, &rest[MAX_PAYLOAD..]);
        }
        self.frame(kind, flags | flag::END_HEADERS, stream, rest);
        self.block = block;
    }
}
