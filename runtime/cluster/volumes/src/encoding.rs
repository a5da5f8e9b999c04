//! The fields of frames and digests: 64-bit big-endian numbers, and byte strings that start with their length.

use std::io;

pub(crate) fn protocol_error(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid volume stream: {problem}"))
}

/// Appends fields to a buffer.
pub(crate) struct Encoder<'a>(pub(crate) &'a mut Vec<u8>);

impl Encoder<'_> {
    pub(crate) fn number(&mut self, number: u64) -> &mut Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64).0.extend_from_slice(bytes);
        self
    }
}

/// The fields that have not been read yet.
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(crate) fn number<T: TryFrom<u64>>(&mut self) -> io::Result<T> {
        let (bytes, rest) = self.0.split_first_chunk::<8>().ok_or_else(truncated)?;
        self.0 = rest;
        T::try_from(u64::from_be_bytes(*bytes)).map_err(|_| protocol_error("a number is too large"))
    }

    pub(crate) fn bytes(&mut self) -> io::Result<&'a [u8]> {
        let length = self.number()?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or_else(truncated)?;
        self.0 = rest;
        Ok(bytes)
    }
}

fn truncated() -> io::Error {
    protocol_error("a frame is truncated")
}
