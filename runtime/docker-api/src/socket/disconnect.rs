//! Whether a client is still there. One that has closed its sending half only may wait for its answer.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::watch;

use crate::http::ClientSocket;

/// How often is looked whether a client is still there. A silent stream keeps its place as long at most.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The end of a connection, as the kernel sees it. A TCP client that closes looks like one that has sent everything, until
/// it answers a keep-alive probe with a reset.
#[derive(Debug)]
pub(super) struct DisconnectWatch {
    stream: Option<Arc<OwnedFd>>,
    poll_interval: Duration,
}

impl DisconnectWatch {
    /// Looks at a connection that somebody else reads and writes.
    pub(super) fn new(stream: &impl AsFd) -> Self {
        let copy = stream.as_fd().try_clone_to_owned();
        Self {
            // Without a descriptor to spare the client is noticed when something is sent to it.
            stream: copy
                .inspect_err(|error| tracing::debug!(%error, "a client is not watched"))
                .ok()
                .map(Arc::new),
            poll_interval: POLL_INTERVAL,
        }
    }

    /// The room of the same connection.
    pub(super) fn send_buffer(&self) -> ClientSocket {
        self.stream.clone().map(ClientSocket::new).unwrap_or_default()
    }

    /// Returns when the client is gone and no handler is at work: what was begun is ended, and only its answer is dropped.
    pub(super) async fn disconnected_and_idle(&self, mut busy: watch::Receiver<bool>) {
        // Most connections have ended by the first look.
        loop {
            tokio::time::sleep(self.poll_interval).await;
            if self.is_disconnected() {
                break;
            }
        }
        // Without a sender the connection itself has ended.
        let _ = busy.wait_for(|busy| !busy).await;
    }

    fn is_disconnected(&self) -> bool {
        // Nothing is asked for: what is told all the same is a connection that is closed on both sides, or reset.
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

    /// Long enough for whatever would wrongly happen.
    const SHORT_WAIT: Duration = Duration::from_millis(50);

    fn fast_watch(server: &UnixStream) -> DisconnectWatch {
        DisconnectWatch {
            poll_interval: Duration::from_millis(1),
            ..DisconnectWatch::new(server)
        }
    }

    #[tokio::test]
    async fn half_close_is_not_a_disconnect() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let disconnect = fast_watch(&server);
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
        let disconnect = fast_watch(&server);
        drop(client);
        let (busy_sender, busy) = watch::channel(true);
        let waited = timeout(SHORT_WAIT, disconnect.disconnected_and_idle(busy.clone())).await;
        assert!(waited.is_err());
        busy_sender.send_replace(false);
        disconnect.disconnected_and_idle(busy).await;
    }
}
