//! The requests that wait for the event loop. Unlike a channel it can tell how many they are.

use crate::requests::Request;
use std::collections::VecDeque;
use std::sync::mpsc::Receiver;
use std::time::Duration;

pub(super) struct Queue {
    /// Taken from the channel to be counted.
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

    /// How many wait, up to `most`.
    pub(super) fn count(&mut self, limit: usize) -> usize {
        let remaining = limit.saturating_sub(self.counted.len());
        self.counted.extend(self.channel.try_iter().take(remaining));
        self.counted.len()
    }

    /// The next one, if one waits.
    pub(super) fn pop(&mut self) -> Option<Request> {
        self.counted.pop_front().or_else(|| self.channel.try_recv().ok())
    }

    /// The next one, if one comes in this time. The event loop keeps a sender, so the channel never ends.
    pub(super) fn pop_within(&mut self, timeout: Duration) -> Option<Request> {
        self.counted
            .pop_front()
            .or_else(|| self.channel.recv_timeout(timeout).ok())
    }
}
