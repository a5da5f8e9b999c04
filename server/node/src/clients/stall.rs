//! Answers of gRPC that their client does not take count against the bound of [`crate::waiting`].
//!
//! They count only once they have stood still for a while: an event of 1 MiB waits for each of its watchers for a moment.

use crate::http::pace::STALL_MS;
use crate::waiting::{Backlog, PendingAnswer};
use berth_http2::{Connection, Service};
use futures_util::FutureExt as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// Between two looks. An answer of which nothing was sent between them stands still.
const LOOK: Duration = Duration::from_secs(2);

/// After so many looks the connection is closed, as one of HTTP/1 would be.
const MAX_LOOKS: u64 = STALL_MS / 1_000 / LOOK.as_secs();

#[derive(Default)]
pub(super) struct Stall {
    look: Option<Pin<Box<Sleep>>>,
    waiting: Option<(usize, PendingAnswer)>,
}

impl Stall {
    /// Ready when the connection is to be cut: it has timed out, or has to make room for others.
    pub(super) fn poll<I, S: Service>(
        &mut self,
        connection: &mut Connection<I, S>,
        backlog: &Arc<Backlog>,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        if !connection.holds_answers() {
            *self = Stall::default();
            return Poll::Pending;
        }
        loop {
            if let Some((_, waiting)) = &mut self.waiting
                && waiting.poll_unpin(context).is_ready()
            {
                return Poll::Ready(());
            }
            ready!(
                self.look
                    .get_or_insert_with(|| Box::pin(sleep(LOOK)))
                    .poll_unpin(context)
            );
            self.look = None;
            let bytes = connection.stalled_bytes();
            if u64::from(connection.longest_stall()) >= MAX_LOOKS {
                return Poll::Ready(());
            }
            self.waiting.take_if(|(before, _)| *before != bytes);
            if bytes > 0 {
                self.waiting.get_or_insert_with(|| (bytes, backlog.answer(bytes)));
            }
        }
    }
}
