//! Limits concurrent archive uploads and downloads, since each occupies a thread and may block a container's
//! start. A stalled client is disconnected only when it is blocking another request.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::host::rootfs_locks::RootfsReadGuard;
use crate::model::error::Failure;

/// How long a client may stall while it blocks others; longer than any active client needs.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Once a client has stalled for `STALL_TIMEOUT`, how often to check whether it is blocking other requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Concurrency limit for archive transfers.
#[derive(Debug, Clone)]
pub struct TransferSlots(Arc<SlotState>);

#[derive(Debug)]
struct SlotState {
    free: Arc<Semaphore>,
    /// Each request waiting for a transfer slot holds a clone of this `Arc`, so its reference count shows
    /// whether any are waiting.
    waiting: Arc<()>,
}

impl TransferSlots {
    /// Allows `count` concurrent transfers; further ones wait.
    #[must_use]
    pub fn new(count: usize) -> Self {
        Self(Arc::new(SlotState {
            free: Arc::new(Semaphore::new(count)),
            waiting: Arc::default(),
        }))
    }

    /// Waits until another archive transfer may start.
    ///
    /// # Errors
    /// Fails if the engine is shutting down.
    pub async fn acquire(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let free = &self.0.free;
        if let Ok(permit) = Arc::clone(free).try_acquire_owned() {
            return Ok(permit);
        }
        let _waiting = Arc::clone(&self.0.waiting);
        let permit = Arc::clone(free).acquire_owned().await;
        permit.map_err(|_| Failure::Stopping)
    }

    /// Returns the policy for disconnecting a stalled client, for transfers that do not lock a container's files.
    #[must_use]
    pub fn stall_policy(&self) -> StallPolicy {
        self.stall_policy_with(Weak::new())
    }

    pub(crate) fn stall_policy_with(&self, view: Weak<RootfsReadGuard>) -> StallPolicy {
        StallPolicy {
            slots: self.clone(),
            view,
            stall_timeout: STALL_TIMEOUT,
            poll_interval: POLL_INTERVAL,
        }
    }
}

/// Decides when a client that stalls during a transfer is disconnected.
#[derive(Debug, Clone)]
pub struct StallPolicy {
    slots: TransferSlots,
    /// The transfer's lock on the container's files, if any.
    view: Weak<RootfsReadGuard>,
    stall_timeout: Duration,
    poll_interval: Duration,
}

impl StallPolicy {
    /// Awaits one read from or write to the client.
    ///
    /// # Errors
    /// Fails if the client has stalled for a minute and is blocking another request.
    pub async fn wait<T>(&self, transfer: impl Future<Output = T>) -> io::Result<T> {
        let mut transfer = pin!(transfer);
        let mut time = self.stall_timeout;
        loop {
            if let Ok(output) = timeout(time, &mut transfer).await {
                return Ok(output);
            }
            if self.blocks_others() {
                let reason = "the client stalled for a minute and was blocking other requests";
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
            time = self.poll_interval;
        }
    }

    fn blocks_others(&self) -> bool {
        let has_waiters = Arc::strong_count(&self.slots.0.waiting) > 1;
        has_waiters || self.view.upgrade().is_some_and(|view| view.has_waiting_writer())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::host::rootfs_locks::RootfsLocks;

    const SHORT_INTERVAL: Duration = Duration::from_millis(10);

    fn with_short_timeouts(stall_policy: StallPolicy) -> StallPolicy {
        StallPolicy {
            stall_timeout: SHORT_INTERVAL,
            poll_interval: SHORT_INTERVAL,
            ..stall_policy
        }
    }

    /// Whether the policy disconnects a client that never makes progress.
    async fn times_out(stall_policy: &StallPolicy) -> bool {
        let waited = timeout(10 * SHORT_INTERVAL, stall_policy.wait(pending::<()>())).await;
        waited.is_ok_and(|waited| waited.is_err())
    }

    #[tokio::test]
    async fn stalled_client_times_out_only_when_slot_is_needed() {
        let slots = TransferSlots::new(1);
        let stall_policy = with_short_timeouts(slots.stall_policy());
        let permit = slots.acquire().await.unwrap();
        assert!(!times_out(&stall_policy).await, "timed out without a waiter");
        let next = tokio::spawn({
            let slots = slots.clone();
            async move { slots.acquire().await.is_ok() }
        });
        assert!(times_out(&stall_policy).await);
        assert!(stall_policy.wait(async {}).await.is_ok(), "an active client timed out");
        drop(permit);
        assert!(next.await.unwrap());
        assert!(!times_out(&stall_policy).await);
    }

    #[tokio::test]
    async fn stalled_client_times_out_only_when_start_is_waiting() {
        let views = RootfsLocks::default();
        let view = Arc::new(views.lock_shared("a").await);
        let stall_policy = with_short_timeouts(TransferSlots::new(1).stall_policy_with(Arc::downgrade(&view)));
        assert!(!times_out(&stall_policy).await, "timed out without a waiter");
        let start = async { drop(views.lock_exclusive("a").await) };
        let reader = async {
            assert!(times_out(&stall_policy).await);
            drop(view);
        };
        tokio::join!(start, reader);
        assert!(!times_out(&stall_policy).await);
    }
}
