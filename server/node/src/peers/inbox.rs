//! The queue of peer input for the event loop.

use crate::peers::locked;
use crate::requests::Request;
use berth_replica::Input;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::mpsc::SyncSender;
use tokio::sync::OwnedSemaphorePermit;

/// Peer input waiting for the event loop. It is bounded by each connection's permits, which apply backpressure.
#[derive(Debug)]
pub(crate) struct Inbox {
    queue: Mutex<VecDeque<QueuedInput>>,
    wake: SyncSender<Request>,
}

/// A replica input from a peer, with the permit that counts it against that peer connection's inbox quota
/// until it is processed.
#[derive(Debug)]
pub(crate) struct QueuedInput {
    pub(crate) input: Input,
    pub(crate) _permit: Option<OwnedSemaphorePermit>,
}

impl Inbox {
    pub(crate) fn new(wake: SyncSender<Request>) -> Inbox {
        Inbox {
            queue: Mutex::default(),
            wake,
        }
    }

    pub(crate) fn push(&self, input: Input, permit: Option<OwnedSemaphorePermit>) {
        let mut queue = locked(&self.queue);
        let first = queue.is_empty();
        queue.push_back(QueuedInput { input, _permit: permit });
        drop(queue);
        if first {
            // If the queue is full the loop is already awake, and a stopped loop needs no wakeup.
            drop(self.wake.try_send(Request::Wake));
        }
    }

    /// Submits a peer's request to the event loop; false if the queue is full.
    pub(crate) fn try_submit(&self, request: Request) -> bool {
        self.wake.try_send(request).is_ok()
    }

    pub(crate) fn take(&self) -> VecDeque<QueuedInput> {
        std::mem::take(&mut *locked(&self.queue))
    }
}
