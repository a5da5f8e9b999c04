//! Answers that promise something: they go out when it is on the disk, and all that wait share one flush.

use std::fmt;
use std::sync::Arc;

use berth_wire::failure::chain;

use super::EventLoop;
use crate::model::error::{Failure, RecordError};
use crate::model::inputs::Reply;

/// What is done with the word whether the disk has it.
type Answer = Box<dyn FnOnce(Result<(), Arc<RecordError>>) + Send>;

/// Those that wait for the next flush.
#[derive(Default)]
pub(crate) struct Answers(Vec<Answer>);

impl fmt::Debug for Answers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Answers").field(&self.0.len()).finish()
    }
}

impl EventLoop {
    /// Answers a request that may have changed something. A refusal promises nothing.
    pub(super) fn answer<T: Send + 'static>(&mut self, reply: Reply<T>, result: Result<T, Failure>) {
        // A client that went away needs no answer.
        match result {
            Ok(answer) => self.when_written(move |written| {
                drop(reply.send(written.map(|()| answer).map_err(Failure::Record)));
            }),
            refusal => drop(reply.send(refusal)),
        }
    }

    /// Does something when all that was written until now is on the disk, or cannot be.
    pub(super) fn when_written(&mut self, then: impl FnOnce(Result<(), Arc<RecordError>>) + Send + 'static) {
        if self.records.is_awaited() {
            self.answers.0.push(Box::new(then));
        } else {
            then(Ok(()));
        }
    }

    /// After some inputs: answers have the records flushed, and all else waits a moment for an answer that does.
    pub(super) fn settle_records(&mut self) {
        if !self.answers.0.is_empty() {
            self.flush();
        } else if self.records.is_awaited() && !std::mem::replace(&mut self.records_due, true) {
            self.actions.arm_records();
        }
    }

    /// Has the disk take what was written, and gives the answers that wait for that.
    pub(super) fn flush(&mut self) {
        if !self.records.is_awaited() {
            return;
        }
        let written = self.records.sync().map_err(Arc::new);
        if let Err(error) = &written {
            let error = chain(error);
            tracing::error!(error, "what has happened to containers could not be written");
        }
        for then in self.answers.0.drain(..) {
            then(written.clone());
        }
    }
}
