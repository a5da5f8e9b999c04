//! Docker's multiplexed output stream: each frame is an 8-byte header followed by the payload.

use std::fmt;

/// Maximum payload that the decoder accepts. dockerd's frames are far smaller, so a larger one indicates a
/// corrupt stream.
pub const MAX_FRAME_PAYLOAD: usize = 16 * 1024 * 1024;

const HEADER_LEN: usize = 8;

/// The stream that a frame belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stream {
    /// Standard input (unused on the wire).
    Stdin,
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// A message from the daemon itself.
    System,
}

impl Stream {
    /// The stream's code, which is the first byte of a frame header.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Self::Stdin => 0,
            Self::Stdout => 1,
            Self::Stderr => 2,
            Self::System => 3,
        }
    }

    /// Parses the first byte of a frame header.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Self::Stdin),
            1 => Some(Self::Stdout),
            2 => Some(Self::Stderr),
            3 => Some(Self::System),
            _ => None,
        }
    }
}

/// One chunk of container output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The stream that the output was written to.
    pub stream: Stream,
    /// The container output that this frame carries.
    pub payload: Vec<u8>,
}

/// An error decoding a multiplexed stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FrameError {
    /// The header has an unknown stream code.
    UnknownStream(u8),
    /// The header's length exceeds [`MAX_FRAME_PAYLOAD`].
    TooLong(usize),
    /// The stream ended inside a frame.
    Truncated,
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownStream(code) => write!(f, "unknown stream {code} in a frame header"),
            Self::TooLong(length) => write!(f, "a frame of {length} bytes is over the limit"),
            Self::Truncated => write!(f, "the stream ended inside a frame"),
        }
    }
}

impl std::error::Error for FrameError {}

/// Builds a frame header. The length saturates at 32 bits; callers send much smaller chunks.
#[must_use]
pub fn frame_header(stream: Stream, length: usize) -> [u8; HEADER_LEN] {
    let length = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [stream.code(), 0, 0, 0, length[0], length[1], length[2], length[3]]
}

/// Appends one frame to `out`.
pub fn encode_frame(stream: Stream, payload: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&frame_header(stream, payload.len()));
    out.extend_from_slice(payload);
}

/// The number of leading bytes that form complete frames; the rest is a partial frame.
#[must_use]
pub fn whole_frames(bytes: &[u8]) -> usize {
    let mut end = 0;
    while let Some((header, rest)) = bytes[end..].split_first_chunk::<HEADER_LEN>() {
        let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]) as usize;
        if rest.len() < length {
            break;
        }
        end += HEADER_LEN + length;
    }
    end
}

/// Incrementally decodes frames from arbitrarily split input.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    buffer: Vec<u8>,
    read: usize,
}

impl FrameDecoder {
    /// A decoder at the start of a stream.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends received bytes to the buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.read);
        self.read = 0;
        self.buffer.extend_from_slice(bytes);
    }

    /// The next complete frame; `None` if more input is needed.
    ///
    /// # Errors
    /// If the header is invalid. Decoding cannot continue afterwards.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let rest = &self.buffer[self.read..];
        let Some((header, rest)) = rest.split_first_chunk::<HEADER_LEN>() else {
            return Ok(None);
        };
        let stream = Stream::from_code(header[0]).ok_or(FrameError::UnknownStream(header[0]))?;
        let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]) as usize;
        if length > MAX_FRAME_PAYLOAD {
            return Err(FrameError::TooLong(length));
        }
        let Some(payload) = rest.get(..length) else {
            return Ok(None);
        };
        let payload = payload.to_vec();
        self.read += HEADER_LEN + length;
        Ok(Some(Frame { stream, payload }))
    }

    /// Checks that the stream ended on a frame boundary.
    ///
    /// # Errors
    /// [`FrameError::Truncated`] if a partial frame remains.
    pub fn finish(&self) -> Result<(), FrameError> {
        if self.read == self.buffer.len() {
            Ok(())
        } else {
            Err(FrameError::Truncated)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_frames_split_at_any_offset() {
        let mut bytes = Vec::new();
        encode_frame(Stream::Stdout, b"hello\n", &mut bytes);
        encode_frame(Stream::Stderr, b"", &mut bytes);
        encode_frame(Stream::Stderr, b"oops", &mut bytes);
        for cut in 0..=bytes.len() {
            let whole = [14, 22, 34].into_iter().rfind(|end| *end <= cut);
            assert_eq!(whole_frames(&bytes[..cut]), whole.unwrap_or(0));
            let mut decoder = FrameDecoder::new();
            let mut decoded = Vec::new();
            for part in [&bytes[..cut], &bytes[cut..]] {
                decoder.push(part);
                while let Some(frame) = decoder.next_frame().expect("a frame") {
                    decoded.push((frame.stream, frame.payload));
                }
            }
            assert_eq!(decoder.finish(), Ok(()));
            let wanted = [
                (Stream::Stdout, &b"hello\n"[..]),
                (Stream::Stderr, b""),
                (Stream::Stderr, b"oops"),
            ];
            assert_eq!(decoded.len(), wanted.len());
            for ((stream, payload), (wanted_stream, wanted_payload)) in decoded.iter().zip(wanted) {
                assert_eq!((*stream, payload.as_slice()), (wanted_stream, wanted_payload));
            }
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let mut decoder = FrameDecoder::new();
        decoder.push(&[9, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(decoder.next_frame(), Err(FrameError::UnknownStream(9)));
        let mut decoder = FrameDecoder::new();
        decoder.push(&[1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]);
        assert_eq!(decoder.next_frame(), Err(FrameError::TooLong(0xffff_ffff)));
        let mut decoder = FrameDecoder::new();
        decoder.push(&[1, 0]);
        assert_eq!(decoder.next_frame(), Ok(None));
        assert_eq!(decoder.finish(), Err(FrameError::Truncated));
    }
}
