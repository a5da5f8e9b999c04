//! Work that lets go first what matters more.

use std::fmt::Debug;
use std::io::{self, Read};
use std::sync::Arc;

/// Who says when the unpacking of archives pauses.
pub trait UnpackThrottle: Debug + Send + Sync {
    /// Called before every file, and several times within a large one: returns when the work may go on.
    fn pause(&self);
}

/// A reader that pauses whenever it is asked for more.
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
