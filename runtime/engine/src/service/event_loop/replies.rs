//! Answers that promise something: they go out when it is on the disk, and all that wait share one flush.

use std::fmt;
use std::sync::Arc;

use berth_wire::failure::chain;

use super::EventLoop;
use crate::model::error::{Failure, RecordError};
use crate::model::inputs::Reply;

/// What is done with the word whether the disk has it.
type FlushCallback = Box<dyn FnOnce(Result<(), Arc<RecordError>>) + Send>;

/// Those that wait for the next flush.
#[derive(Default)]
pub(crate) struct PendingReplies(Vec<FlushCallback>);

impl fmt::Debug for PendingReplies {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Answers").field(&self.0.len()).finish()
    }
}

impl EventLoop {
    /// Answers a request that may have changed something. A refusal promises nothing.
    pub(super) fn reply_when_durable<T: Send + 'static>(
        &mut self,
        reply: Reply<T>,
        result: Result<T, Failure>,
    ) {
        // A client that went away needs no answer.
        match result {
            Ok(value) => self.when_written(move |written| {
                drop(reply.send(written.map(|()| value).map_err(Failure::Record)));
            }),
            error => drop(reply.send(error)),
        }
    }

    /// Does something when all that was written until now is on the disk, or cannot be.
    pub(super) fn when_written(&mut self, then: impl FnOnce(Result<(), Arc<RecordError>>) + Send + 'static) {
        if self.records.needs_sync() {
            self.pending_replies.0.push(Box::new(then));
        } else {
            then(Ok(()));
        }
    }

    /// After some inputs: answers have the records flushed, and all else waits a moment for an answer that does.
    pub(super) fn flush_or_schedule(&mut self) {
        if !self.pending_replies.0.is_empty() {
            self.flush();
        } else if self.records.needs_sync() && !std::mem::replace(&mut self.records_due, true) {
            self.actions.arm_record_flush();
        }
    }

    /// Has the disk take what was written, and gives the answers that wait for that.
    pub(super) fn flush(&mut self) {
        if !self.records.needs_sync() {
            return;
        }
        let written = self.records.sync().map_err(Arc::new);
        if let Err(error) = &written {
            let error = chain(error);
            tracing::error!(error, "what has happened to containers could not be written");
        }
        for then in self.pending_replies.0.drain(..) {
            then(written.clone());
        }
    }
}
