//! The event loop's request queue. Unlike a plain channel, it can report its length.

use crate::requests::Request;
use std::collections::VecDeque;
use std::sync::mpsc::Receiver;
use std::time::Duration;

pub(super) struct Queue {
    /// Requests already received from the channel, buffered here because the channel cannot report its length.
    counted: VecDeque<Request>,
    channel: Receiver<Request>,
}

impl Queue {
    pub(super) fn new(channel: Receiver<Request>) -> Queue {
        Queue {
            counted: VecDeque::new(),
            channel,
        }
    }

    /// The number of queued requests, up to `limit`.
    pub(super) fn count(&mut self, limit: usize) -> usize {
        let remaining = limit.saturating_sub(self.counted.len());
        self.counted.extend(self.channel.try_iter().take(remaining));
        self.counted.len()
    }

    /// Takes the next request without blocking.
    pub(super) fn pop(&mut self) -> Option<Request> {
        self.counted.pop_front().or_else(|| self.channel.try_recv().ok())
    }

    /// Waits up to `timeout` until a request is queued. The event loop holds a sender, so the channel never closes.
    pub(super) fn wait(&mut self, timeout: Duration) {
        if self.counted.is_empty() {
            self.counted.extend(self.channel.recv_timeout(timeout).ok());
        }
    }
}
