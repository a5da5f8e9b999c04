//! Answers of gRPC that their client does not take count against the bound of [`crate::waiting`].
//!
//! They count only once they have stood still for a while: an event of 1 MiB waits for each of its watchers for a moment.

use crate::backlog::{Backlog, StalledResponse};
use crate::http::timeouts::STALL_TIMEOUT_MS;
use berth_http2::{Connection, Service};
use futures_util::FutureExt as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// Between two looks. An answer of which nothing was sent between them stands still.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// After so many looks the connection is closed, as one of HTTP/1 would be.
const MAX_STALLED_CHECKS: u64 = STALL_TIMEOUT_MS / 1_000 / CHECK_INTERVAL.as_secs();

#[derive(Default)]
pub(super) struct StallDetector {
    timer: Option<Pin<Box<Sleep>>>,
    waiting: Option<(usize, StalledResponse)>,
}

impl StallDetector {
    /// Ready when the connection is to be cut: it has timed out, or has to make room for others.
    pub(super) fn poll<I, S: Service>(
        &mut self,
        connection: &mut Connection<I, S>,
        backlog: &Arc<Backlog>,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        if !connection.has_unsent_responses() {
            *self = StallDetector::default();
            return Poll::Pending;
        }
        loop {
            if let Some((_, waiting)) = &mut self.waiting
                && waiting.poll_unpin(context).is_ready()
            {
                return Poll::Ready(());
            }
            ready!(
                self.timer
                    .get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)))
                    .poll_unpin(context)
            );
            self.timer = None;
            let bytes = connection.stalled_bytes();
            if u64::from(connection.longest_stall()) >= MAX_STALLED_CHECKS {
                return Poll::Ready(());
            }
            self.waiting.take_if(|(before, _)| *before != bytes);
            if bytes > 0 {
                self.waiting
                    .get_or_insert_with(|| (bytes, backlog.add_response(bytes)));
            }
        }
    }
}
