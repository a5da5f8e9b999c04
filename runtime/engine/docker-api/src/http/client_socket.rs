//! Socket-level access to a client connection: send buffer size and disconnect detection.

use std::fmt;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::set_socket_send_buffer_size_force;

/// Send buffer size at shutdown, large enough for a process's final output to a slow client.
const SHUTDOWN_SEND_BUFFER_BYTES: usize = 8 * 1024 * 1024;

/// How often to check for a client disconnect while the process produces no output.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to the socket that a request arrived on.
#[derive(Clone, Default)]
pub(crate) struct ClientSocket(Option<Arc<dyn AsFd + Send + Sync>>);

impl fmt::Debug for ClientSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("ClientSocket").finish_non_exhaustive()
    }
}

impl ClientSocket {
    /// Creates a handle to a client's socket. The handle never reads or writes data.
    pub(crate) fn new(connection: Arc<impl AsFd + Send + Sync + 'static>) -> Self {
        Self(Some(connection))
    }

    /// Resolves when the client has fully closed the connection. A half-closed client may still be reading.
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

    /// Enlarges the send buffer, so that the kernel delivers pending output even after this process exits.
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
