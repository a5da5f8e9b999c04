//! Throttling hook that lets unpacking yield to higher-priority work.

use std::fmt::Debug;
use std::io::{self, Read};
use std::sync::Arc;

/// Decides when archive unpacking pauses.
pub trait UnpackThrottle: Debug + Send + Sync {
    /// Blocks until unpacking may continue. Called before every file, and repeatedly within a large file.
    fn pause(&self);
}

/// A reader that calls `UnpackThrottle::pause` before each read, to yield to higher-priority work.
#[derive(Debug)]
pub(crate) struct ThrottledReader<R> {
    pub(crate) source: R,
    pub(crate) throttle: Option<Arc<dyn UnpackThrottle>>,
}

impl<R: Read> Read for ThrottledReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(throttle) = &self.throttle {
            throttle.pause();
        }
        self.source.read(buffer)
    }
}
