//! The cancellation and the progress of a copy's blocking thread.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Shared by a copy's thread and the task that waits for it.
#[derive(Debug, Default)]
pub struct Control {
    cancellation: OnceLock<String>,
    read_bytes: AtomicU64,
}

impl Control {
    /// Ends the copy at its next entry or chunk. Returns the first reason that was given.
    pub fn cancel(&self, reason: &str) -> &str {
        self.cancellation.get_or_init(|| reason.to_owned())
    }

    /// Fails once the copy is cancelled.
    pub fn check(&self) -> io::Result<()> {
        match self.cancellation.get() {
            Some(reason) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason.as_str())),
            None => Ok(()),
        }
    }

    /// The bytes that the sender has read, in all passes.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_read_bytes(&self, bytes: u64) {
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}
