//! What a call shares with its connection: the bytes of its request, and the way to ask for a turn.

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::Frame;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// The streams of a connection that want a turn.
#[derive(Debug, Default)]
pub(crate) struct RunQueue {
    streams: Mutex<Vec<u32>>,
    /// The connection's task, while it sleeps.
    task: AtomicWaker,
}

impl RunQueue {
    pub(crate) fn move_to(&self, ready_streams: &mut VecDeque<u32>) {
        ready_streams.extend(lock(&self.streams).drain(..));
    }

    /// The task runs, so what it queues itself need not wake it.
    pub(crate) fn clear_waker(&self) {
        self.task.take();
    }

    /// Whether none wants a turn. If so, the next one wakes the task.
    pub(crate) fn may_sleep(&self, task: &Waker) -> bool {
        self.task.register(task);
        self.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.streams).is_empty()
    }
}

/// One stream's end of the connection. It is the waker of the stream's call too.
#[derive(Debug)]
pub(crate) struct Inbox {
    stream: u32,
    queue: Arc<RunQueue>,
    is_queued: AtomicBool,
    unread: Mutex<RequestBuffer>,
}

#[derive(Debug, Default)]
struct RequestBuffer {
    bytes: Vec<u8>,
    is_last: bool,
    reader: Option<Waker>,
}

impl Inbox {
    pub(crate) fn new(stream: u32, queue: &Arc<RunQueue>) -> Arc<Inbox> {
        Arc::new(Inbox {
            stream,
            queue: Arc::clone(queue),
            is_queued: AtomicBool::new(false),
            unread: Mutex::default(),
        })
    }

    /// The stream's turn begins: what happens from now on needs another one.
    pub(crate) fn clear_queued(&self) {
        self.is_queued.swap(false, Ordering::AcqRel);
    }

    pub(crate) fn deliver(&self, bytes: &[u8], is_last: bool) {
        let mut unread = lock(&self.unread);
        unread.bytes.extend_from_slice(bytes);
        unread.is_last = is_last;
        let reader = unread.reader.take();
        drop(unread);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// How many bytes the call has not taken yet.
    pub(crate) fn unread(&self) -> usize {
        lock(&self.unread).bytes.len()
    }

    /// The stream is gone. A reader's waker is mostly this inbox itself, which would never be freed.
    pub(crate) fn close(&self) {
        self.is_queued.store(true, Ordering::Release);
        self.deliver(&[], true);
    }
}

impl Wake for Inbox {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            lock(&self.queue.streams).push(self.stream);
            self.queue.task.wake();
        }
    }
}

/// What the client sends in a call. It may send more as this is read.
#[derive(Debug)]
pub struct RequestBody(pub(crate) Arc<Inbox>);

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut unread = lock(&self.0.unread);
        if unread.bytes.is_empty() {
            if unread.is_last {
                return Poll::Ready(None);
            }
            unread.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        if !unread.is_last {
            // The stream's next turn widens its window.
            self.0.wake_by_ref();
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut unread.bytes).into()))))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
