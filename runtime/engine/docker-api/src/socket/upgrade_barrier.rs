//! Delays stream data until the client has read the 101 response. Clients that read ahead (docker-py) lose
//! data that arrives with the headers, as a container's first output often would.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::time::{Instant, Sleep, sleep};

/// The first bytes of an HTTP `101 Switching Protocols` response.
const UPGRADE_RESPONSE_PREFIX: &[u8] = b"HTTP/1.1 101 ";

/// How long to wait for the client to read the 101 response before streaming anyway.
const CLIENT_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to check whether the client has read the 101 response.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
enum Phase {
    /// The connection has not been upgraded and carries ordinary HTTP responses.
    Http,
    /// The 101 response is sent but not yet read.
    Switching {
        since: Instant,
        poll_timer: Pin<Box<Sleep>>,
    },
    /// The client has read the 101 response.
    Stream,
}

/// A connection that blocks writes after a 101 response until the client has read it.
#[derive(Debug)]
pub(super) struct UpgradeBarrier {
    stream: UnixStream,
    phase: Phase,
}

impl UpgradeBarrier {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            phase: Phase::Http,
        }
    }

    fn poll_read_by_client(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Phase::Switching { since, poll_timer } = &mut self.phase else {
            return Poll::Ready(());
        };
        // Do not wait if the kernel cannot report the number of unread bytes.
        while berth_exec::unread_socket_bytes(&self.stream).is_ok_and(|bytes| bytes > 0)
            && since.elapsed() < CLIENT_READ_TIMEOUT
        {
            if poll_timer.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            poll_timer.as_mut().reset(Instant::now() + POLL_INTERVAL);
        }
        self.phase = Phase::Stream;
        Poll::Ready(())
    }

    fn on_write(&mut self, start: &[u8]) {
        if matches!(self.phase, Phase::Http) && start.starts_with(UPGRADE_RESPONSE_PREFIX) {
            self.phase = Phase::Switching {
                since: Instant::now(),
                poll_timer: Box::pin(sleep(POLL_INTERVAL)),
            };
        }
    }
}

impl AsyncRead for UpgradeBarrier {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for UpgradeBarrier {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        std::task::ready!(self.poll_read_by_client(context));
        let written = std::task::ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.on_write(bytes);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        chunks: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        std::task::ready!(self.poll_read_by_client(context));
        let written = std::task::ready!(Pin::new(&mut self.stream).poll_write_vectored(context, chunks))?;
        self.on_write(chunks.first().map_or(&[], |chunk| chunk));
        Poll::Ready(Ok(written))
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
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn stream_data_waits_until_upgrade_response_is_read() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let mut server = UpgradeBarrier::new(server);
        let head = b"HTTP/1.1 101 UPGRADED\r\n\r\n";
        server.write_all(head).await.unwrap();
        let writer = tokio::spawn(async move {
            server.write_all(b"output").await.unwrap();
            server.write_all(b" and more").await.unwrap();
        });
        // The server's writes must block until the client has read the 101 response.
        let mut buffer = [0; 512];
        let early = timeout(Duration::from_millis(50), async {
            while !writer.is_finished() {
                sleep(POLL_INTERVAL).await
            }
        });
        assert!(early.await.is_err());
        let count = client.read(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..count], head);
        writer.await.unwrap();
        let mut rest = String::new();
        client.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "output and more");
    }

    #[tokio::test]
    async fn other_responses_are_not_delayed() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let mut server = UpgradeBarrier::new(server);
        server.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        server.write_all(b"body").await.unwrap();
        drop(server);
        let mut all = String::new();
        client.read_to_string(&mut all).await.unwrap();
        assert!(all.ends_with("\r\n\r\nbody"));
    }
}
