//! v3 state shared by the event loop, RPC handlers and operator endpoints: watches, the alarm, and member status.

mod counts;

pub(crate) use counts::{CallCounts, GRPC_CODE_NAMES, LATENCY_BOUNDS_MS, V3Counters};

use crate::published::block_only_this_task;
use berth_mvcc::{EventEncoder, Keyspace, Watches};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, watch};

/// The NOSPACE alarm clears below this percentage of the quota. The hysteresis prevents flapping.
const ALARM_CLEAR_PERCENT: u64 = 90;

/// The member's serving state, observed by open streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServingState {
    Serving,
    /// There has been no leader for longer than an election takes.
    Leaderless,
    /// The member is shutting down, or its data is known to be stale.
    Stopped,
}

/// Notifies a stream which of its watches have pending events.
#[derive(Debug, Default)]
pub(crate) struct WatchNotifier {
    ready: Mutex<Vec<i64>>,
    wakeup: Notify,
}

impl WatchNotifier {
    pub(crate) fn notify(&self, watch: i64) {
        let mut ready = self.lock_ready_watch_ids();
        ready.push(watch);
        if ready.len() == 1 {
            self.wakeup.notify_one();
        }
    }

    /// Waits until a watch may be ready.
    pub(crate) async fn notified(&self) {
        self.wakeup.notified().await;
    }

    /// Takes the IDs of the watches notified since the last call.
    pub(crate) fn take(&self) -> Vec<i64> {
        std::mem::take(&mut self.lock_ready_watch_ids())
    }

    fn lock_ready_watch_ids(&self) -> MutexGuard<'_, Vec<i64>> {
        self.ready.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Who owns a watch: the notifier that wakes its gRPC stream, and the watch ID within that stream.
pub(crate) type WatchOwner = (Arc<WatchNotifier>, i64);

#[derive(Debug)]
pub(crate) struct V3Shared {
    watches: Mutex<Watches<WatchOwner>>,
    /// Whether the event loop holds `watches` for as long as it loads a snapshot.
    is_replacing: AtomicBool,
    encoder: Mutex<EventEncoder>,
    pub(crate) condition: watch::Sender<ServingState>,
    pub(crate) counts: V3Counters,
    /// The effective quota: the configured one, or less if v2 keys leave too little memory.
    quota: AtomicU64,
    is_full: AtomicBool,
    /// Set when a container writes while the history leaves it little space. The compactor clears it.
    pub(crate) containers_need_space: AtomicBool,
    /// Set while the history leaves too little disk space for snapshots.
    pub(crate) disk_needs_space: AtomicBool,
    /// Limits the warning about their failed writes to one a minute.
    pub(crate) half_full_warning_minute: AtomicU64,
}

impl V3Shared {
    pub(crate) fn new(keyspace: &Arc<Keyspace>, quota: u64) -> V3Shared {
        V3Shared {
            watches: Mutex::new(Watches::new(Arc::clone(keyspace))),
            is_replacing: AtomicBool::new(false),
            encoder: Mutex::default(),
            condition: watch::Sender::new(ServingState::Serving),
            counts: V3Counters::default(),
            quota: AtomicU64::new(quota),
            half_full_warning_minute: AtomicU64::new(0),
            containers_need_space: AtomicBool::new(false),
            disk_needs_space: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
        }
    }

    /// Locks the watch registry. Holding the lock can block the event loop.
    pub(crate) fn watches(&self) -> MutexGuard<'_, Watches<WatchOwner>> {
        let lock = || self.watches.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_replacing.load(Ordering::Relaxed) {
            return block_only_this_task(lock);
        }
        lock()
    }

    /// Has the watches let go of their keyspace, and wait until `load` returns the next.
    pub(crate) fn replace_watched_keyspace(&self, load: impl FnOnce() -> Arc<Keyspace>) {
        self.is_replacing.store(true, Ordering::Relaxed);
        let mut watches = self.watches();
        watches.release_keyspace();
        watches.advance(&load(), |(notifier, id)| notifier.notify(*id));
        self.is_replacing.store(false, Ordering::Relaxed);
    }

    /// Locks the watch event encoder that all streams share; `None` if another thread is using it.
    pub(crate) fn try_lock_event_encoder(&self) -> Option<MutexGuard<'_, EventEncoder>> {
        self.encoder.try_lock().ok()
    }

    /// Notifies the watches of the new changes in `keyspace`, which must already be visible to reads.
    pub(crate) fn notify_watches(&self, keyspace: &Arc<Keyspace>) {
        self.watches().advance(keyspace, |(notifier, id)| notifier.notify(*id));
    }

    pub(crate) fn quota(&self) -> u64 {
        self.quota.load(Ordering::Relaxed)
    }

    pub(crate) fn set_quota(&self, bytes: u64) {
        self.quota.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_serving_state(&self, condition: ServingState) {
        self.condition
            .send_if_modified(|current| std::mem::replace(current, condition) != condition);
    }

    /// Updates and returns the NOSPACE alarm. Members with the same quota agree on it, since their state is identical.
    pub(crate) fn is_out_of_space(&self, keyspace: &Keyspace) -> bool {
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
                tracing::info!(bytes, quota, "alarm NOSPACE cleared");
            }
        }
        is_full
    }

    /// Whether the `NOSPACE` alarm is raised. Unlike `is_full`, this never clears it, so a script that
    /// compacts and then runs `alarm disarm` still finds the alarm. The next write, health check or compactor
    /// run clears it.
    pub(crate) fn has_alarm(&self, keyspace: &Keyspace) -> bool {
        self.is_full.load(Ordering::Relaxed) || self.is_out_of_space(keyspace)
    }

    /// Clears the alarm, unless the keyspace is still over quota.
    pub(crate) fn disarm_nospace_alarm(&self, keyspace: &Keyspace) {
        self.is_full.store(keyspace.bytes() > self.quota(), Ordering::Relaxed);
    }
}
