//! SHA-256 digests, and hashing readers and writers.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, PoisonError};

use ring::digest::{Context, SHA256};

/// Hashes `bytes` and returns `sha256:` followed by 64 hex digits.
pub fn sha256(bytes: &[u8]) -> String {
    digest_string(ring::digest::digest(&SHA256, bytes).as_ref())
}

/// An incremental SHA-256 hasher. Hashing dominates pull time, and `ring` is faster on CPUs without SHA extensions.
#[derive(Clone)]
struct Sha256(Context);

impl fmt::Debug for Sha256 {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Sha256")
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Sha256 {
    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(self) -> String {
        digest_string(self.0.finish().as_ref())
    }
}

fn digest_string(digest: &[u8]) -> String {
    format!("sha256:{}", hex::encode(digest))
}

/// Hashes a sequence of length-prefixed parts, so that their boundaries are unambiguous.
#[derive(Debug, Default)]
pub struct LengthPrefixedHasher(Sha256);

impl LengthPrefixedHasher {
    /// Feeds the length of `part` and then its bytes to the hasher.
    pub fn add(&mut self, part: &[u8]) {
        self.0.update(&part.len().to_be_bytes());
        self.0.update(part);
    }

    /// Returns the digest of everything added to the hasher.
    pub fn finish(self) -> String {
        self.0.finish()
    }
}

/// A writer that hashes the data it forwards.
#[derive(Debug)]
pub struct Writer<W> {
    inner: W,
    hash: Sha256,
    length: u64,
}

impl<W: Write> Writer<W> {
    /// Wraps the writer `inner`.
    pub fn new(inner: W) -> Self {
        Self {
            inner,
            hash: Sha256::default(),
            length: 0,
        }
    }

    /// Returns the digest, the number of bytes written and the inner writer.
    pub fn finish(self) -> (String, u64, W) {
        (self.hash.finish(), self.length, self.inner)
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hash.update(&bytes[..count]);
        self.length += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// A shared handle to a reader's running digest and byte count, usable after other code takes ownership of the reader.
#[derive(Debug, Clone, Default)]
pub struct SharedDigest(Arc<Mutex<(Sha256, u64)>>);

impl SharedDigest {
    /// Wraps `inner` so that reads update this digest.
    pub fn reader<R>(&self, inner: R) -> SharedDigestReader<R> {
        SharedDigestReader {
            inner,
            digest: self.clone(),
        }
    }

    /// Returns the digest and length of the data read so far.
    pub fn digest_and_length(&self) -> (String, u64) {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (state.0.clone().finish(), state.1)
    }
}

/// A reader that updates a shared digest and byte count.
#[derive(Debug)]
pub struct SharedDigestReader<R> {
    inner: R,
    digest: SharedDigest,
}

impl<R: Read> Read for SharedDigestReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let mut state = self.digest.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.0.update(&buffer[..count]);
        state.1 += count as u64;
        Ok(count)
    }
}

/// A reader that hashes the data it returns.
#[derive(Debug)]
pub struct Reader<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> Reader<R> {
    /// Wraps the reader `inner`.
    pub fn new(inner: R) -> Self {
        Self {
            inner,
            hash: Sha256::default(),
        }
    }

    /// Returns the digest of the data read.
    pub fn finish(self) -> String {
        self.hash.finish()
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.hash.update(&buffer[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::{Reader, sha256};

    #[test]
    fn reader_hashes_the_bytes_read() {
        let mut reader = Reader::new(&b"abc"[..]);
        reader.read_to_end(&mut Vec::new()).unwrap();
        let digest = reader.finish();
        assert_eq!(digest, sha256(b"abc"));
        assert_eq!(
            digest,
            "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
