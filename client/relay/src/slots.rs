//! Limits the number of relayed clients. Each uses file descriptors, so the number of slots is derived from
//! `RLIMIT_NOFILE`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Dividing the open file limit by this gives the maximum number of TCP clients (two descriptors each) and of
/// UDP clients (one each). That leaves a quarter of the descriptors for everything else.
const FILE_LIMIT_DIVISOR: usize = 4;

/// Minimum interval between warnings that the relay has reached its limit of concurrent clients.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A permit to relay one client, released on drop.
pub(crate) type RelaySlot = OwnedSemaphorePermit;

/// One port's handle to the semaphore that limits concurrent TCP or UDP clients across all ports.
#[derive(Debug, Clone)]
pub struct SlotPool {
    shared: Arc<SharedSlots>,
    /// Number of times a client of this port arrived while the relay was at its client limit.
    exhausted_count: Arc<AtomicU64>,
    /// Datagrams to this port that were dropped.
    dropped: Arc<AtomicU64>,
}

#[derive(Debug)]
struct SharedSlots {
    free: Arc<Semaphore>,
    limit: usize,
    exhausted_count: AtomicU64,
    dropped: AtomicU64,
    /// Log text that describes what happens to clients when the relay is at its client limit.
    overflow_message: &'static str,
    last_warning: Mutex<Option<Instant>>,
}

/// The process-wide limits on concurrently relayed TCP connections and UDP clients.
#[derive(Debug, Clone)]
pub struct RelaySlots {
    /// Limits the number of concurrently relayed TCP connections.
    pub tcp: SlotPool,
    /// Limits the number of concurrently relayed UDP clients.
    pub udp: SlotPool,
}

impl SlotPool {
    fn new(limit: usize, overflow_message: &'static str) -> Self {
        let shared = SharedSlots {
            free: Arc::new(Semaphore::new(limit)),
            limit,
            exhausted_count: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            overflow_message,
            last_warning: Mutex::new(None),
        };
        Self {
            shared: Arc::new(shared),
            exhausted_count: Arc::default(),
            dropped: Arc::default(),
        }
    }

    /// Creates an independent pool that admits at most `limit` concurrent clients, capped at this pool's limit.
    #[must_use]
    pub fn with_limit(&self, limit: usize) -> Self {
        Self::new(limit.min(self.shared.limit), self.shared.overflow_message)
    }

    /// Returns a handle to the same pool with fresh per-port counters.
    #[must_use]
    pub fn for_port(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            exhausted_count: Arc::default(),
            dropped: Arc::default(),
        }
    }

    /// Takes a permit to relay one client. If none is free, counts the failure and logs a rate-limited warning.
    #[must_use]
    pub fn try_acquire(&self) -> Option<RelaySlot> {
        let slot = Arc::clone(&self.shared.free).try_acquire_owned().ok();
        if slot.is_none() {
            self.exhausted_count.fetch_add(1, Ordering::Relaxed);
            self.shared.record_exhausted();
        }
        slot
    }

    /// Waits for a permit to relay one client.
    pub async fn acquire(&self) -> Option<RelaySlot> {
        match self.try_acquire() {
            Some(slot) => Some(slot),
            None => Arc::clone(&self.shared.free).acquire_owned().await.ok(),
        }
    }

    /// Number of times a client of this port arrived while the relay was at its client limit.
    #[must_use]
    pub fn exhausted_count(&self) -> u64 {
        self.exhausted_count.load(Ordering::Relaxed)
    }

    /// Number of times a client of any port arrived while the relay was at its client limit.
    #[must_use]
    pub fn total_exhausted_count(&self) -> u64 {
        self.shared.exhausted_count.load(Ordering::Relaxed)
    }

    /// Records dropped datagrams for this port.
    pub fn record_dropped(&self, datagrams: u64) {
        if datagrams > 0 {
            self.dropped.fetch_add(datagrams, Ordering::Relaxed);
            self.shared.dropped.fetch_add(datagrams, Ordering::Relaxed);
        }
    }

    /// Datagrams to this port that were dropped.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Datagrams to any port that were dropped.
    #[must_use]
    pub fn total_dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }

    /// Number of clients currently being relayed, across all ports.
    #[must_use]
    pub fn in_use(&self) -> usize {
        self.shared.limit - self.shared.free.available_permits()
    }
}

impl SharedSlots {
    fn record_exhausted(&self) {
        let times = self.exhausted_count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut last_warning = self.last_warning.lock().unwrap_or_else(PoisonError::into_inner);
        if last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(
                most = self.limit,
                times,
                "relay client limit reached (open file limit): {}",
                self.overflow_message
            );
        }
    }
}

impl RelaySlots {
    /// Derives the TCP and UDP client limits from `files`, the process's open file limit.
    #[must_use]
    pub fn new(files: usize) -> Self {
        // Cap an unlimited file limit at the semaphore's maximum.
        let limit = (files / FILE_LIMIT_DIVISOR).clamp(1, Semaphore::MAX_PERMITS);
        Self {
            tcp: SlotPool::new(limit, "connection limit reached, new connections wait"),
            udp: SlotPool::new(
                limit,
                "new clients evict the longest-idle ones, or their datagrams are dropped",
            ),
        }
    }

    /// Creates pools sized for this process's `RLIMIT_NOFILE`.
    #[must_use]
    pub fn from_rlimit() -> Self {
        let files = getrlimit(Resource::Nofile).current;
        Self::new(files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ports_share_slots_but_have_separate_counters() {
        let slots = RelaySlots::new(8);
        let (one, other) = (slots.tcp.for_port(), slots.tcp.for_port());
        let taken = [one.try_acquire(), other.try_acquire()];
        assert!(taken.iter().all(Option::is_some) && one.in_use() == 2);
        assert!(one.try_acquire().is_none() && one.try_acquire().is_none() && other.try_acquire().is_none());
        assert_eq!(
            (
                one.exhausted_count(),
                other.exhausted_count(),
                slots.tcp.total_exhausted_count()
            ),
            (2, 1, 3)
        );
        let waiting = tokio::spawn(async move { other.acquire().await.is_some() });
        drop(taken);
        assert!(waiting.await.expect("a slot"));
        assert_eq!((slots.udp.in_use(), slots.udp.total_exhausted_count()), (0, 0));
        assert!(slots.tcp.with_limit(1).try_acquire().is_some());
        assert!(RelaySlots::new(usize::MAX).udp.try_acquire().is_some());
    }
}
