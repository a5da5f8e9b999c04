//! Outgoing messages for one peer stream. While the queue is empty, the event loop writes directly to the
//! socket, which saves a thread switch. Otherwise messages are queued for the connection's task.

use crate::peers::frame::{self, FrameKind};
use crate::peers::{Link, locked};
use berth_replica::{Message, encode_message};
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;

/// Largest message that the event loop writes directly to a peer's socket. Larger ones are queued, because
/// writing them would delay the loop.
const MAX_DIRECT_WRITE_BYTES: usize = 16 << 10;

/// An item in the send queue.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// A Raft message and the size of its entries.
    Message(Box<Message>, usize),
    /// The unwritten tail of a partially sent frame, and the size of its entries.
    Remainder(Vec<u8>, usize),
    Removed,
}

/// The queue is full or closed.
#[derive(Debug)]
pub(crate) struct EnqueueError;

/// The peer's socket, for direct writes by the event loop. Set only while the send queue is empty, so that
/// direct writes never overtake queued messages.
type DirectSocket = Arc<Mutex<Option<Arc<TcpStream>>>>;

/// The sending half of a peer's outgoing message queue, used by the event loop.
#[derive(Debug)]
pub(crate) struct Outbox {
    queue: mpsc::Sender<Outgoing>,
    direct_socket: DirectSocket,
}

/// The receiving half of a peer's send queue, used by the task that writes to the socket.
#[derive(Debug)]
pub(crate) struct OutboxReceiver {
    queue: mpsc::Receiver<Outgoing>,
    direct_socket: DirectSocket,
}

/// Creates the sending and receiving halves of a peer's outgoing message queue.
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
    /// Sends a Raft message to the peer. `bytes` is the size of its entries, which the caller has already
    /// added to `link.queued_bytes`.
    pub(crate) fn send(&self, message: Message, bytes: usize, link: &Link) -> Result<(), EnqueueError> {
        let mut direct_socket = locked(&self.direct_socket);
        let mut remainder = None;
        if let Some(socket) = direct_socket.take()
            && bytes <= MAX_DIRECT_WRITE_BYTES
        {
            let mut frame = Vec::new();
            frame::append_frame(&mut frame, FrameKind::Message, &encode_message(&message));
            // Treat an error as 0 bytes written. The message is then queued for the connection's task, which
            // handles a full or broken socket.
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

    /// Notifies the peer of its removal.
    pub(crate) fn send_removal_notice(&self) -> Result<(), EnqueueError> {
        let mut direct_socket = locked(&self.direct_socket);
        *direct_socket = None;
        self.queue.try_send(Outgoing::Removed).map_err(|_| EnqueueError)
    }
}

impl OutboxReceiver {
    /// Waits for the next item; `None` once the sender is dropped.
    pub(crate) async fn recv(&mut self) -> Option<Outgoing> {
        self.queue.recv().await
    }

    /// Takes the next item without waiting.
    pub(crate) fn try_recv(&mut self) -> Option<Outgoing> {
        self.queue.try_recv().ok()
    }

    /// Lets the event loop write directly to the socket, if the queue is empty.
    pub(crate) fn enable_direct_writes(&self, socket: &Arc<TcpStream>) {
        let mut direct_socket = locked(&self.direct_socket);
        if self.queue.is_empty() {
            *direct_socket = Some(Arc::clone(socket));
        }
    }

    /// Routes all further messages through the queue.
    pub(crate) fn disable_direct_writes(&self) {
        *locked(&self.direct_socket) = None;
    }
}
