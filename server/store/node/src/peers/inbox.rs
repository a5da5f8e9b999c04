//! The queue of peer input for the event loop.

use crate::peers::{ReceivedSnapshot, locked};
use crate::requests::Request;
use berth_replica::{Input, Message};
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::mpsc::SyncSender;
use tokio::sync::OwnedSemaphorePermit;

/// Queue of peer messages waiting for the event loop. Each connection has a size quota here, and stops
/// reading when it is used up.
#[derive(Debug)]
pub(crate) struct Inbox {
    queue: Mutex<VecDeque<QueuedInput>>,
    wake: SyncSender<Request>,
}

/// A message from a peer, waiting for the Raft replica. Its permit counts towards that connection's limit on
/// unprocessed data.
#[derive(Debug)]
pub(crate) struct QueuedInput {
    pub(crate) input: Input,
    /// The data of an [`Input::Snapshot`], whose own state is empty.
    pub(crate) snapshot: Option<ReceivedSnapshot>,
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
        self.enqueue(QueuedInput {
            input,
            snapshot: None,
            _permit: permit,
        });
    }

    pub(crate) fn push_snapshot(&self, message: Message, snapshot: ReceivedSnapshot) {
        let store = Box::default();
        self.enqueue(QueuedInput {
            input: Input::Snapshot { message, store },
            snapshot: Some(snapshot),
            _permit: None,
        });
    }

    fn enqueue(&self, input: QueuedInput) {
        let mut queue = locked(&self.queue);
        let first = queue.is_empty();
        queue.push_back(input);
        drop(queue);
        if first {
            // Ignore a failed wakeup: if the channel is full the event loop is already awake, and if it is
            // closed the loop has stopped.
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
