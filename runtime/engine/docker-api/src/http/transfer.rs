//! Bridges archive uploads and downloads between async connections and blocking threads.

use std::io::{self, Read, Write};
use std::sync::Arc;

use axum::body::Body;
use berth_engine::{ChunkReader, StallPolicy};
use bytes::Bytes;
use http::Request;
use tokio::runtime::Handle as Runtime;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};

use super::{Api, body};
use crate::error::Failure;

/// Maximum concurrent archive transfers; further ones wait. One eighth of the blocking thread pool.
pub(super) const MAX_TRANSFERS: usize = 64;

/// An uploaded archive that holds its transfer permit until the reader is dropped.
#[derive(Debug)]
pub(super) struct ArchiveUpload {
    archive: ChunkReader,
    _permit: OwnedSemaphorePermit,
}

/// Acquires a transfer permit and wraps the request body as a blocking reader.
pub(super) async fn begin_archive_upload(api: &Api, request: Request<Body>) -> Result<ArchiveUpload, Failure> {
    let permit = api.transfers.acquire().await?;
    Ok(ArchiveUpload {
        archive: body::blocking_reader(request, api.transfers.stall_policy()),
        _permit: permit,
    })
}

impl Read for ArchiveUpload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.archive.read(buffer)
    }
}

/// A handle with which any task can close a request's connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct HangupHandle(Arc<Notify>);

impl HangupHandle {
    pub(crate) fn hang_up(&self) {
        self.0.notify_one();
    }

    /// Waits until a hangup is requested.
    pub(crate) async fn requested(&self) {
        self.0.notified().await;
    }
}

/// A `Write` adapter for blocking threads that sends chunks into a channel, blocking while it is full.
#[derive(Debug)]
pub(super) struct ChunkWriter {
    sender: mpsc::Sender<io::Result<Bytes>>,
    runtime: Runtime,
    idle_timeout: StallPolicy,
}

impl ChunkWriter {
    /// Creates the writer. Must be called within the Tokio runtime, whose timer it uses.
    pub(super) fn new(sender: mpsc::Sender<io::Result<Bytes>>, idle_timeout: StallPolicy) -> Self {
        Self {
            sender,
            runtime: Runtime::current(),
            idle_timeout,
        }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let gone = || io::Error::from(io::ErrorKind::BrokenPipe);
        match self.sender.try_send(Ok(Bytes::copy_from_slice(bytes))) {
            Ok(()) => {}
            Err(TrySendError::Closed(_)) => return Err(gone()),
            Err(TrySendError::Full(chunk)) => {
                let sending = self.idle_timeout.wait(self.sender.send(chunk));
                self.runtime.block_on(sending)?.map_err(|_| gone())?;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
