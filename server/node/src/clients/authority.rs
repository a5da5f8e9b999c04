//! Lets in the calls of etcd's Go client whose `:authority` is none.
//!
//! Release 3.4 sends the whole URL of the member there when it asks for a status, a defragmentation or a snapshot, and 3.5.0
//! sends `#initially=[…]` with every call. Go's server takes that; h2 resets the stream before any handler sees it. No call
//! needs the field, so it gets another name on its way from the socket to h2.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The bytes with which a client begins, before its first frame (RFC 9113, 3.4).
const PREFACE: usize = 24;
/// A frame begins with three bytes of length, its type, its flags and four bytes for its stream (RFC 9113, 4.1).
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
/// The flags PADDED and PRIORITY, which put bytes before the fields. Go sets neither.
const SHIFTING: u8 = 0x28;
/// So much of a frame is looked at; a field behind that keeps its name. The longest path of a method has 50 bytes.
const LOOKED_AT: usize = 128;

/// The first byte of a field that enters the table under a name of the static table (RFC 7541, 6.2.1): `:authority`, and
/// `set-cookie`. Both names have ten letters, so the tables of client and server stay the same size.
const AUTHORITY: u8 = 0x40 | 1;
const SET_COOKIE: u8 = 0x40 | 55;
/// No pseudo-header may follow an ordinary one, so only the last of the four can become one. Go has `:authority` there.
const FIELDS_BEFORE: usize = 3;

/// A client's connection, from its preface on.
#[derive(Debug)]
pub(super) struct WithoutAuthority<S> {
    socket: S,
    frames: Frames,
}

impl<S> WithoutAuthority<S> {
    pub(super) fn new(socket: S) -> WithoutAuthority<S> {
        let frames = Frames {
            passing: PREFACE,
            beginning: Vec::new(),
        };
        WithoutAuthority { socket, frames }
    }
}

/// Where the stream stands among its frames.
#[derive(Debug)]
struct Frames {
    /// Bytes until the next frame.
    passing: usize,
    /// What has come of a frame that is still being looked at.
    beginning: Vec<u8>,
}

impl Frames {
    /// Renames the fields in the next bytes of the stream, wherever it was cut. Nothing is held back.
    fn rename(&mut self, mut bytes: &mut [u8]) {
        while self.passing < bytes.len() {
            bytes = &mut bytes[std::mem::take(&mut self.passing)..];
            let earlier = self.beginning.len();
            self.beginning
                .extend_from_slice(&bytes[..bytes.len().min(LOOKED_AT - earlier)]);
            let Some(&[high, middle, low, kind, flags, ..]) = self.beginning.first_chunk::<FRAME_HEAD>()
            else {
                return;
            };
            let length = FRAME_HEAD + (usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low));
            self.beginning.truncate(length);
            if kind == HEADERS && flags & SHIFTING == 0 {
                match last_pseudo_header(&self.beginning) {
                    // An earlier look would have found it among the earlier bytes.
                    Some(at) if self.beginning[at] == AUTHORITY => bytes[at - earlier] = SET_COOKIE,
                    None if self.beginning.len() < length.min(LOOKED_AT) => return,
                    Some(_) | None => {}
                }
            }
            self.passing = length - earlier;
            self.beginning.clear();
        }
        self.passing -= bytes.len();
    }
}

/// Where the fourth field of a HEADERS frame begins, if it does in these bytes.
fn last_pseudo_header(frame: &[u8]) -> Option<usize> {
    let (mut at, mut fields) = (FRAME_HEAD, 0);
    while fields < FIELDS_BEFORE {
        let (index_bits, is_literal) = match frame.get(at)?.leading_zeros() {
            0 => (7, false),
            1 => (6, true),
            // A new size of the table is no field.
            2 => {
                integer(frame, &mut at, 5)?;
                continue;
            }
            _ => (4, true),
        };
        let is_named = integer(frame, &mut at, index_bits)? == 0;
        for _ in 0..usize::from(is_literal) + usize::from(is_named) {
            let length = integer(frame, &mut at, 7)?;
            at += length;
        }
        fields += 1;
    }
    (at < frame.len()).then_some(at)
}

/// Reads a number that begins in the low `bits` of a byte (RFC 7541, 5.1). None if it is cut off or has more than 21 bits.
fn integer(frame: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || {
        frame
            .get(*at)
            .map(|byte| usize::from(*byte))
            .inspect(|_| *at += 1)
    };
    let most = (1 << bits) - 1;
    let mut number = next()? & most;
    if number < most {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

impl<S: AsyncRead + Unpin> AsyncRead for WithoutAuthority<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        self.frames.rename(&mut buffer.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WithoutAuthority<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::{HEADERS, WithoutAuthority};

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// A connection in which the fields that have to be renamed begin with `name`.
    fn connection(name: u8) -> Vec<u8> {
        let first = [&b"\x83\x86\x44\x05/path"[..], &[name], b"\x0ahttp://a:1"].concat();
        let resized = [&b"\x3f\xe1\x1f\x83\x86\x00\x05:path\x01A"[..], &[name], b"\x01a"].concat();
        let lookalike = b"\x83\x86\xbf\x41\x01a";
        let long_path = [&b"\x83\x86\x04\x7f\x49"[..], &[b'A'; 200], b"\x41\x01a"].concat();
        [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(4, 0, b""),
            frame(HEADERS, 4, &first),
            frame(0, 0, &frame(HEADERS, 4, lookalike).repeat(30)),
            frame(HEADERS, 4, b"\x83\x86\x41\x01a\xbf"),
            frame(HEADERS, 0x24, lookalike),
            frame(HEADERS, 4, b"\x83\x86\xbf"),
            frame(HEADERS, 4, &long_path),
            frame(HEADERS, 4, &[0xff; 20]),
            frame(HEADERS, 4, &resized),
        ]
        .concat()
    }

    #[test]
    fn only_an_authority_in_the_fourth_place_is_renamed_wherever_the_stream_is_cut() {
        let (sent, expected) = (connection(0x41), connection(0x77));
        for size in 1..=sent.len() {
            let (mut bytes, mut frames) = (sent.clone(), WithoutAuthority::new(()).frames);
            bytes.chunks_mut(size).for_each(|piece| frames.rename(piece));
            assert_eq!(bytes, expected, "in pieces of {size}");
        }
    }

    #[test]
    fn damaged_frames_pass_with_nothing_else_changed() {
        let sound = connection(0x41);
        for (at, damage) in (0..sound.len()).flat_map(|at| [0, 0x41, 0x7f, 0xff].map(|damage| (at, damage))) {
            let mut sent = sound.clone();
            sent[at] = damage;
            let (mut bytes, mut frames) = (sent.clone(), WithoutAuthority::new(()).frames);
            bytes
                .chunks_mut(1 + at % 13)
                .for_each(|piece| frames.rename(piece));
            let mut pairs = sent.into_iter().zip(bytes);
            assert!(
                pairs.all(|pair| pair.0 == pair.1 || pair == (0x41, 0x77)),
                "{damage} at {at}"
            );
        }
    }
}
