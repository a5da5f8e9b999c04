//! A container process's live stdio streams, provided by the keeper.
//!
//! A slow reader normally blocks the process. Older keepers instead disconnect a reader that stalls for
//! ten seconds, so this module buffers their output.

use std::io;
use std::pin::pin;
use std::time::Duration;

use berth_exec::AttachedSocket;
use bytes::BytesMut;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// Read buffer size: the largest output frame that the keeper writes.
const READ_BUFFER_BYTES: usize = 64 * 1024 + 8;

/// How often output is read into memory while the client is slow. Must be under ten seconds, after which
/// older versions of the keeper disconnect.
const DRAIN_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum bytes of container output read into memory at a time while the client is slow. Equals one full
/// socket buffer.
const MAX_DRAIN_BYTES: usize = 256 * 1024;

/// Maximum container output buffered per attached reader, enough for a stall of about 15 minutes. Further
/// output is lost, and the reader gets an error after the buffered data.
const MAX_BUFFERED_BYTES: usize = 64 * 1024 * 1024;

/// A connection to the input and output of a process.
#[derive(Debug)]
pub struct AttachedStdio {
    stream: UnixStream,
    has_backpressure: bool,
}

/// A process's output stream: multiplexed stdout and stderr frames, or plain bytes in raw mode.
#[derive(Debug)]
pub struct AttachedOutput {
    stream: OwnedReadHalf,
    /// How often to read the socket into memory while the client is slow; `None` if the keeper
    /// blocks the process instead.
    drain_interval: Option<Duration>,
    buffered: BytesMut,
    /// The buffer limit was reached and reading stopped, so the keeper may have disconnected
    /// and dropped output.
    is_full: bool,
}

impl AttachedStdio {
    /// Wraps a socket attached to a process's stdio. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the runtime.
    pub fn new(attached: AttachedSocket) -> io::Result<Self> {
        let stream = std::os::unix::net::UnixStream::from(attached.socket);
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream: UnixStream::from_std(stream)?,
            has_backpressure: attached.has_backpressure,
        })
    }

    /// Splits into output and input. Shutting down or dropping the input closes the process's stdin.
    #[must_use]
    pub fn into_split(self) -> (AttachedOutput, OwnedWriteHalf) {
        let (stream, input) = self.stream.into_split();
        let output = AttachedOutput {
            stream,
            drain_interval: (!self.has_backpressure).then_some(DRAIN_INTERVAL),
            buffered: BytesMut::new(),
            is_full: false,
        };
        (output, input)
    }
}

impl AttachedOutput {
    /// Appends the process's next output to `buffer` and returns its length, or 0 at EOF. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the remaining output was lost.
    pub async fn read(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        if !self.buffered.is_empty() {
            let count = self.buffered.len();
            buffer.unsplit(std::mem::take(&mut self.buffered));
            return Ok(count);
        }
        buffer.reserve(READ_BUFFER_BYTES);
        match self.stream.read_buf(buffer).await? {
            0 if self.is_full => Err(io::Error::other(
                "the rest of the output is lost: it was not read for too long",
            )),
            count => Ok(count),
        }
    }

    /// Awaits `delivery` without a timeout. Meanwhile buffers the process's output if the keeper
    /// is an older version that disconnects stalled readers.
    pub async fn buffer_while<T>(&mut self, delivery: impl Future<Output = T>) -> T {
        let Some(drain_interval) = self.drain_interval else {
            return delivery.await;
        };
        let mut delivery = pin!(delivery);
        loop {
            match tokio::time::timeout(drain_interval, &mut delivery).await {
                Ok(delivered) => return delivered,
                Err(_) => self.drain_socket(),
            }
        }
    }

    fn drain_socket(&mut self) {
        if self.buffered.len() >= MAX_BUFFERED_BYTES {
            self.is_full = true;
            return;
        }
        let end = self.buffered.len() + MAX_DRAIN_BYTES;
        while self.buffered.len() < end {
            self.buffered.reserve(READ_BUFFER_BYTES);
            // Stop on EOF or an error without reporting it: the next `read` call will encounter it again.
            if !matches!(self.stream.try_read_buf(&mut self.buffered), Ok(1..)) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::io::AsyncWriteExt;
    use tokio::time::timeout;

    use super::*;

    const SHORT_INTERVAL: Duration = Duration::from_millis(20);

    fn attached_output_pair(drain_interval: Option<Duration>) -> (AttachedOutput, UnixStream) {
        let (stream, keeper) = UnixStream::pair().unwrap();
        let attached = AttachedStdio {
            stream,
            has_backpressure: true,
        };
        let (output, _) = attached.into_split();
        (
            AttachedOutput {
                drain_interval,
                ..output
            },
            keeper,
        )
    }

    /// Writes until the socket is full.
    fn fill_socket_buffer(keeper: &UnixStream) -> usize {
        let mut written = 0;
        while let Ok(count) = keeper.try_write(&[b'a'; 4096]) {
            written += count;
        }
        written
    }

    async fn read_all(output: &mut AttachedOutput) -> io::Result<usize> {
        let mut all = BytesMut::new();
        while output.read(&mut all).await? > 0 {}
        Ok(all.len())
    }

    #[tokio::test]
    async fn old_keeper_is_drained_while_reader_stalls() {
        let (mut output, mut keeper) = attached_output_pair(Some(SHORT_INTERVAL));
        let mut written = fill_socket_buffer(&keeper);
        for _ in 0..3 {
            let taken = async {
                keeper.writable().await.unwrap();
                fill_socket_buffer(&keeper)
            };
            let more = output.buffer_while(taken).await;
            assert!(more > 0, "nothing was drained");
            written += more;
        }
        let end = async {
            keeper.write_all(b"end").await.unwrap();
            drop(keeper);
        };
        output.buffer_while(end).await;
        assert_eq!(read_all(&mut output).await.unwrap(), written + 3);
    }

    #[tokio::test]
    async fn buffer_overflow_is_reported_as_error() {
        let (mut output, keeper) = attached_output_pair(Some(SHORT_INTERVAL));
        output.buffered = BytesMut::zeroed(MAX_BUFFERED_BYTES);
        let pause = timeout(3 * SHORT_INTERVAL, pending::<()>());
        assert!(output.buffer_while(pause).await.is_err());
        drop(keeper);
        assert!(read_all(&mut output).await.is_err());
    }

    #[tokio::test]
    async fn keeper_with_backpressure_is_not_drained() {
        let (mut output, keeper) = attached_output_pair(None);
        let written = fill_socket_buffer(&keeper);
        let pause = timeout(3 * SHORT_INTERVAL, pending::<()>());
        assert!(output.buffer_while(pause).await.is_err());
        assert_eq!(fill_socket_buffer(&keeper), 0, "output was buffered unnecessarily");
        drop(keeper);
        assert_eq!(read_all(&mut output).await.unwrap(), written);
    }
}
