//! Archives on their way in and out, between clients and threads that may block.

use std::io::{self, Read, Write};
use std::sync::Arc;

use axum::body::Body;
use berth_engine::{Patience, Pieces};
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
pub(super) struct Placed {
    archive: Pieces,
    _place: OwnedSemaphorePermit,
}

/// The body of a request as such an archive.
pub(super) async fn placed(api: &Api, request: Request<Body>) -> Result<Placed, Failure> {
    let place = api.transfers.take().await?;
    Ok(Placed {
        archive: body::reader(request, api.transfers.patience()),
        _place: place,
    })
}

impl Read for Placed {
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
    pub(crate) async fn wanted(&self) {
        self.0.notified().await;
    }
}

/// Writes into a channel from a thread that may block, and waits for whoever takes something out of it.
#[derive(Debug)]
pub(super) struct PieceSender {
    sender: mpsc::Sender<io::Result<Bytes>>,
    runtime: Runtime,
    patience: Patience,
}

impl PieceSender {
    /// To be made in the runtime whose clock counts.
    pub(super) fn new(sender: mpsc::Sender<io::Result<Bytes>>, patience: Patience) -> Self {
        Self {
            sender,
            runtime: Runtime::current(),
            patience,
        }
    }
}

impl Write for PieceSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let gone = || io::Error::from(io::ErrorKind::BrokenPipe);
        match self.sender.try_send(Ok(Bytes::copy_from_slice(bytes))) {
            Ok(()) => {}
            Err(TrySendError::Closed(_)) => return Err(gone()),
            Err(TrySendError::Full(piece)) => {
                let sending = self.patience.wait(self.sender.send(piece));
                self.runtime.block_on(sending)?.map_err(|_| gone())?;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
