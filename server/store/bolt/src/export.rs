//! Writes a snapshot as `etcdctl snapshot save` expects it.

use std::io::{self, Write};

use sha2::{Digest as _, Sha256};

use crate::file::{FileLayout, Writer};
use crate::records::{History, KEY_BUCKET, SnapshotTables, Version};

/// A snapshot whose page layout has been computed, ready to be written.
#[derive(Debug)]
pub struct SnapshotExport<'a, H> {
    tables: &'a SnapshotTables,
    history: &'a H,
    layout: FileLayout,
}

impl<'a, H: History> SnapshotExport<'a, H> {
    /// Computes the file layout, which takes one pass over all key versions.
    ///
    /// # Errors
    /// If a record is 4 GiB or larger.
    pub fn new(tables: &'a SnapshotTables, history: &'a H) -> io::Result<Self> {
        let mut export = Self {
            tables,
            history,
            layout: FileLayout::default(),
        };
        export.layout = export.write_pages(io::sink())?;
        Ok(export)
    }

    /// The length of the database, without the checksum.
    pub fn bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Writes the database, and returns the SHA-256 that the caller must append.
    ///
    /// # Errors
    /// If writing to `out` fails.
    pub fn write(&self, out: impl Write) -> io::Result<[u8; 32]> {
        let mut hashing = HashingWriter(out, Sha256::new());
        self.write_pages(&mut hashing)?;
        hashing.flush()?;
        Ok(hashing.1.finalize().into())
    }

    fn write_pages(&self, out: impl Write) -> io::Result<FileLayout> {
        let mut writer = Writer::new(out, self.layout)?;
        writer.write_bucket(KEY_BUCKET, self.history.versions().map(Version::into_record))?;
        for (name, records) in self.tables.buckets() {
            writer.write_bucket(name, records)?;
        }
        writer.finish()
    }
}

/// A writer that computes the SHA-256 of the bytes written through it.
pub(crate) struct HashingWriter<W>(pub(crate) W, pub(crate) Sha256);

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.0.write(bytes)?;
        self.1.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
