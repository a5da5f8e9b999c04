//! Room in the kernel for what a client has not read yet.

use std::fmt;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::set_socket_send_buffer_size_force;

/// What may wait there for one client, in bytes: more than the last words of a process on their way to a slow reader.
const SHUTDOWN_SEND_BUFFER_BYTES: usize = 8 * 1024 * 1024;

/// How often the client of a silent process is checked for having disconnected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The connection that a request came by, as far as its room goes.
#[derive(Clone, Default)]
pub(crate) struct ClientSocket(Option<Arc<dyn AsFd + Send + Sync>>);

impl fmt::Debug for ClientSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("SendRoom").finish_non_exhaustive()
    }
}

impl ClientSocket {
    /// That of a connection which somebody else reads and writes.
    pub(crate) fn new(connection: Arc<impl AsFd + Send + Sync + 'static>) -> Self {
        Self(Some(connection))
    }

    /// Resolves when the client has closed the connection in both directions. One that has closed its input may still read.
    pub(crate) async fn disconnected(&self) {
        let Some(stream) = &self.0 else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(DISCONNECT_POLL_INTERVAL).await;
            let mut polled = [PollFd::new(stream, PollFlags::empty())];
            if poll(&mut polled, Some(&Timespec::default())).is_ok_and(|events| events > 0) {
                return;
            }
        }
    }

    /// Has the kernel take what still waits for the client, and deliver it also when this process is gone.
    pub(crate) fn grow_send_buffer(&self) {
        let result = self
            .0
            .as_ref()
            .map(|stream| set_socket_send_buffer_size_force(stream, SHUTDOWN_SEND_BUFFER_BYTES));
        if let Some(Err(error)) = result {
            tracing::debug!(%error, "a slow client may miss the end of its output");
        }
    }
}
