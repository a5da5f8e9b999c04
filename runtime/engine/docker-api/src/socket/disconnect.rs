//! Detects client disconnects. A half-close does not count: the client may still be waiting for its response.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::watch;

use crate::http::ClientSocket;

/// How often to check whether a client has disconnected. Bounds how long an idle stream counts towards the
/// connection limit after its client is gone.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Polls a socket for hangup. Over TCP a full close looks like a half-close until the client responds to a
/// keepalive probe with a reset.
#[derive(Debug)]
pub(super) struct DisconnectWatch {
    stream: Option<Arc<OwnedFd>>,
    poll_interval: Duration,
}

impl DisconnectWatch {
    /// Watches a connection through a duplicate of its file descriptor.
    pub(super) fn new(stream: &impl AsFd) -> Self {
        let copy = stream.as_fd().try_clone_to_owned();
        Self {
            // If `dup` fails, the disconnect is only noticed at the next write.
            stream: copy
                .inspect_err(|error| tracing::debug!(%error, "cannot watch for client disconnect"))
                .ok()
                .map(Arc::new),
            poll_interval: POLL_INTERVAL,
        }
    }

    /// A handle to the client's socket, for resizing its send buffer and detecting a disconnect.
    pub(super) fn client_socket(&self) -> ClientSocket {
        self.stream.clone().map(ClientSocket::new).unwrap_or_default()
    }

    /// Returns once the client has disconnected and no handler is running, so a started request completes and
    /// only its response is dropped.
    pub(super) async fn disconnected_and_idle(&self, mut busy: watch::Receiver<bool>) {
        // Sleep before the first check, so that short-lived connections, which are the majority, are never polled.
        loop {
            tokio::time::sleep(self.poll_interval).await;
            if self.is_disconnected() {
                break;
            }
        }
        // Wait for the current request to finish. An error only means that the connection is already closed.
        let _ = busy.wait_for(|busy| !busy).await;
    }

    fn is_disconnected(&self) -> bool {
        // With no events requested, `poll` reports only a full close (`POLLHUP`) or a reset (`POLLERR`).
        self.stream.as_ref().is_some_and(|stream| {
            let mut poll_fds = [PollFd::new(stream, PollFlags::empty())];
            let polled = poll(&mut poll_fds, Some(&Timespec::default()));
            polled.is_ok() && poll_fds[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixStream;
    use tokio::time::timeout;

    use super::*;

    /// How long to wait when asserting that nothing happens.
    const SHORT_WAIT: Duration = Duration::from_millis(50);

    fn fast_polling_watch(server: &UnixStream) -> DisconnectWatch {
        DisconnectWatch {
            poll_interval: Duration::from_millis(1),
            ..DisconnectWatch::new(server)
        }
    }

    #[tokio::test]
    async fn half_close_is_not_a_disconnect() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let disconnect = fast_polling_watch(&server);
        let (_busy_sender, busy) = watch::channel(false);
        client.write_all(b"a").await.unwrap();
        client.shutdown().await.unwrap();
        let waited = timeout(SHORT_WAIT, disconnect.disconnected_and_idle(busy.clone())).await;
        assert!(waited.is_err());
        drop(client);
        disconnect.disconnected_and_idle(busy).await;
    }

    #[tokio::test]
    async fn running_handler_finishes_after_disconnect() {
        let (client, server) = UnixStream::pair().unwrap();
        let disconnect = fast_polling_watch(&server);
        drop(client);
        let (busy_sender, busy) = watch::channel(true);
        let waited = timeout(SHORT_WAIT, disconnect.disconnected_and_idle(busy.clone())).await;
        assert!(waited.is_err());
        busy_sender.send_replace(false);
        disconnect.disconnected_and_idle(busy).await;
    }
}
