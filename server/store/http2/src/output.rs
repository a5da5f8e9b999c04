//! The buffer of outgoing frames.

use crate::frame::{ErrorCode, FRAME_HEADER_BYTES, MAX_PAYLOAD, flag, kind};
use crate::headers::CONTENT_TYPE;
use crate::hpack::{self, LiteralIndexing};
use berth_grpc::Status;
use http::HeaderMap;

/// gRPC calls may add response data until the output buffer holds this many bytes.
const MAX_RESPONSE_BUFFER_BYTES: usize = 128 << 10;
/// Output buffer size at which the server stops reading from the client. Otherwise a flood of PINGs could
/// queue ACKs without limit.
const MAX_BUFFER_BYTES: usize = 2 * MAX_RESPONSE_BUFFER_BYTES;
/// Maximum output buffer capacity, in bytes, that an idle connection keeps. A larger buffer is freed.
const MAX_IDLE_CAPACITY: usize = 4 << 10;

/// HPACK encodings of `:status: 200`, a table size update to zero, and the newest dynamic table entry.
const HPACK_STATUS_200: u8 = 0x80 | 8;
const HPACK_TABLE_SIZE_ZERO: u8 = 0x20;
const HPACK_NEWEST_ENTRY: u8 = 0x80 | 62;

/// The contents of the client's HPACK dynamic table. The server adds only two fields, which all responses share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PeerTableState {
    #[default]
    Empty,
    ContentType,
    /// The client's HPACK dynamic table holds `content-type` and, as the newer entry, `grpc-status: 0`.
    Both,
    /// The client reduced its HPACK table size limit, and the server has yet to send the size update that
    /// disables the dynamic table.
    Shrunk,
    Unused,
}

#[derive(Debug, Default)]
pub(crate) struct OutputBuffer {
    bytes: Vec<u8>,
    /// The number of buffered bytes already written to the socket.
    sent: usize,
    peer_table: PeerTableState,
    /// Scratch buffer for building a header block.
    block: Vec<u8>,
}

impl OutputBuffer {
    pub(crate) fn unsent_data(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }

    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Records that `count` bytes were written to the socket.
    pub(crate) fn advance(&mut self, count: usize) {
        self.sent += count;
        if self.sent == self.bytes.len() {
            self.sent = 0;
            self.bytes.clear();
        }
    }

    /// Frees a large, empty buffer when the connection goes idle.
    pub(crate) fn shrink_if_idle(&mut self) {
        if self.bytes.is_empty() && self.bytes.capacity() > MAX_IDLE_CAPACITY {
            self.bytes = Vec::new();
        }
    }

    /// The remaining buffer space for response data.
    pub(crate) fn free_space(&self) -> usize {
        MAX_RESPONSE_BUFFER_BYTES.saturating_sub(self.bytes.len())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes.len() >= MAX_BUFFER_BYTES
    }

    pub(crate) fn write_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let [.., high, middle, low] = payload.len().to_be_bytes();
        let [a, b, c, d] = stream.to_be_bytes();
        self.bytes
            .extend_from_slice(&[high, middle, low, kind, flags, a, b, c, d]);
        self.bytes.extend_from_slice(payload);
    }

    pub(crate) fn send_data(&mut self, stream: u32, data: &[u8]) {
        self.bytes
            .reserve(data.len() + FRAME_HEADER_BYTES * (data.len() / MAX_PAYLOAD + 1));
        for payload in data.chunks(MAX_PAYLOAD) {
            self.write_frame(kind::DATA, 0, stream, payload);
        }
    }

    pub(crate) fn send_rst_stream(&mut self, stream: u32, reason: ErrorCode) {
        self.write_frame(kind::RST_STREAM, 0, stream, &(reason as u32).to_be_bytes());
    }

    /// Sends a WINDOW_UPDATE for a stream, or for the connection if `stream` is 0.
    pub(crate) fn send_window_update(&mut self, stream: u32, bytes: u32) {
        self.write_frame(kind::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
    }

    pub(crate) fn send_goaway(&mut self, last_stream: u32, reason: ErrorCode, text: &str) {
        let payload = [
            &last_stream.to_be_bytes(),
            &(reason as u32).to_be_bytes(),
            text.as_bytes(),
        ];
        self.write_frame(kind::GOAWAY, 0, 0, &payload.concat());
    }

    /// Stops using the dynamic table, because the client set its size below the HPACK default.
    pub(crate) fn disable_dynamic_table(&mut self) {
        self.peer_table = PeerTableState::Shrunk;
    }

    /// Sends the response headers that precede the messages.
    pub(crate) fn send_headers(&mut self, stream: u32) {
        self.send_header_block(stream, 0, OutputBuffer::add_response_headers);
    }

    /// Ends a response by sending the trailers with its gRPC status.
    pub(crate) fn send_trailers(&mut self, stream: u32, end: Result<(), Status>) {
        self.send_header_block(stream, flag::END_STREAM, |output| match (end, output.peer_table) {
            (Ok(()), PeerTableState::Both) => output.block.push(HPACK_NEWEST_ENTRY),
            (Ok(()), PeerTableState::ContentType) => {
                hpack::encode(LiteralIndexing::Indexed, b"grpc-status", b"0", &mut output.block);
                output.peer_table = PeerTableState::Both;
            }
            (end, _) => output.add_status(end),
        });
    }

    /// Sends a trailers-only response, which has a status and no messages.
    pub(crate) fn send_trailers_only(&mut self, stream: u32, status: Status) {
        self.send_header_block(stream, flag::END_STREAM, |output| {
            output.add_response_headers();
            output.add_status(Err(status));
        });
    }

    fn add_response_headers(&mut self) {
        self.block.push(HPACK_STATUS_200);
        let literal = match self.peer_table {
            PeerTableState::ContentType => return self.block.push(HPACK_NEWEST_ENTRY),
            PeerTableState::Both => return self.block.push(HPACK_NEWEST_ENTRY + 1),
            PeerTableState::Shrunk | PeerTableState::Unused => LiteralIndexing::NotIndexed,
            PeerTableState::Empty => {
                self.peer_table = PeerTableState::ContentType;
                LiteralIndexing::Indexed
            }
        };
        hpack::encode(literal, b"content-type", CONTENT_TYPE, &mut self.block);
    }

    fn add_status(&mut self, result: Result<(), Status>) {
        let mut fields = HeaderMap::new();
        berth_grpc::write_status(result, &mut fields);
        for (name, value) in &fields {
            hpack::encode(
                LiteralIndexing::NotIndexed,
                name.as_ref(),
                value.as_bytes(),
                &mut self.block,
            );
        }
    }

    /// Sends a header block as a HEADERS frame and any CONTINUATION frames needed.
    fn send_header_block(&mut self, stream: u32, flags: u8, add: impl FnOnce(&mut OutputBuffer)) {
        self.block.clear();
        if self.peer_table == PeerTableState::Shrunk {
            self.peer_table = PeerTableState::Unused;
            self.block.push(HPACK_TABLE_SIZE_ZERO);
        }
        add(self);
        let block = std::mem::take(&mut self.block);
        let (mut kind, mut flags, mut rest) = (kind::HEADERS, flags, &block[..]);
        while rest.len() > MAX_PAYLOAD {
            self.write_frame(kind, flags, stream, &rest[..MAX_PAYLOAD]);
            (kind, flags, rest) = (kind::CONTINUATION, 0, &rest[MAX_PAYLOAD..]);
        }
        self.write_frame(kind, flags | flag::END_HEADERS, stream, rest);
        self.block = block;
    }
}
