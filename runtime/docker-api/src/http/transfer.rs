//! Archives on their way in and out, between clients and threads that may block.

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

/// Archives at once; further ones wait for a place. An eighth of the threads that there are for what may block.
pub(super) const MAX_TRANSFERS: usize = 64;

/// An archive that comes in, with its place: both are there until whoever reads it is done.
#[derive(Debug)]
pub(super) struct ArchiveUpload {
    archive: ChunkReader,
    _permit: OwnedSemaphorePermit,
}

/// The body of a request as such an archive.
pub(super) async fn archive_upload(api: &Api, request: Request<Body>) -> Result<ArchiveUpload, Failure> {
    let permit = api.transfers.acquire().await?;
    Ok(ArchiveUpload {
        archive: body::reader(request, api.transfers.stall_policy()),
        _permit: permit,
    })
}

impl Read for ArchiveUpload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.archive.read(buffer)
    }
}

/// Ends the connection that a request came by, from anywhere.
#[derive(Debug, Clone, Default)]
pub(crate) struct Hangup(Arc<Notify>);

impl Hangup {
    pub(crate) fn hang_up(&self) {
        self.0.notify_one();
    }

    /// Waits for somebody who wants its end.
    pub(crate) async fn requested(&self) {
        self.0.notified().await;
    }
}

/// Writes into a channel from a thread that may block, and waits for whoever takes something out of it.
#[derive(Debug)]
pub(super) struct ChunkWriter {
    sender: mpsc::Sender<io::Result<Bytes>>,
    runtime: Runtime,
    idle_timeout: StallPolicy,
}

impl ChunkWriter {
    /// To be made in the runtime whose clock counts.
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
