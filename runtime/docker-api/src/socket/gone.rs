//! Whether a client is still there. One that has closed its sending half only may wait for its answer.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::watch;

use crate::http::SendRoom;

/// How often is looked whether a client is still there. A silent stream keeps its place as long at most.
const LOOK: Duration = Duration::from_secs(2);

/// The end of a connection, as the kernel sees it. A TCP client that closes looks like one that has sent everything, until
/// it answers a keep-alive probe with a reset.
#[derive(Debug)]
pub(super) struct DisconnectWatch {
    stream: Option<Arc<OwnedFd>>,
    look: Duration,
}

impl DisconnectWatch {
    /// Looks at a connection that somebody else reads and writes.
    pub(super) fn of(stream: &impl AsFd) -> Self {
        let copy = stream.as_fd().try_clone_to_owned();
        Self {
            // Without a descriptor to spare the client is noticed when something is sent to it.
            stream: copy
                .inspect_err(|error| tracing::debug!(%error, "a client is not watched"))
                .ok()
                .map(Arc::new),
            look: LOOK,
        }
    }

    /// The room of the same connection.
    pub(super) fn room(&self) -> SendRoom {
        self.stream.clone().map(SendRoom::of).unwrap_or_default()
    }

    /// Returns when the client is gone and no handler is at work: what was begun is ended, and only its answer is dropped.
    pub(super) async fn between_handlers(&self, mut at_work: watch::Receiver<bool>) {
        // Most connections have ended by the first look.
        loop {
            tokio::time::sleep(self.look).await;
            if self.is_so() {
                break;
            }
        }
        // Without a sender the connection itself has ended.
        let _ = at_work.wait_for(|at_work| !at_work).await;
    }

    fn is_so(&self) -> bool {
        // Nothing is asked for: what is told all the same is a connection that is closed on both sides, or reset.
        self.stream.as_ref().is_some_and(|stream| {
            let mut looked = [PollFd::new(stream, PollFlags::empty())];
            let polled = poll(&mut looked, Some(&Timespec::default()));
            polled.is_ok() && looked[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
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
    const SHORT: Duration = Duration::from_millis(50);

    fn gone(server: &UnixStream) -> DisconnectWatch {
        DisconnectWatch {
            look: Duration::from_millis(1),
            ..DisconnectWatch::of(server)
        }
    }

    #[tokio::test]
    async fn half_of_a_connection_is_no_end() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let gone = gone(&server);
        let (_working, at_work) = watch::channel(false);
        client.write_all(b"a").await.unwrap();
        client.shutdown().await.unwrap();
        let waited = timeout(SHORT, gone.between_handlers(at_work.clone())).await;
        assert!(waited.is_err());
        drop(client);
        gone.between_handlers(at_work).await;
    }

    #[tokio::test]
    async fn a_handler_comes_to_its_end() {
        let (client, server) = UnixStream::pair().unwrap();
        let gone = gone(&server);
        drop(client);
        let (working, at_work) = watch::channel(true);
        let waited = timeout(SHORT, gone.between_handlers(at_work.clone())).await;
        assert!(waited.is_err());
        working.send_replace(false);
        gone.between_handlers(at_work).await;
    }
}
