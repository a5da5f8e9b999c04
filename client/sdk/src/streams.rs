//! Streaming responses: container output frames, JSON lines, and attached raw streams.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use berth_futures::slack::patient_timeout_at;
use berth_wire::docker::{Frame, FrameDecoder, Stream};
use bytes::{Bytes, BytesMut};
use http::Response;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWrite, ReadHalf, WriteHalf};
use tokio::time::Instant;

/// Read buffer size for an attached stream.
const READ_SIZE: usize = 32 * 1024;

/// Maximum line length in a JSON stream; a longer line is an error.
const MAX_LINE_BYTES: usize = 4 * 1024 * 1024;

/// The next chunk of a response body; `None` at its end.
pub(crate) async fn next_chunk(body: &mut Incoming) -> io::Result<Option<Bytes>> {
    loop {
        match body.frame().await {
            None => return Ok(None),
            Some(Err(error)) => return Err(io::Error::other(error)),
            // Return only data frames; HTTP trailers are ignored.
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    return Ok(Some(data));
                }
            }
        }
    }
}

/// A tar archive being downloaded.
#[derive(Debug)]
pub struct ArchiveStream {
    body: Incoming,
}

impl ArchiveStream {
    pub(crate) fn new(response: Response<Incoming>) -> Self {
        Self {
            body: response.into_body(),
        }
    }

    /// The next chunk of the archive; `None` at its end.
    ///
    /// # Errors
    /// If the connection breaks, which is also how the engine signals an incomplete archive.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        next_chunk(&mut self.body).await
    }
}

/// Wraps raw bytes as a stdout frame, since TTY output is not multiplexed.
fn raw_stdout_frame(bytes: &[u8]) -> Frame {
    Frame {
        stream: Stream::Stdout,
        payload: bytes.to_vec(),
    }
}

/// Container output, demultiplexed into stdout and stderr frames.
#[derive(Debug)]
pub struct FrameStream {
    body: Incoming,
    decoder: FrameDecoder,
    /// Whether the output has no frame headers, as with a TTY.
    raw: bool,
    rotated_until: Option<i64>,
}

impl FrameStream {
    pub(crate) fn new(response: Response<Incoming>) -> Self {
        let begins = response.headers().get(berth_wire::logs::LOG_BEGINS_HEADER);
        Self {
            rotated_until: begins.and_then(|value| berth_wire::clock::parse_rfc3339(value.to_str().ok()?)),
            body: response.into_body(),
            decoder: FrameDecoder::new(),
            raw: false,
        }
    }

    /// When a log begins, in Unix nanoseconds, if rotation has deleted lines that its `since` may cover.
    #[must_use]
    pub fn rotated_until(&self) -> Option<i64> {
        self.rotated_until
    }

    /// Disables demultiplexing, for a container with a TTY.
    #[must_use]
    pub fn raw(self, raw: bool) -> Self {
        Self { raw, ..self }
    }

    /// The next frame; `None` at the end.
    ///
    /// # Errors
    /// If the connection breaks, or a frame is truncated or invalid.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = self.decoder.next_frame().map_err(io::Error::other)? {
                return Ok(Some(frame));
            }
            match next_chunk(&mut self.body).await? {
                Some(bytes) if self.raw => return Ok(Some(raw_stdout_frame(&bytes))),
                Some(bytes) => self.decoder.push(&bytes),
                None => return self.decoder.finish().map(|()| None).map_err(io::Error::other),
            }
        }
    }
}

/// A stream of newline-delimited JSON.
#[derive(Debug)]
pub struct LineStream {
    body: Incoming,
    buffer: BytesMut,
    /// How many bytes of `buffer` are known to have no newline.
    searched: usize,
    /// When the wait for the next chunk began. It continues after a cancelled call.
    waiting_since: Option<Instant>,
    max_line_bytes: usize,
}

impl LineStream {
    pub(crate) fn new(response: Response<Incoming>) -> Self {
        Self {
            body: response.into_body(),
            buffer: BytesMut::new(),
            searched: 0,
            waiting_since: None,
            max_line_bytes: MAX_LINE_BYTES,
        }
    }

    /// Sets the maximum line length in bytes.
    pub(crate) fn with_max_line_bytes(self, max_line_bytes: usize) -> Self {
        Self { max_line_bytes, ..self }
    }

    /// The next non-empty line, without its newline; `None` at the end of the stream.
    ///
    /// # Errors
    /// If the connection breaks or a line exceeds the size limit.
    pub async fn next_line(&mut self) -> io::Result<Option<String>> {
        self.next_line_within(None).await
    }

    /// Like [`Self::next_line`], but also fails if no byte arrives for `idle_timeout`.
    ///
    /// # Errors
    /// As [`Self::next_line`], or after that time.
    pub async fn next_line_within(&mut self, idle_timeout: Option<Duration>) -> io::Result<Option<String>> {
        loop {
            if let Some(end) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(std::mem::take(&mut self.searched) + end + 1);
                let line = String::from_utf8_lossy(&line).trim().to_owned();
                if !line.is_empty() {
                    return Ok(Some(line));
                }
                continue;
            }

            if self.buffer.len() > self.max_line_bytes {
                return Err(io::Error::other(format!(
                    "a line is longer than {} bytes",
                    self.max_line_bytes
                )));
            }
            self.searched = self.buffer.len();

            // The wait begins at the first call, so that cancelling and calling again does not extend the timeout.
            let since = *self.waiting_since.get_or_insert_with(Instant::now);
            let chunk = match idle_timeout {
                Some(limit) => patient_timeout_at(since + limit, next_chunk(&mut self.body)).await?,
                None => next_chunk(&mut self.body).await,
            };
            self.waiting_since = None;

            match chunk? {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                // The last line may lack its newline.
                None => {
                    self.searched = 0;
                    let rest = String::from_utf8_lossy(&std::mem::take(&mut self.buffer))
                        .trim()
                        .to_owned();
                    return Ok(Some(rest).filter(|rest| !rest.is_empty()));
                }
            }
        }
    }

    /// The next JSON value; `None` at the end of the stream.
    ///
    /// # Errors
    /// Same errors as [`LineStream::next_line`], or if the line cannot be deserialized.
    pub async fn next<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        match self.next_line().await? {
            None => Ok(None),
            Some(line) => berth_wire::json::from_str(&line).map(Some).map_err(io::Error::other),
        }
    }
}

/// Stdin of an attached container. Shutting it down sends EOF.
pub type AttachedInput = Pin<Box<dyn AsyncWrite + Send>>;

/// A container's input and output on one connection.
pub struct Attached {
    output: ReadHalf<TokioIo<Upgraded>>,
    input: Option<WriteHalf<TokioIo<Upgraded>>>,
    decoder: FrameDecoder,
    /// Whether the output has no frame headers, as with a TTY.
    raw: bool,
}

impl std::fmt::Debug for Attached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Attached").finish_non_exhaustive()
    }
}

impl Attached {
    pub(crate) fn new(upgraded: Upgraded) -> Self {
        let (output, input) = tokio::io::split(TokioIo::new(upgraded));
        Self {
            output,
            input: Some(input),
            decoder: FrameDecoder::new(),
            raw: false,
        }
    }

    /// Disables demultiplexing, for a process with a TTY.
    #[must_use]
    pub fn raw(self, raw: bool) -> Self {
        Self { raw, ..self }
    }

    /// Takes the stdin half; returns `None` on later calls. Keep it while reading output: the connection
    /// closes once both halves are dropped.
    #[must_use]
    pub fn take_input(&mut self) -> Option<AttachedInput> {
        self.input.take().map(|input| Box::pin(input) as AttachedInput)
    }

    /// The next output frame; `None` once the container has exited and all output is read.
    ///
    /// # Errors
    /// If the connection breaks, or a frame is truncated or invalid.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        let mut buffer = vec![0; READ_SIZE];
        loop {
            if let Some(frame) = self.decoder.next_frame().map_err(io::Error::other)? {
                return Ok(Some(frame));
            }
            match self.output.read(&mut buffer).await? {
                0 => return self.decoder.finish().map(|()| None).map_err(io::Error::other),
                count if self.raw => return Ok(Some(raw_stdout_frame(&buffer[..count]))),
                count => self.decoder.push(&buffer[..count]),
            }
        }
    }
}
