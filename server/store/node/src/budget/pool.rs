//! A pool of byte permits, granted in FIFO order.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore that counts bytes of memory. A request for more than the pool's size acquires the whole pool.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) size: usize,
    free: Arc<Semaphore>,
}

/// Bytes acquired from a pool, released on drop.
#[derive(Debug, Default)]
pub(crate) struct Permit(Option<OwnedSemaphorePermit>);

impl Pool {
    pub(crate) fn new(size: usize) -> Pool {
        Pool {
            size,
            free: Arc::new(Semaphore::new(size)),
        }
    }

    /// Returns `None` if there are waiters or too few free bytes.
    pub(crate) fn try_take(&self, bytes: usize) -> Option<Permit> {
        let permit = Arc::clone(&self.free)
            .try_acquire_many_owned(self.permit_count(bytes))
            .ok()?;
        Some(Permit(Some(permit)))
    }

    pub(crate) async fn take(&self, bytes: usize) -> Permit {
        // Acquiring cannot fail, because the semaphore is never closed.
        Permit(
            Arc::clone(&self.free)
                .acquire_many_owned(self.permit_count(bytes))
                .await
                .ok(),
        )
    }

    /// Whether the pool has no free bytes. Always true while there are waiters, since the first waiter takes
    /// all free permits.
    pub(super) fn is_exhausted(&self) -> bool {
        self.free.available_permits() == 0
    }

    pub(super) fn used(&self) -> usize {
        self.size - self.free.available_permits()
    }

    fn permit_count(&self, bytes: usize) -> u32 {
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
