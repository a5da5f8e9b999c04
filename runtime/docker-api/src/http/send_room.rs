//! Room in the kernel for what a client has not read yet.

use std::fmt;
use std::os::fd::AsFd;
use std::sync::Arc;

use rustix::net::sockopt::set_socket_send_buffer_size_force;

/// What may wait there for one client, in bytes: more than the last words of a process on their way to a slow reader.
const WIDE: usize = 8 * 1024 * 1024;

/// The connection that a request came by, as far as its room goes.
#[derive(Clone, Default)]
pub(crate) struct SendRoom(Option<Arc<dyn AsFd + Send + Sync>>);

impl fmt::Debug for SendRoom {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("SendRoom").finish_non_exhaustive()
    }
}

impl SendRoom {
    /// That of a connection which somebody else reads and writes.
    pub(crate) fn of(connection: Arc<impl AsFd + Send + Sync + 'static>) -> Self {
        Self(Some(connection))
    }

    /// Has the kernel take what still waits for the client, and deliver it also when this process is gone.
    pub(crate) fn widen(&self) {
        let widened = self
            .0
            .as_ref()
            .map(|stream| set_socket_send_buffer_size_force(stream, WIDE));
        if let Some(Err(error)) = widened {
            tracing::debug!(%error, "a slow client may miss the end of its output");
        }
    }
}
