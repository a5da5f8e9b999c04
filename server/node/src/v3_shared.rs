//! What the event loop, the calls of the v3 API and the pages share: the watches, the alarm, and how the member is doing.

mod counts;

pub(crate) use counts::{CODES, CallCounts, Counts};

use berth_mvcc::{EventEncoder, Keyspace, Watches};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, watch};

/// The alarm ends by itself below this share of the quota, in percent: a store at its limit does not flap.
const ALARM_CLEAR_PERCENT: u64 = 90;

/// What open streams have to know about their member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServingState {
    Serving,
    /// There has been no leader for longer than an election takes.
    Leaderless,
    /// The member ends, or its data is known to be old.
    Stopped,
}

/// Tells a stream which of its watches have something to take.
#[derive(Debug, Default)]
pub(crate) struct WatchNotifier {
    ready: Mutex<Vec<i64>>,
    wakeup: Notify,
}

impl WatchNotifier {
    pub(crate) fn notify(&self, watch: i64) {
        let mut ready = self.ready();
        ready.push(watch);
        if ready.len() == 1 {
            self.wakeup.notify_one();
        }
    }

    /// Waits until a watch may be ready.
    pub(crate) async fn notified(&self) {
        self.wakeup.notified().await;
    }

    /// The ids that it rang for since the last call.
    pub(crate) fn take(&self) -> Vec<i64> {
        std::mem::take(&mut self.ready())
    }

    fn ready(&self) -> MutexGuard<'_, Vec<i64>> {
        self.ready.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The bell of a watch's stream, and its id there.
pub(crate) type WatchOwner = (Arc<WatchNotifier>, i64);

#[derive(Debug)]
pub(crate) struct V3Shared {
    watches: Mutex<Watches<WatchOwner>>,
    encoder: Mutex<EventEncoder>,
    pub(crate) condition: watch::Sender<ServingState>,
    pub(crate) counts: Counts,
    /// The configured one, or less where the keys of v2 leave no more.
    quota: AtomicU64,
    is_full: AtomicBool,
}

impl V3Shared {
    pub(crate) fn new(keyspace: &Arc<Keyspace>, quota: u64) -> V3Shared {
        V3Shared {
            watches: Mutex::new(Watches::new(Arc::clone(keyspace))),
            encoder: Mutex::default(),
            condition: watch::Sender::new(ServingState::Serving),
            counts: Counts::default(),
            quota: AtomicU64::new(quota),
            is_full: AtomicBool::new(false),
        }
    }

    /// All watches. The event loop waits for whoever holds them.
    pub(crate) fn watches(&self) -> MutexGuard<'_, Watches<WatchOwner>> {
        self.watches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The encoder that all streams share, unless another thread is using it.
    pub(crate) fn encoder(&self) -> Option<MutexGuard<'_, EventEncoder>> {
        self.encoder.try_lock().ok()
    }

    /// Hands the watches what has changed up to this state, which readers can see already.
    pub(crate) fn advance(&self, keyspace: &Arc<Keyspace>) {
        self.watches()
            .advance(keyspace, |(notifier, id)| notifier.notify(*id));
    }

    pub(crate) fn quota(&self) -> u64 {
        self.quota.load(Ordering::Relaxed)
    }

    pub(crate) fn set_quota(&self, bytes: u64) {
        self.quota.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_condition(&self, condition: ServingState) {
        self.condition
            .send_if_modified(|current| std::mem::replace(current, condition) != condition);
    }

    /// Whether the alarm NOSPACE is on at this state. Members with the same quota agree on it, since they have the same state.
    pub(crate) fn is_full(&self, keyspace: &Keyspace) -> bool {
        let (bytes, quota) = (keyspace.bytes(), self.quota());
        let was_full = self.is_full.load(Ordering::Relaxed);
        let is_full = bytes > quota || was_full && bytes >= quota / 100 * ALARM_CLEAR_PERCENT;
        if is_full != was_full && self.is_full.swap(is_full, Ordering::Relaxed) != is_full {
            if is_full {
                tracing::warn!(
                    bytes,
                    quota,
                    "alarm NOSPACE: v3 refuses puts and new leases until keys are deleted and the history is compacted \
                     (--quota-backend-bytes, --memory-budget)"
                );
            } else {
                tracing::info!(bytes, quota, "the alarm NOSPACE is over");
            }
        }
        is_full
    }

    /// The same without ending it: that is left to the next write, look at the health or look of the compactor, so a script that
    /// compacts and then disarms finds its alarm.
    pub(crate) fn has_alarm(&self, keyspace: &Keyspace) -> bool {
        self.is_full.load(Ordering::Relaxed) || self.is_full(keyspace)
    }

    /// Ends the alarm now, unless the state is above the quota.
    pub(crate) fn disarm(&self, keyspace: &Keyspace) {
        self.is_full
            .store(keyspace.bytes() > self.quota(), Ordering::Relaxed);
    }
}
