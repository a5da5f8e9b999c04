//! Holds the encoded snapshot that a leader sends, until the event loop builds its state.

use crate::disk::error::{DiskError, io_error};
use crate::disk::{RESERVED_DISK_SPACE_BYTES, files};
use berth_store::{CHUNK_BYTES, Restorer, Store};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// The unit of writing and reading. A smaller snapshot needs no file.
const BLOCK_BYTES: usize = 1 << 20;

/// The file is synced in steps of this size, since a cgroup cannot reclaim dirty pages.
const SYNC_STEP_BYTES: u64 = 16 << 20;

/// The file loses this name at once, so that no crash leaves its contents behind.
const FILE_NAME: &str = "received.tmp";

/// A snapshot's bytes: in a file as far as the disk has space, and the rest in memory.
#[derive(Debug)]
pub(crate) struct Spool {
    path: PathBuf,
    file: Option<File>,
    file_bytes: u64,
    /// The blocks after those in the file.
    overflow: Vec<Vec<u8>>,
    /// The block after all others.
    last: Vec<u8>,
}

impl Spool {
    pub(crate) fn new(data_dir: &Path) -> Spool {
        Spool {
            path: data_dir.join(FILE_NAME),
            file: None,
            file_bytes: 0,
            overflow: Vec::new(),
            last: Vec::new(),
        }
    }

    /// Adds a chunk, and returns whether [`Spool::store_block`] is due.
    pub(crate) fn append(&mut self, chunk: &[u8]) -> bool {
        self.last.extend_from_slice(chunk);
        self.last.len() >= BLOCK_BYTES
    }

    /// Moves the last block to the file, if possible. Blocks.
    pub(crate) fn store_block(&mut self) {
        let block = std::mem::take(&mut self.last);
        if self.overflow.is_empty() {
            let Err(error) = self.write(&block) else { return };
            let error = &error as &dyn std::error::Error;
            tracing::info!(error, "keeping the rest of the leader's snapshot in memory");
        }
        self.overflow.push(block);
    }

    fn write(&mut self, block: &[u8]) -> Result<(), DiskError> {
        let path = &self.path;
        if files::free_bytes(files::parent_of(path))? < RESERVED_DISK_SPACE_BYTES {
            return Err(DiskError::NoSpace { path: path.clone() });
        }
        let file = match &self.file {
            Some(file) => file,
            None => {
                let file = files::create(path)?;
                files::remove_file(path)?;
                self.file.insert(file)
            }
        };

        let end = self.file_bytes + block.len() as u64;
        file.write_all_at(block, self.file_bytes)
            .map_err(io_error(path, "write"))?;
        if end / SYNC_STEP_BYTES > self.file_bytes / SYNC_STEP_BYTES {
            file.sync_data().map_err(io_error(path, "sync"))?;
        }
        self.file_bytes = end;
        Ok(())
    }

    /// Builds the state, and frees the file. Blocks.
    pub(crate) fn restore(self) -> Result<Store, DiskError> {
        let unreadable = |source| DiskError::Snapshot {
            path: self.path.clone(),
            source,
        };
        let (mut restorer, mut number) = (Restorer::new(), 0_u64);
        let mut restore_block = |block: &[u8]| -> Result<(), DiskError> {
            for chunk in block.chunks(CHUNK_BYTES) {
                restorer.push(&number.to_be_bytes(), chunk).map_err(unreadable)?;
                number += 1;
            }
            Ok(())
        };

        if let Some(file) = self.file {
            let mut block = vec![0; BLOCK_BYTES];
            for at in (0..self.file_bytes).step_by(BLOCK_BYTES) {
                block.truncate(usize::try_from(self.file_bytes - at).unwrap_or(BLOCK_BYTES));
                file.read_exact_at(&mut block, at)
                    .map_err(io_error(&self.path, "read"))?;
                restore_block(&block)?;
            }
        }
        for block in self.overflow.into_iter().chain([self.last]) {
            restore_block(&block)?;
        }
        restorer.finish().map_err(unreadable)
    }
}
