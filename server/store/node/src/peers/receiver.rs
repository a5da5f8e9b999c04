//! Reads the frames of an inbound peer connection, with a deadline on progress instead of on each frame.

use crate::peers::frame::{self, FrameKind};
use crate::peers::listener::{InboundError, write_response};
use crate::peers::wire::PeerStream;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, BufReader, ReadBuf, ReadHalf, WriteHalf};
use tokio::time::{Instant, timeout_at};

/// A connection is closed once no data has arrived for this long. A live peer pings far more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// While pings wait behind other data, the peer gets an empty pong this often. Longer than the interval of pings.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);

pub(super) struct FrameReceiver {
    reader: BufReader<ReadHalf<PeerStream>>,
    writer: WriteHalf<PeerStream>,
    has_progress: AtomicBool,
    next_check: Instant,
}

impl FrameReceiver {
    pub(super) fn new(socket: PeerStream) -> Self {
        let (reader, writer) = tokio::io::split(socket);
        Self {
            reader: BufReader::new(reader),
            writer,
            has_progress: AtomicBool::new(false),
            next_check: Instant::now() + PROGRESS_INTERVAL,
        }
    }

    pub(super) async fn read(&mut self, payload: &mut Vec<u8>) -> Result<FrameKind, InboundError> {
        let mut reader = ObservedReader {
            inner: &mut self.reader,
            has_progress: &self.has_progress,
        };
        let mut read = pin!(frame::read(&mut reader, payload));
        let mut idle_since = Instant::now();
        loop {
            if let Ok(kind) = timeout_at(self.next_check, &mut read).await {
                return Ok(kind?);
            }
            self.next_check = Instant::now() + PROGRESS_INTERVAL;
            if self.has_progress.swap(false, Ordering::Relaxed) {
                idle_since = Instant::now();
                write_pong(&mut self.writer, &[]).await?;
            } else if idle_since.elapsed() >= IDLE_TIMEOUT {
                return Err(InboundError::Timeout);
            }
        }
    }

    pub(super) async fn respond_to_ping(&mut self, payload: &[u8]) -> Result<(), InboundError> {
        self.has_progress.store(false, Ordering::Relaxed);
        self.next_check = Instant::now() + PROGRESS_INTERVAL;
        write_pong(&mut self.writer, payload).await
    }
}

async fn write_pong(writer: &mut WriteHalf<PeerStream>, payload: &[u8]) -> Result<(), InboundError> {
    let mut pong = Vec::new();
    frame::append_frame(&mut pong, FrameKind::Pong, payload);
    write_response(writer, &pong).await
}

struct ObservedReader<'a> {
    inner: &'a mut BufReader<ReadHalf<PeerStream>>,
    has_progress: &'a AtomicBool,
}

impl AsyncRead for ObservedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut *self.inner).poll_read(context, buffer);
        if poll.is_ready() {
            self.has_progress.store(true, Ordering::Relaxed);
        }
        poll
    }
}
