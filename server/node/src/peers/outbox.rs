//! What goes to another member on one stream. While nothing waits there the event loop writes to the socket itself, which
//! saves the change to another thread; all else goes through a queue to the task that holds the connection.

use crate::peers::frame::{self, FrameKind};
use crate::peers::{Link, locked};
use berth_replica::{Message, encode_message};
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;

/// Entries of more bytes are left to the task: to write them would hold up the event loop.
const MAX_DIRECT_WRITE_BYTES: usize = 16 << 10;

/// Something to send.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// With the bytes of its entries.
    Message(Box<Message>, usize),
    /// What a socket did not take any more of a message's frame, and the bytes of its entries.
    Remainder(Vec<u8>, usize),
    Removed,
}

/// The queue has no room, or the task has ended.
#[derive(Debug)]
pub(crate) struct EnqueueError;

/// A connection's socket, which its task lends to the event loop for as long as nothing waits. The queue grows only while
/// it is not lent: so what is written to it comes behind all that was queued before.
type DirectSocket = Arc<Mutex<Option<Arc<TcpStream>>>>;

/// The event loop's end.
#[derive(Debug)]
pub(crate) struct Outbox {
    queue: mpsc::Sender<Outgoing>,
    direct_socket: DirectSocket,
}

/// The end of the task that holds the connection.
#[derive(Debug)]
pub(crate) struct OutboxReceiver {
    queue: mpsc::Receiver<Outgoing>,
    direct_socket: DirectSocket,
}

/// Both ends, with room for so many that wait.
pub(crate) fn new(capacity: usize) -> (Outbox, OutboxReceiver) {
    let (sender, receiver) = mpsc::channel(capacity);
    let direct_socket = DirectSocket::default();
    let outbox = Outbox {
        queue: sender,
        direct_socket: Arc::clone(&direct_socket),
    };
    (
        outbox,
        OutboxReceiver {
            queue: receiver,
            direct_socket,
        },
    )
}

impl Outbox {
    /// Sends a message whose entries have so many bytes, which the link counts as waiting.
    pub(crate) fn send(&self, message: Message, bytes: usize, link: &Link) -> Result<(), EnqueueError> {
        let mut direct_socket = locked(&self.direct_socket);
        let mut remainder = None;
        if let Some(socket) = direct_socket.take()
            && bytes <= MAX_DIRECT_WRITE_BYTES
        {
            let mut frame = Vec::new();
            frame::put(&mut frame, FrameKind::Message, &encode_message(&message));
            // A socket that takes nothing is full or broken: the task sees to both.
            let written = (&*socket).write(&frame).unwrap_or(0);
            link.record_sent(written);
            if written == frame.len() {
                *direct_socket = Some(socket);
                link.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
                return Ok(());
            }
            if written > 0 {
                frame.drain(..written);
                remainder = Some(Outgoing::Remainder(frame, bytes));
            }
        }
        let outgoing = remainder.unwrap_or_else(|| Outgoing::Message(Box::new(message), bytes));
        self.queue.try_send(outgoing).map_err(|_| EnqueueError)
    }

    /// Tells the member that it has left.
    pub(crate) fn send_removed(&self) -> Result<(), EnqueueError> {
        let mut direct_socket = locked(&self.direct_socket);
        *direct_socket = None;
        self.queue.try_send(Outgoing::Removed).map_err(|_| EnqueueError)
    }
}

impl OutboxReceiver {
    /// The next that waits; none when nobody sends any more.
    pub(crate) async fn recv(&mut self) -> Option<Outgoing> {
        self.queue.recv().await
    }

    /// One that waits already.
    pub(crate) fn try_recv(&mut self) -> Option<Outgoing> {
        self.queue.try_recv().ok()
    }

    /// Lets the event loop write to the socket, if nothing waits.
    pub(crate) fn enable_direct_writes(&self, socket: &Arc<TcpStream>) {
        let mut direct_socket = locked(&self.direct_socket);
        if self.queue.is_empty() {
            *direct_socket = Some(Arc::clone(socket));
        }
    }

    /// From now on all goes through the queue.
    pub(crate) fn disable_direct_writes(&self) {
        *locked(&self.direct_socket) = None;
    }
}
