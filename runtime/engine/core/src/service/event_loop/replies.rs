//! Group commit: replies to writes are sent once the records are durable, and share one fsync.

use std::fmt;
use std::sync::Arc;

use berth_wire::failure::chain;

use super::EventLoop;
use crate::model::error::{Failure, RecordError};
use crate::model::inputs::Reply;

/// A callback for the result of the fsync.
type FlushCallback = Box<dyn FnOnce(Result<(), Arc<RecordError>>) + Send>;

/// The callbacks waiting for the next fsync.
#[derive(Default)]
pub(crate) struct PendingReplies(Vec<FlushCallback>);

impl fmt::Debug for PendingReplies {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("PendingReplies").field(&self.0.len()).finish()
    }
}

impl EventLoop {
    /// Replies to a mutating request: after the fsync on success, immediately on error.
    pub(super) fn reply_when_durable<T: Send + 'static>(&mut self, reply: Reply<T>, result: Result<T, Failure>) {
        // Send errors are ignored: the client may have disconnected.
        match result {
            Ok(value) => self.run_when_durable(move |written| {
                drop(reply.send(written.map(|()| value).map_err(Failure::Record)));
            }),
            error => drop(reply.send(error)),
        }
    }

    /// Runs a callback once all writes so far are durable, or the fsync has failed.
    pub(super) fn run_when_durable(&mut self, then: impl FnOnce(Result<(), Arc<RecordError>>) + Send + 'static) {
        if self.records.needs_sync() {
            self.pending_replies.0.push(Box::new(then));
        } else {
            then(Ok(()));
        }
    }

    /// Called after each batch of inputs. Fsyncs the records now if replies are waiting for that, otherwise
    /// schedules a later fsync.
    pub(super) fn sync_now_or_schedule(&mut self) {
        if !self.pending_replies.0.is_empty() {
            self.sync_and_send_replies();
        } else if self.records.needs_sync() && !std::mem::replace(&mut self.records_due, true) {
            self.actions.schedule_record_flush();
        }
    }

    /// Syncs the records and sends the pending replies.
    pub(super) fn sync_and_send_replies(&mut self) {
        if !self.records.needs_sync() {
            return;
        }
        let written = self.records.sync().map_err(Arc::new);
        if let Err(error) = &written {
            let error = chain(error);
            tracing::error!(error, "cannot save container state");
        }
        for then in self.pending_replies.0.drain(..) {
            then(written.clone());
        }
    }
}
