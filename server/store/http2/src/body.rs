//! State shared between a call and its connection: the buffered request body and the waker that schedules the stream.

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::Frame;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// The streams of a connection that have been woken and need polling.
#[derive(Debug, Default)]
pub(crate) struct RunQueue {
    streams: Mutex<Vec<u32>>,
    /// The waker of the connection's task, while the task is idle.
    task: AtomicWaker,
}

impl RunQueue {
    pub(crate) fn drain_into(&self, ready_streams: &mut VecDeque<u32>) {
        ready_streams.extend(lock(&self.streams).drain(..));
    }

    /// Unregisters the connection task's waker while that task is running, so that it does not wake itself by
    /// queueing a stream.
    pub(crate) fn clear_waker(&self) {
        self.task.take();
    }

    /// Registers the connection task's waker, to be woken when a stream is next queued. Returns true if no
    /// stream needs polling now.
    pub(crate) fn may_sleep(&self, task: &Waker) -> bool {
        self.task.register(task);
        self.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.streams).is_empty()
    }
}

/// Buffers the request body of one HTTP/2 stream. It is also the waker for that stream's gRPC handler.
#[derive(Debug)]
pub(crate) struct RequestInbox {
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

impl RequestInbox {
    pub(crate) fn new(stream: u32, queue: &Arc<RunQueue>) -> Arc<RequestInbox> {
        Arc::new(RequestInbox {
            stream,
            queue: Arc::clone(queue),
            is_queued: AtomicBool::new(false),
            unread: Mutex::default(),
        })
    }

    /// Called before polling the stream, so that any later wake queues it again.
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

    /// The number of request body bytes that the gRPC handler has not read yet.
    pub(crate) fn unread_bytes(&self) -> usize {
        lock(&self.unread).bytes.len()
    }

    /// Ends the request body when its stream is dropped. This releases the reader's waker, which usually
    /// points back to `self` and would leak through a reference cycle.
    pub(crate) fn close(&self) {
        self.is_queued.store(true, Ordering::Release);
        self.deliver(&[], true);
    }
}

impl Wake for RequestInbox {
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

/// The request body of a call. Reading it opens the flow-control window for more.
#[derive(Debug)]
pub struct RequestBody(pub(crate) Arc<RequestInbox>);

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut unread = lock(&self.0.unread);
        if unread.bytes.is_empty() {
            if unread.is_last {
                return Poll::Ready(None);
            }
            unread.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        if !unread.is_last {
            // Wake the stream so that it sends a WINDOW_UPDATE.
            self.0.wake_by_ref();
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut unread.bytes).into()))))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
