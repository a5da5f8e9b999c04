//! A connection wrapper that fixes slightly malformed HTTP requests from simple clients, and adds a body to
//! empty error responses.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use berth_wire::request_lines::{RequestLines, with_words};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Buffer size for reading request headers.
const CHUNK_BYTES: usize = 4 * 1024;

/// The first bytes of an HTTP `101 Switching Protocols` response.
const UPGRADE_RESPONSE_PREFIX: &[u8] = b"HTTP/1.1 101 ";

#[derive(Debug)]
pub(super) struct RepairedStream<S> {
    stream: S,
    lines: RequestLines,
    /// Request bytes, with malformed syntax already corrected, that the HTTP server has not read yet.
    ready: Vec<u8>,
    consumed: usize,
    /// After an upgrade, writes are no longer HTTP responses.
    is_upgraded: bool,
}

impl<S> RepairedStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            lines: RequestLines::default(),
            ready: Vec::new(),
            consumed: 0,
            is_upgraded: false,
        }
    }

    fn drain_into(&mut self, buffer: &mut ReadBuf<'_>) {
        let rest = &self.ready[self.consumed..];
        let count = rest.len().min(buffer.remaining());
        buffer.put_slice(&rest[..count]);
        self.consumed += count;
        if self.consumed == self.ready.len() {
            self.ready.clear();
            self.consumed = 0;
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RepairedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if !this.ready.is_empty() {
            this.drain_into(buffer);
            return Poll::Ready(Ok(()));
        }
        let passthrough = usize::try_from(this.lines.unlooked()).unwrap_or(usize::MAX);
        if passthrough > 0 {
            let count = passthrough.min(buffer.remaining());
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(count));
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut part))?;
            let count = part.filled().len();
            buffer.advance(count);
            this.lines.skip(u64::try_from(count).unwrap_or(u64::MAX));
            return Poll::Ready(Ok(()));
        }
        let mut chunk = [0; CHUNK_BYTES];
        let mut chunk = ReadBuf::new(&mut chunk);
        ready!(Pin::new(&mut this.stream).poll_read(context, &mut chunk))?;
        this.lines.mend(chunk.filled(), &mut this.ready);
        this.drain_into(buffer);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RepairedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let with_body = if self.is_upgraded { None } else { with_words(bytes) };
        let Some(with_body) = with_body else {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
            self.is_upgraded |= bytes.starts_with(UPGRADE_RESPONSE_PREFIX);
            return Poll::Ready(Ok(written));
        };
        // Partial writes need no handling: this error response is short and is the last one on the connection.
        ready!(Pin::new(&mut self.stream).poll_write(context, &with_body))?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        chunks: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match chunks {
            [only] => self.poll_write(context, only),
            chunks => Pin::new(&mut self.stream).poll_write_vectored(context, chunks),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn error_body_is_added_only_before_upgrade() {
        let error_response = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n";
        let written = async |switch: &[u8]| {
            let (near, mut far) = duplex(1024);
            let mut stream = RepairedStream::new(near);
            stream.write_all(switch).await.unwrap();
            stream.write_all(error_response).await.unwrap();
            drop(stream);
            let mut all = Vec::new();
            far.read_to_end(&mut all).await.unwrap();
            all.split_off(switch.len())
        };
        assert!(written(b"").await.ends_with(b"400 Bad Request"));
        assert_eq!(written(b"HTTP/1.1 101 UPGRADED\r\n\r\n").await, error_response);
    }
}
