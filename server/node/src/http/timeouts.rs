//! How slow a connection may be. One lazy timer for each connection looks at what it did last; requests only leave a note.

use crate::backlog::{Backlog, StalledResponse};
use crate::budget::{Account, Charge};
use crate::clock::Clock;
use crate::http::socket::Socket;
use berth_wire::request_lines::{RequestLines, with_words};
use bytes::BytesMut;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// From a connection's beginning, or the first byte of a later request, to the end of the request's head.
pub(crate) const HEADER_TIMEOUT_MS: u64 = 5_000;
/// For the body of a request.
const BODY_TIMEOUT_MS: u64 = 30_000;
/// Between two requests. Balancers and clients close theirs after 60 s as a rule: who closes first must not be this side, or a
/// request is lost on its way.
const IDLE_TIMEOUT_MS: u64 = 300_000;
/// Without any progress in sending an answer.
pub(crate) const STALL_TIMEOUT_MS: u64 = 30_000;
/// What counts as progress: a reader that takes less in the time of a stall holds a large answer in memory for too long.
pub(crate) const MIN_PROGRESS_BYTES: usize = 256 << 10;
/// How often to look at a connection that has no deadline: it may get one meanwhile.
const RECHECK_INTERVAL_MS: u64 = 60_000;

const IDLE: u8 = 0;
const READING_HEADERS: u8 = 1;
const READING_BODY: u8 = 2;
const PROCESSING: u8 = 3;

const NO_RESPONSE: u8 = 0;
/// An answer is being worked out.
const RESPONSE_PENDING: u8 = 1;
/// It is handed over, and not sent yet.
const RESPONSE_QUEUED: u8 = 2;

/// What a connection is doing. All is noted and read by the connection's own task; atomics only make it shareable.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    pub(crate) account: Arc<Account>,
    clock: Clock,
    phase: AtomicU8,
    since: AtomicU64,
    /// When sending came to a halt, plus one; 0 if it has not.
    stalled_since: AtomicU64,
    /// Bytes sent since then.
    sent_since_stall: AtomicUsize,
    /// Bytes of the answer that is being sent.
    response_bytes: AtomicUsize,
    /// Whether the end of what the client sends has to wait for its answer.
    response_state: AtomicU8,
    /// The common name of the client's certificate, which was verified.
    client_name: Option<Arc<str>>,
    /// The connection is encrypted.
    secure: bool,
}

impl ConnectionState {
    pub(crate) fn new(clock: Clock, account: Arc<Account>) -> ConnectionState {
        ConnectionState {
            account,
            clock,
            phase: AtomicU8::new(READING_HEADERS),
            since: AtomicU64::new(clock.now()),
            stalled_since: AtomicU64::new(0),
            sent_since_stall: AtomicUsize::new(0),
            response_bytes: AtomicUsize::new(0),
            response_state: AtomicU8::new(NO_RESPONSE),
            client_name: None,
            secure: false,
        }
    }

    /// The same for a client of a port with TLS or without, which may have shown a certificate.
    pub(crate) fn with_client(self, client_name: Option<Arc<str>>, secure: bool) -> ConnectionState {
        ConnectionState {
            client_name,
            secure,
            ..self
        }
    }

    /// Whether the connection is encrypted.
    pub(crate) fn is_secure(&self) -> bool {
        self.secure
    }

    /// The common name of the client's certificate; none unless the port demands certificates, and verified this one.
    pub(crate) fn client_name(&self) -> Option<&Arc<str>> {
        self.client_name.as_ref()
    }

    /// The answer is handed over; the next request may come.
    pub(crate) fn set_idle(&self) {
        if self.response_state.load(Ordering::Relaxed) == RESPONSE_PENDING {
            self.response_state.store(RESPONSE_QUEUED, Ordering::Relaxed);
        }
        self.enter(IDLE);
    }

    /// The answer comes by itself and soon. A client that says meanwhile that it will send no more still gets it; of one that
    /// waits for an event this means that it has left.
    pub(crate) fn defer_eof(&self) {
        self.response_state.store(RESPONSE_PENDING, Ordering::Relaxed);
    }

    /// A request's body is being read.
    pub(crate) fn set_reading_body(&self) {
        self.enter(READING_BODY);
    }

    /// A request is being worked on, which takes the time that it takes.
    pub(crate) fn set_processing(&self) {
        self.enter(PROCESSING);
    }

    /// How long to wait before looking again; `None` if the connection is too slow.
    pub(crate) fn next_check(&self) -> Option<Duration> {
        let now = self.clock.now();
        let since = self.since.load(Ordering::Relaxed);
        let phase = match self.phase.load(Ordering::Relaxed) {
            IDLE => Some(since + IDLE_TIMEOUT_MS),
            READING_HEADERS => Some(since + HEADER_TIMEOUT_MS),
            READING_BODY => Some(since + BODY_TIMEOUT_MS),
            _ => None,
        };
        let stall = self.stalled_since.load(Ordering::Relaxed).checked_sub(1);
        let deadline = [phase, stall.map(|since| since + STALL_TIMEOUT_MS)]
            .into_iter()
            .flatten()
            .min();
        let Some(deadline) = deadline else {
            return Some(Duration::from_millis(RECHECK_INTERVAL_MS));
        };
        // A connection that is idle now may begin a head, whose time is the shortest.
        let left = deadline.checked_sub(now).filter(|left| *left > 0)?;
        Some(Duration::from_millis(left.min(HEADER_TIMEOUT_MS)))
    }

    /// Whether something could not be sent yet.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_since.load(Ordering::Relaxed) != 0
    }

    /// An answer of so many bytes is handed over.
    pub(crate) fn set_response_size(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(0);
        self.response_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Accounts for the answer while its sending halts; true if the connection is to be cut, to make room for others. `place`
    /// is for this function alone: the beginning of the halt, and what is accounted for it.
    pub(crate) fn is_evicted(
        &self,
        entry: &mut Option<(u64, StalledResponse)>,
        backlog: &Arc<Backlog>,
        context: &mut Context<'_>,
    ) -> bool {
        let stalled = self.stalled_since.load(Ordering::Relaxed);
        if stalled == 0 {
            *entry = None;
            return false;
        }
        if entry.as_ref().is_none_or(|(since, _)| *since != stalled) {
            // The old place goes first: it is the same answer's.
            drop(entry.take());
            *entry = Some((
                stalled,
                backlog.add_response(self.response_bytes.load(Ordering::Relaxed)),
            ));
        }
        entry
            .as_mut()
            .is_some_and(|(_, entry)| Pin::new(entry).poll(context).is_ready())
    }

    fn enter(&self, phase: u8) {
        self.phase.store(phase, Ordering::Relaxed);
        self.since.store(self.clock.now(), Ordering::Relaxed);
    }

    /// Bytes of a request have come.
    pub(crate) fn received(&self) {
        if self.phase.load(Ordering::Relaxed) == IDLE {
            self.enter(READING_HEADERS);
        }
    }

    /// So many bytes were sent; `None` if none could be.
    fn record_sent(&self, bytes: Option<usize>) {
        let stalled = self.stalled_since.load(Ordering::Relaxed);
        match bytes {
            Some(bytes) if stalled != 0 => {
                let total = self.sent_since_stall.load(Ordering::Relaxed) + bytes;
                self.sent_since_stall.store(total, Ordering::Relaxed);
                if total >= MIN_PROGRESS_BYTES {
                    self.clear_stall();
                }
            }
            None if stalled == 0 => {
                self.sent_since_stall.store(0, Ordering::Relaxed);
                self.stalled_since.store(self.clock.now() + 1, Ordering::Relaxed);
            }
            Some(_) | None => {}
        }
    }

    fn clear_stall(&self) {
        self.stalled_since.store(0, Ordering::Relaxed);
    }
}

/// What a poll for writing sent.
fn bytes_written(polled: &Poll<std::io::Result<usize>>) -> Option<usize> {
    match polled {
        Poll::Ready(sent) => Some(sent.as_ref().copied().unwrap_or(0)),
        Poll::Pending => None,
    }
}

/// A socket that tells its pace.
#[derive(Debug)]
pub(crate) struct TrackedSocket<S> {
    pub(crate) socket: S,
    pub(crate) state: Arc<ConnectionState>,
    /// What was read already, to be read again.
    pub(crate) read_ahead: BytesMut,
    /// An end of what the client sends was passed over.
    pub(crate) eof_deferred: bool,
    /// Mends what small clients write, once hyper reads.
    lines: RequestLines,
    /// What was mended and not read yet.
    normalized: Vec<u8>,
    /// hyper's buffer, which grows with the longest request.
    pub(crate) buffer: Charge,
    /// Bytes of the present request so far.
    request_bytes: usize,
}

/// The most that hyper reads ahead.
pub(crate) const MAX_BUFFER_BYTES: usize = 64 << 10;

/// Room for the next piece of a request's head.
const READ_CHUNK_BYTES: usize = 4 << 10;

impl<S> TrackedSocket<S> {
    pub(crate) fn new(socket: S, state: Arc<ConnectionState>) -> TrackedSocket<S> {
        TrackedSocket {
            buffer: state.account.charge(0),
            request_bytes: 0,
            socket,
            state,
            read_ahead: BytesMut::new(),
            eof_deferred: false,
            lines: RequestLines::default(),
            normalized: Vec::new(),
        }
    }

    fn charge_buffer(&mut self, received: usize) {
        if self.state.phase.load(Ordering::Relaxed) == IDLE {
            self.request_bytes = 0;
        }
        self.request_bytes = (self.request_bytes + received).min(MAX_BUFFER_BYTES);
        self.buffer.set(self.buffer.bytes().max(self.request_bytes));
    }

    fn drain_normalized(&mut self, buffer: &mut ReadBuf<'_>) {
        let count = buffer.remaining().min(self.normalized.len());
        buffer.put_slice(&self.normalized[..count]);
        self.normalized.drain(..count);
    }
}

impl<S: Socket> AsyncRead for TrackedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let this = &mut *self;
        if !this.read_ahead.is_empty() {
            let ahead = this.read_ahead.split();
            this.lines.mend(&ahead, &mut this.normalized);
        }
        if !this.normalized.is_empty() {
            this.drain_normalized(buffer);
            this.state.received();
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let passthrough = usize::try_from(this.lines.unlooked()).unwrap_or(usize::MAX);
        let polled = if passthrough > 0 {
            let count = passthrough.min(buffer.remaining());
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(count));
            let polled = Pin::new(&mut this.socket).poll_read(context, &mut part);
            let count = part.filled().len();
            buffer.advance(count);
            this.lines.skip(u64::try_from(count).unwrap_or(u64::MAX));
            polled
        } else {
            let mut chunk = [0; READ_CHUNK_BYTES];
            let mut chunk = ReadBuf::new(&mut chunk);
            let polled = Pin::new(&mut this.socket).poll_read(context, &mut chunk);
            this.lines.mend(chunk.filled(), &mut this.normalized);
            this.drain_normalized(buffer);
            polled
        };
        if buffer.filled().len() > before {
            self.charge_buffer(buffer.filled().len() - before);
            self.state.received();
        } else if matches!(polled, Poll::Ready(Ok(())))
            && buffer.remaining() > 0
            && self.state.response_state.load(Ordering::Relaxed) != NO_RESPONSE
        {
            // The end, which is read again when the answer is sent.
            self.eof_deferred = true;
            return Poll::Pending;
        }
        polled
    }
}

impl<S: Socket> AsyncWrite for TrackedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let Some(rewritten) = with_words(bytes) else {
            let polled = Pin::new(&mut self.socket).poll_write(context, bytes);
            self.state.record_sent(bytes_written(&polled));
            return polled;
        };
        // It is the last answer of the connection, and short: it goes out at once or not at all.
        let polled = Pin::new(&mut self.socket).poll_write(context, &rewritten);
        polled.map_ok(|_| bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        if let [only] = slices {
            return self.poll_write(context, only);
        }
        let polled = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        self.state.record_sent(bytes_written(&polled));
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        // Whoever writes here flushes when nothing is left to write.
        self.state.clear_stall();
        if self.state.response_state.load(Ordering::Relaxed) == RESPONSE_QUEUED {
            self.state.response_state.store(NO_RESPONSE, Ordering::Relaxed);
            if std::mem::take(&mut self.eof_deferred) {
                context.waker().wake_by_ref();
            }
        }
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::{ConnectionState, MIN_PROGRESS_BYTES};
    use crate::budget::{Budget, Shares};
    use crate::clock::Clock;

    #[test]
    fn slow_trickle_does_not_clear_stall() {
        let budget = std::sync::Arc::new(Budget::new(Shares::new(1 << 30, 0)));
        let state = ConnectionState::new(Clock::new(), budget.open_account());
        state.record_sent(Some(10));
        assert!(!state.is_stalled());
        state.record_sent(None);
        state.record_sent(Some(MIN_PROGRESS_BYTES - 1));
        state.record_sent(None);
        assert!(state.is_stalled());
        state.record_sent(Some(1));
        assert!(!state.is_stalled());
        state.record_sent(None);
        state.record_sent(Some(MIN_PROGRESS_BYTES - 1));
        assert!(state.is_stalled(), "each stall is counted for itself");
        state.clear_stall();
        assert!(!state.is_stalled());
    }
}
