//! SHA-256: of what has been read or written, and as text.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, PoisonError};

use ring::digest::{Context, SHA256};

/// The text form of a digest: `sha256:` and 64 digits.
pub fn sha256(bytes: &[u8]) -> String {
    digest_string(ring::digest::digest(&SHA256, bytes).as_ref())
}

/// A SHA-256 that is not finished. A pull spends most of its time here, and ring's is the faster one where the processor
/// has no instructions for it.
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
    use std::fmt::Write as _;
    let mut text = String::with_capacity("sha256:".len() + 2 * digest.len());
    text.push_str("sha256:");
    for byte in digest {
        write!(text, "{byte:02x}").expect("writing to a string does not fail");
    }
    text
}

/// A hash that takes parts, none of which can run into the next.
#[derive(Debug, Default)]
pub(crate) struct LengthPrefixedHasher(Sha256);

impl LengthPrefixedHasher {
    /// Adds a part with its length.
    pub(crate) fn add(&mut self, part: &[u8]) {
        self.0.update(&part.len().to_be_bytes());
        self.0.update(part);
    }

    /// The digest of all parts.
    pub(crate) fn finish(self) -> String {
        self.0.finish()
    }
}

/// Hashes what is written, and passes it on.
#[derive(Debug)]
pub struct Writer<W> {
    inner: W,
    hash: Sha256,
    length: u64,
}

impl<W: Write> Writer<W> {
    /// One that passes on to `inner`.
    pub fn new(inner: W) -> Self {
        Self {
            inner,
            hash: Sha256::default(),
            length: 0,
        }
    }

    /// The digest and the length of what was written, and where it went.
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

/// What has been read of a source so far, told while its reader belongs to somebody else.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedDigest(Arc<Mutex<(Sha256, u64)>>);

impl SharedDigest {
    /// Reads `inner` and counts it here.
    pub(crate) fn reader<R>(&self, inner: R) -> SharedDigestReader<R> {
        SharedDigestReader {
            inner,
            digest: self.clone(),
        }
    }

    /// The digest and the length of all that was read.
    pub(crate) fn digest_and_length(&self) -> (String, u64) {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (state.0.clone().finish(), state.1)
    }
}

/// A reader whose bytes are counted elsewhere.
#[derive(Debug)]
pub(crate) struct SharedDigestReader<R> {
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

/// Hashes what is read through it.
#[derive(Debug)]
pub(crate) struct Reader<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self {
            inner,
            hash: Sha256::default(),
        }
    }

    /// The digest of what has been read.
    pub(crate) fn finish(self) -> String {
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
