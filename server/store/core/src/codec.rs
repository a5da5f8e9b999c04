//! Encoding primitives shared by commands and snapshots: varints and length-prefixed byte strings.

use crate::key::{Key, KeyError};
use berth_etcd3::{Bytes, Message};

/// A decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The input ends in the middle of a field.
    #[error("unexpected end of input")]
    Truncated,
    /// The input continues after the last field.
    #[error("{bytes} bytes too many")]
    Trailing {
        /// The number of unexpected bytes left after decoding.
        bytes: usize,
    },
    /// The input exceeds the size limit.
    #[error("{bytes} bytes are more than {limit}")]
    TooLarge {
        /// Size of the oversized input, in bytes.
        bytes: usize,
        /// The size limit that was exceeded, in bytes.
        limit: usize,
    },
    /// The input has an unknown format version, probably because a newer Berth release wrote it.
    #[error("unknown format version {version}")]
    Version {
        /// The unsupported format version found in the input.
        version: u64,
    },
    /// An unknown record tag.
    #[error("unknown tag {tag}")]
    Tag {
        /// The unrecognized record type tag found in the input.
        tag: u8,
    },
    /// Unknown flag bits are set.
    #[error("unknown flags {flags:#x}")]
    Flags {
        /// The decoded flags byte, including the unknown bits.
        flags: u8,
    },
    /// An encoded integer does not fit in 64 bits.
    #[error("number out of range")]
    Number,
    /// Text that is not UTF-8.
    #[error("text is not UTF-8")]
    Text,
    /// Not a protobuf message of the expected type.
    #[error("a message cannot be read")]
    Message,
    /// The decoded bytes are not a valid v2 key.
    #[error(transparent)]
    Key(#[from] KeyError),
}

#[derive(Debug, Default)]
pub(crate) struct Writer(Vec<u8>);

impl Writer {
    pub(crate) fn with_capacity(bytes: usize) -> Writer {
        Writer(Vec::with_capacity(bytes))
    }

    pub(crate) fn byte(&mut self, byte: u8) {
        self.0.push(byte);
    }

    /// Writes an LEB128 varint: seven bits per byte, lowest first, with the top bit set if more follow.
    pub(crate) fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.0.push(number.to_le_bytes()[0]);
    }

    pub(crate) fn write_i64(&mut self, number: i64) {
        self.varint(number.cast_unsigned());
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The underlying buffer, for use by other encoders.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// The unread bytes, and the buffer that they lie in, if it can be shared.
pub(crate) struct Reader<'a>(&'a [u8], Option<&'a Bytes>);

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader(bytes, None)
    }

    /// Reads a part of `buffer`.
    pub(crate) fn within(buffer: &'a Bytes, part: &'a [u8]) -> Reader<'a> {
        Reader(part, Some(buffer))
    }

    /// Decodes a protobuf message without copying its fields. They keep the buffer alive, so must not be stored.
    pub(crate) fn transient_message<M: Message + Default>(&mut self) -> Result<M, CodecError> {
        let bytes = self.bytes()?;
        let message = match self.1 {
            Some(buffer) => M::decode(buffer.slice_ref(bytes)),
            None => M::decode(bytes),
        };
        message.map_err(|_| CodecError::Message)
    }

    pub(crate) fn remaining(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn byte(&mut self) -> Result<u8, CodecError> {
        let (first, rest) = self.0.split_first().ok_or(CodecError::Truncated)?;
        self.0 = rest;
        Ok(*first)
    }

    pub(crate) fn varint(&mut self) -> Result<u64, CodecError> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                break;
            }
            number |= bits << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(CodecError::Number)
    }

    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], CodecError> {
        let length = usize::try_from(self.varint()?).map_err(|_| CodecError::Number)?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or(CodecError::Truncated)?;
        self.0 = rest;
        Ok(bytes)
    }

    pub(crate) fn read_i64(&mut self) -> Result<i64, CodecError> {
        self.varint().map(u64::cast_signed)
    }

    pub(crate) fn read_string(&mut self) -> Result<String, CodecError> {
        let text = str::from_utf8(self.bytes()?).map_err(|_| CodecError::Text)?;
        Ok(text.to_owned())
    }

    pub(crate) fn key(&mut self) -> Result<Key, CodecError> {
        Ok(Key::from_canonical(self.bytes()?)?)
    }

    /// Reads a flags byte, rejecting bits outside `known`.
    pub(crate) fn flags(&mut self, known: u8) -> Result<u8, CodecError> {
        let flags = self.byte()?;
        if flags & !known != 0 {
            return Err(CodecError::Flags { flags });
        }
        Ok(flags)
    }

    pub(crate) fn require_end_of_input(&self) -> Result<(), CodecError> {
        match self.0.len() {
            0 => Ok(()),
            bytes => Err(CodecError::Trailing { bytes }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CodecError, Reader, Writer};

    #[test]
    fn varints_round_trip_and_invalid_ones_are_rejected() {
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::MAX >> 1, u64::MAX] {
            let mut out = Writer::default();
            out.varint(number);
            let bytes = out.finish();
            let mut from = Reader::new(&bytes);
            assert_eq!(from.varint(), Ok(number));
            assert_eq!(from.require_end_of_input(), Ok(()));
        }
        assert_eq!(Reader::new(&[0xff; 10]).varint(), Err(CodecError::Number));
        assert_eq!(Reader::new(&[0x80]).varint(), Err(CodecError::Truncated));
    }
}
