//! Buffers writes while there is no reachable leader, until one appears or they time out. They have not been
//! proposed yet, so none can be applied twice.

use crate::requests::Request;
use berth_replica::{Millis, Reply, ReplyError, RequestId, Status};
use std::collections::VecDeque;

/// Maximum bytes of buffered values. A single write may exceed it.
const MAX_PENDING_BYTES: usize = 64 << 20;

/// Maximum buffered writes. Further ones go to the replica, which rejects them while there is no leader.
const MAX_PENDING_WRITES: usize = 4_096;

pub(crate) struct PendingWrites {
    waiting: VecDeque<(Millis, Request)>,
    bytes: usize,
    timeout: Millis,
}

impl PendingWrites {
    /// Creates an empty queue in which each write waits up to `timeout` for a leader.
    pub(crate) fn new(timeout: Millis) -> PendingWrites {
        PendingWrites {
            waiting: VecDeque::new(),
            bytes: 0,
            timeout,
        }
    }

    /// Buffers a write, or returns it if the buffer is full.
    pub(crate) fn add(&mut self, request: Request, now: Millis) -> Option<Request> {
        let bytes = request.value_bytes();
        let fits = self.waiting.is_empty() || self.bytes + bytes <= MAX_PENDING_BYTES;
        if self.waiting.len() >= MAX_PENDING_WRITES || !fits {
            return Some(request);
        }
        self.bytes += bytes;
        self.waiting.push_back((now + self.timeout, request));
        None
    }

    /// Takes all buffered writes in arrival order.
    pub(crate) fn take(&mut self) -> Vec<Request> {
        self.bytes = 0;
        self.waiting.drain(..).map(|(_, request)| request).collect()
    }

    /// Fails the writes that have timed out.
    pub(crate) fn expire(&mut self, now: Millis, index: u64, status: &Status) {
        while self.waiting.front().is_some_and(|(deadline, _)| *deadline <= now) {
            let Some((_, request)) = self.waiting.pop_front() else {
                return;
            };
            self.bytes -= request.value_bytes();
            if let Request::Propose { reply_tx, .. } = request {
                reply_tx.send(Reply {
                    id: RequestId(0),
                    outcome: Err(ReplyError::TimedOut),
                    index,
                    applied: status.applied,
                    term: status.term,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_PENDING_BYTES, PendingWrites};
    use crate::requests::Request;
    use berth_store::{Command, Key, Kind, Put};

    fn write_request_of_size(bytes: usize) -> Request {
        let key = Key::parse("/k").expect("a key");
        let (reply_tx, _) = crate::requests::PendingReply::new(Default::default());
        Request::Propose {
            command: Command {
                cluster_ms: 0,
                kind: Kind::Set(Put::file(key, vec![0; bytes])),
            },
            reply_tx,
        }
    }

    #[test]
    fn buffered_bytes_are_limited() {
        let mut pending_writes = PendingWrites::new(10);
        let held = |pending_writes: &mut PendingWrites, bytes, now| {
            pending_writes.add(write_request_of_size(bytes), now).is_none()
        };
        let quarter = MAX_PENDING_BYTES / 4;
        let all = (0..6)
            .map(|now| held(&mut pending_writes, quarter, now))
            .filter(|held| *held);
        assert_eq!(all.count(), 4);
        assert!(held(&mut pending_writes, 0, 6), "a small one still fits");
        assert_eq!(pending_writes.take().len(), 5);
        assert!(
            held(&mut pending_writes, 2 * MAX_PENDING_BYTES, 7),
            "a single write always fits"
        );
        assert!(!held(&mut pending_writes, 1, 7));
    }
}
