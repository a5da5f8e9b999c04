//! What comes from other members, until the event loop takes it.

use crate::peers::locked;
use crate::requests::Request;
use berth_replica::Input;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::mpsc::SyncSender;
use tokio::sync::OwnedSemaphorePermit;

/// What came from other members and waits for the event loop. Its bounds are those of the connections: each holds back what
/// it would put in here beyond its share.
#[derive(Debug)]
pub(crate) struct Inbox {
    queue: Mutex<VecDeque<QueuedInput>>,
    wake: SyncSender<Request>,
}

/// An input, and the share of its connection that it takes.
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
        queue.push_back(QueuedInput {
            input,
            _permit: permit,
        });
        drop(queue);
        if first {
            // A loop with a full queue is awake anyway, and one that has ended needs no waking.
            drop(self.wake.try_send(Request::Wake));
        }
    }

    /// Gives the event loop a request of another member; false if too many wait.
    pub(crate) fn try_submit(&self, request: Request) -> bool {
        self.wake.try_send(request).is_ok()
    }

    pub(crate) fn take(&self) -> VecDeque<QueuedInput> {
        std::mem::take(&mut *locked(&self.queue))
    }
}
