//! Places for clients whose connections and datagrams are passed on to others. Each takes descriptors of this process, so its limit
//! of open files says how many there are.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// So much of the limit of open files is the number of connections, which take two each, and that of clients of UDP. The last quarter
/// is for everything else.
const FILE_LIMIT_DIVISOR: usize = 4;

/// Shortest time between two lines of the log about full places.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A client has it until this is dropped.
pub(crate) type RelaySlot = OwnedSemaphorePermit;

/// Places of one kind, for the clients of a port. All ports have the same ones.
#[derive(Debug, Clone)]
pub struct SlotPool {
    shared: Arc<SharedSlots>,
    /// How often a client of this port found none.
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
    /// What becomes of clients that find none.
    overflow_message: &'static str,
    last_warning: Mutex<Option<Instant>>,
}

/// The places of a process.
#[derive(Debug, Clone)]
pub struct RelaySlots {
    /// For connections.
    pub tcp: SlotPool,
    /// For clients that send datagrams.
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

    /// Others, of which there are no more than this.
    #[must_use]
    pub fn with_limit(&self, limit: usize) -> Self {
        Self::new(limit.min(self.shared.limit), self.shared.overflow_message)
    }

    /// The same ones, for another port.
    #[must_use]
    pub fn for_port(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            exhausted_count: Arc::default(),
            dropped: Arc::default(),
        }
    }

    /// A place if there is one. If not, that is counted, and the log tells of it now and then.
    #[must_use]
    pub fn try_acquire(&self) -> Option<RelaySlot> {
        let slot = Arc::clone(&self.shared.free).try_acquire_owned().ok();
        if slot.is_none() {
            self.exhausted_count.fetch_add(1, Ordering::Relaxed);
            self.shared.record_exhausted();
        }
        slot
    }

    /// Waits for a place.
    pub async fn acquire(&self) -> Option<RelaySlot> {
        match self.try_acquire() {
            Some(slot) => Some(slot),
            None => Arc::clone(&self.shared.free).acquire_owned().await.ok(),
        }
    }

    /// How often a client of this port found none.
    #[must_use]
    pub fn exhausted_count(&self) -> u64 {
        self.exhausted_count.load(Ordering::Relaxed)
    }

    /// How often a client of any port found none.
    #[must_use]
    pub fn total_exhausted_count(&self) -> u64 {
        self.shared.exhausted_count.load(Ordering::Relaxed)
    }

    /// So many datagrams to this port were dropped.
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

    /// How many are taken, by the clients of all ports.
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
                "as many clients are passed on as may be (limit of open files): {}",
                self.overflow_message
            );
        }
    }
}

impl RelaySlots {
    /// Those of a process that may have so many open files.
    #[must_use]
    pub fn new(files: usize) -> Self {
        // What is unlimited is more than anybody needs.
        let limit = (files / FILE_LIMIT_DIVISOR).clamp(1, Semaphore::MAX_PERMITS);
        Self {
            tcp: SlotPool::new(limit, "further connections wait until others end"),
            udp: SlotPool::new(
                limit,
                "further ones take the places of those that were silent for longest, or their datagrams are dropped",
            ),
        }
    }

    /// Those of this process, by its limit of open files.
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
        assert!(waiting.await.expect("a place"));
        assert_eq!((slots.udp.in_use(), slots.udp.total_exhausted_count()), (0, 0));
        assert!(slots.tcp.with_limit(1).try_acquire().is_some());
        assert!(RelaySlots::new(usize::MAX).udp.try_acquire().is_some());
    }
}
