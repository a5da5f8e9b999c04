//! Bytes that are handed out in the order of the requests for them.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A request for more than its size gets all of it.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) size: usize,
    free: Arc<Semaphore>,
}

/// Bytes of a pool, given back when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Permit(Option<OwnedSemaphorePermit>);

impl Pool {
    pub(crate) fn new(size: usize) -> Pool {
        Pool {
            size,
            free: Arc::new(Semaphore::new(size)),
        }
    }

    /// None if others wait, or too little is free.
    pub(crate) fn try_take(&self, bytes: usize) -> Option<Permit> {
        let permit = Arc::clone(&self.free)
            .try_acquire_many_owned(self.count(bytes))
            .ok()?;
        Some(Permit(Some(permit)))
    }

    pub(crate) async fn take(&self, bytes: usize) -> Permit {
        // The semaphore is never closed.
        Permit(
            Arc::clone(&self.free)
                .acquire_many_owned(self.count(bytes))
                .await
                .ok(),
        )
    }

    /// True whenever a request waits, since the first of those takes what is free.
    pub(super) fn is_exhausted(&self) -> bool {
        self.free.available_permits() == 0
    }

    pub(super) fn used(&self) -> usize {
        self.size - self.free.available_permits()
    }

    fn count(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.size)).unwrap_or(u32::MAX)
    }
}

impl Permit {
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        if let Some(permit) = &mut self.0
            && permit.num_permits() > bytes
        {
            drop(permit.split(permit.num_permits() - bytes));
        }
    }
}
