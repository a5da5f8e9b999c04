//! Drives an HTTP/2 session on a socket: read, poll the calls, write.

use crate::Service;
use crate::frame::ProtocolViolation;
use crate::session::Session;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The read buffer size. The buffer is on the stack, so an idle connection holds none.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// Read-poll-write iterations before yielding to other connections.
const MAX_ITERATIONS_PER_POLL: usize = 4;

/// The error that closed a connection.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The socket failed.
    #[error(transparent)]
    Socket(#[from] io::Error),
    /// The client violated the protocol.
    #[error(transparent)]
    Client(#[from] ProtocolViolation),
}

/// A client's HTTP/2 connection, starting at the preface. The future serves it until it closes.
pub struct Connection<I, S: Service> {
    socket: I,
    session: Box<Session<S>>,
    /// Whether the socket needs a flush, because it may still be buffering written bytes, as a TLS stream does.
    needs_flush: bool,
}

impl<I, S: Service> std::fmt::Debug for Connection<I, S> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let calls = self.session.calls.count();
        formatter
            .debug_struct("Connection")
            .field("calls", &calls)
            .finish_non_exhaustive()
    }
}

impl<I, S: Service> Connection<I, S> {
    /// Creates the connection. No I/O happens until it is polled.
    pub fn new(socket: I, service: S) -> Connection<I, S> {
        Connection {
            socket,
            session: Box::new(Session::new(service)),
            needs_flush: false,
        }
    }

    /// Starts a graceful shutdown with GOAWAY. The connection closes when the calls in progress have finished.
    pub fn shut_down(&mut self) {
        self.session.start_shutdown();
    }

    /// Bytes buffered by the connection itself, excluding its gRPC calls. The caller must enforce a limit;
    /// checking between polls suffices, since each adds little.
    pub fn buffered_bytes(&self) -> usize {
        self.session.buffered_bytes()
    }

    /// How long the most stalled response has made no progress, counted in calls to [`Connection::stalled_bytes`].
    pub fn longest_stall(&self) -> u32 {
        self.session.calls.longest_stall
    }

    /// Whether any response data is waiting for the client to accept it.
    pub fn has_unsent_responses(&self) -> bool {
        self.session.calls.has_unsent_responses()
    }

    /// Returns the total unsent bytes of stalled responses: those that made no progress since this was last called.
    pub fn stalled_bytes(&mut self) -> usize {
        self.session.calls.stalled_bytes()
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin, S: Service> Connection<I, S> {
    /// Reads from the socket once. Returns false at EOF.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<bool, Error>> {
        let mut buffer = [MaybeUninit::uninit(); READ_BUFFER_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        ready!(Pin::new(&mut self.socket).poll_read(context, &mut buffer))?;
        if let Err(violation) = self.session.receive(buffer.filled()) {
            // Send the GOAWAY on a best-effort basis; do not wait for a misbehaving client to read it.
            drop(self.poll_write(context));
            return Poll::Ready(Err(violation.into()));
        }
        Poll::Ready(Ok(!buffer.filled().is_empty()))
    }

    /// Writes and flushes all buffered output.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let output = &mut self.session.output;
        while !output.unsent_data().is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, output.unsent_data()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => output.advance(count),
            }
            self.needs_flush = true;
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.socket).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin, S: Service> Future for Connection<I, S> {
    type Output = Result<(), Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let this = self.get_mut();
        this.session.calls.queue.clear_waker();
        // Write the previous poll's leftover output first: running many handlers could exhaust Tokio's
        // cooperative budget again and starve the write.
        let _ = this.poll_write(context)?;
        let mut is_drained = false;
        for _ in 0..MAX_ITERATIONS_PER_POLL {
            if !is_drained && !this.session.output.is_full() {
                match this.poll_read(context)? {
                    Poll::Ready(true) => {}
                    Poll::Ready(false) => return Poll::Ready(Ok(())),
                    Poll::Pending => is_drained = true,
                }
            }
            this.session.calls.run(&mut this.session.output);
            if this.poll_write(context)?.is_ready() && this.session.is_finished() {
                return Pin::new(&mut this.socket).poll_shutdown(context).map_err(Error::from);
            }
            let Session { calls, output, .. } = &mut *this.session;
            let has_work = !is_drained && !output.is_full() || calls.can_run(output);
            if !has_work && calls.queue.may_sleep(context.waker()) {
                output.shrink_if_idle();
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
