//! Archives on their way from clients and to them. Each holds a thread that waits for its client, and some keep a container from
//! being started: their number is bounded, and a client may pause for as long as nobody waits for what its archive holds.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::host::rootfs_locks::RootfsReadGuard;
use crate::model::error::Failure;

/// How long a client may move nothing while somebody waits for it: longer than any client that is at work.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often is looked whether somebody waits for one that has paused for longer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Places for archives.
#[derive(Debug, Clone)]
pub struct TransferSlots(Arc<SlotState>);

#[derive(Debug)]
struct SlotState {
    free: Arc<Semaphore>,
    /// Whoever waits for one has a copy.
    waiting: Arc<()>,
}

impl TransferSlots {
    /// So many; who wants a further one waits.
    #[must_use]
    pub fn new(count: usize) -> Self {
        Self(Arc::new(SlotState {
            free: Arc::new(Semaphore::new(count)),
            waiting: Arc::default(),
        }))
    }

    /// One of them, waited for without a thread.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn acquire(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let free = &self.0.free;
        if let Ok(permit) = Arc::clone(free).try_acquire_owned() {
            return Ok(permit);
        }
        let _waiting = Arc::clone(&self.0.waiting);
        let permit = Arc::clone(free).acquire_owned().await;
        permit.map_err(|_| Failure::Stopping)
    }

    /// What clients have whose archives hold nothing but a place.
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

/// How long a client may pause in the middle of an archive.
#[derive(Debug, Clone)]
pub struct StallPolicy {
    slots: TransferSlots,
    /// Of the container whose files they are.
    view: Weak<RootfsReadGuard>,
    stall_timeout: Duration,
    poll_interval: Duration,
}

impl StallPolicy {
    /// Waits until a client has moved something.
    ///
    /// # Errors
    /// When it has moved nothing for a minute, and somebody else waits for it.
    pub async fn wait<T>(&self, transfer: impl Future<Output = T>) -> io::Result<T> {
        let mut transfer = pin!(transfer);
        let mut time = self.stall_timeout;
        loop {
            if let Ok(output) = timeout(time, &mut transfer).await {
                return Ok(output);
            }
            if self.blocks_others() {
                let reason = "the client moved nothing for a minute, and others waited for it";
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

    /// Whether a client that moves nothing is cut off.
    async fn times_out(stall_policy: &StallPolicy) -> bool {
        let waited = timeout(10 * SHORT_INTERVAL, stall_policy.wait(pending::<()>())).await;
        waited.is_ok_and(|waited| waited.is_err())
    }

    #[tokio::test]
    async fn stalled_client_times_out_only_when_slot_is_needed() {
        let slots = TransferSlots::new(1);
        let stall_policy = with_short_timeouts(slots.stall_policy());
        let permit = slots.acquire().await.unwrap();
        assert!(!times_out(&stall_policy).await, "nobody waited");
        let next = tokio::spawn({
            let slots = slots.clone();
            async move { slots.acquire().await.is_ok() }
        });
        assert!(times_out(&stall_policy).await);
        assert!(
            stall_policy.wait(async {}).await.is_ok(),
            "it had moved something"
        );
        drop(permit);
        assert!(next.await.unwrap());
        assert!(!times_out(&stall_policy).await);
    }

    #[tokio::test]
    async fn stalled_client_times_out_only_when_start_is_waiting() {
        let views = RootfsLocks::default();
        let view = Arc::new(views.lock_shared("a").await);
        let stall_policy =
            with_short_timeouts(TransferSlots::new(1).stall_policy_with(Arc::downgrade(&view)));
        assert!(!times_out(&stall_policy).await, "nobody waited");
        let start = async { drop(views.lock_exclusive("a").await) };
        let reader = async {
            assert!(times_out(&stall_policy).await);
            drop(view);
        };
        tokio::join!(start, reader);
        assert!(!times_out(&stall_policy).await);
    }
}
