//! HTTP/2 frames and protocol constants (RFC 9113, 4.1, 6 and 7).

/// The client connection preface.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Frame header size: length (3 bytes), type, flags and stream id (4 bytes).
pub(crate) const FRAME_HEADER_BYTES: usize = 9;
/// Maximum frame payload in both directions; every peer must accept this size.
pub(crate) const MAX_PAYLOAD: usize = 16 << 10;

/// The default flow-control window of a connection or stream.
pub(crate) const DEFAULT_WINDOW: u32 = 65_535;
/// The maximum window size and the maximum stream id.
pub(crate) const MAX_31_BITS: u32 = u32::MAX >> 1;

pub(crate) mod kind {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const PRIORITY: u8 = 2;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PUSH_PROMISE: u8 = 5;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
    pub(crate) const CONTINUATION: u8 = 9;
}

pub(crate) mod flag {
    pub(crate) const ACK: u8 = 1;
    pub(crate) const END_STREAM: u8 = 1;
    pub(crate) const END_HEADERS: u8 = 4;
    pub(crate) const PADDED: u8 = 8;
    pub(crate) const PRIORITY: u8 = 0x20;
}

pub(crate) mod setting {
    pub(crate) const HEADER_TABLE_SIZE: u16 = 1;
    pub(crate) const ENABLE_PUSH: u16 = 2;
    pub(crate) const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub(crate) const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(crate) const MAX_FRAME_SIZE: u16 = 5;
    pub(crate) const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// An HTTP/2 error code for RST_STREAM or GOAWAY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    NoError = 0,
    Protocol = 1,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    RefusedStream = 7,
    Compression = 9,
    EnhanceYourCalm = 11,
    Http11Required = 13,
}

/// A protocol violation by the client, which closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct ProtocolViolation {
    pub(crate) reason: ErrorCode,
    pub(crate) text: &'static str,
}

impl ErrorCode {
    pub(crate) const fn violation(self, text: &'static str) -> ProtocolViolation {
        ProtocolViolation { reason: self, text }
    }
}

const FRAME_LENGTH_ERROR: ProtocolViolation =
    ErrorCode::FrameSize.violation("a frame has the wrong length for its type");

#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses and consumes the first frame in `bytes`, if it is complete.
    pub(crate) fn parse(bytes: &mut &'a [u8]) -> Result<Option<Frame<'a>>, ProtocolViolation> {
        let Some((&[high, middle, low, kind, flags, stream @ ..], rest)) =
            bytes.split_first_chunk::<FRAME_HEADER_BYTES>()
        else {
            return Ok(None);
        };
        let length = usize::from_be_bytes([0, 0, 0, 0, 0, high, middle, low]);
        if length > MAX_PAYLOAD {
            return Err(ErrorCode::FrameSize.violation("a frame exceeds 16 KiB"));
        }
        let Some((payload, rest)) = rest.split_at_checked(length) else {
            return Ok(None);
        };
        *bytes = rest;
        Ok(Some(Frame {
            kind,
            flags,
            stream: read_u31(stream),
            payload,
        }))
    }

    pub(crate) fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The payload of a fixed-length frame type.
    pub(crate) fn fixed_payload<const N: usize>(&self) -> Result<[u8; N], ProtocolViolation> {
        self.payload.try_into().map_err(|_| FRAME_LENGTH_ERROR)
    }

    /// Parses the payload of a SETTINGS frame into `(identifier, value)` pairs.
    pub(crate) fn settings(&self) -> Result<impl Iterator<Item = (u16, u32)>, ProtocolViolation> {
        let (settings, []) = self.payload.as_chunks::<6>() else {
            return Err(FRAME_LENGTH_ERROR);
        };
        let read = |&[high, low, value @ ..]: &[u8; 6]| (u16::from_be_bytes([high, low]), u32::from_be_bytes(value));
        Ok(settings.iter().map(read))
    }

    /// The payload of DATA or HEADERS, without padding and priority.
    pub(crate) fn unpadded_payload(&self) -> Result<&'a [u8], ProtocolViolation> {
        let mut content = self.payload;
        let mut padding = 0;
        if self.has_flag(flag::PADDED) {
            padding = usize::from(*content.split_off_first().ok_or(FRAME_LENGTH_ERROR)?);
        }
        if self.kind == kind::HEADERS && self.has_flag(flag::PRIORITY) {
            content.split_off(..5).ok_or(FRAME_LENGTH_ERROR)?;
        }
        let length = content.len().checked_sub(padding);
        Ok(&content[..length.ok_or(ErrorCode::Protocol.violation("a frame is shorter than its padding"))?])
    }
}

/// Reads a big-endian 31-bit integer, ignoring the reserved top bit.
pub(crate) fn read_u31(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & MAX_31_BITS
}
