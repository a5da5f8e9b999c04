//! Places for clients whose connections and datagrams are passed on to others. Each takes descriptors of this process, so its limit
//! of open files says how many there are.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// So much of the limit of open files is the number of connections, which take two each, and that of clients of UDP. The last quarter
/// is for everything else.
const SHARE: usize = 4;

/// Shortest time between two lines of the log about full places.
const SILENCE: Duration = Duration::from_secs(60);

/// A client has it until this is dropped.
pub(crate) type Place = OwnedSemaphorePermit;

/// Places of one kind, for the clients of a port. All ports have the same ones.
#[derive(Debug, Clone)]
pub struct Places {
    all: Arc<All>,
    /// How often a client of this port found none.
    full: Arc<AtomicU64>,
    /// Datagrams to this port that were dropped.
    dropped: Arc<AtomicU64>,
}

#[derive(Debug)]
struct All {
    free: Arc<Semaphore>,
    most: usize,
    full: AtomicU64,
    dropped: AtomicU64,
    /// What becomes of clients that find none.
    otherwise: &'static str,
    told: Mutex<Option<Instant>>,
}

/// The places of a process.
#[derive(Debug, Clone)]
pub struct RelayPlaces {
    /// For connections.
    pub tcp: Places,
    /// For clients that send datagrams.
    pub udp: Places,
}

impl Places {
    fn new(most: usize, otherwise: &'static str) -> Self {
        let all = All {
            free: Arc::new(Semaphore::new(most)),
            most,
            full: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            otherwise,
            told: Mutex::new(None),
        };
        Self {
            all: Arc::new(all),
            full: Arc::default(),
            dropped: Arc::default(),
        }
    }

    /// Others, of which there are no more than this.
    #[must_use]
    pub fn at_most(&self, most: usize) -> Self {
        Self::new(most.min(self.all.most), self.all.otherwise)
    }

    /// The same ones, for another port.
    #[must_use]
    pub fn for_port(&self) -> Self {
        Self {
            all: Arc::clone(&self.all),
            full: Arc::default(),
            dropped: Arc::default(),
        }
    }

    /// A place if there is one. If not, that is counted, and the log tells of it now and then.
    #[must_use]
    pub fn take(&self) -> Option<Place> {
        let place = Arc::clone(&self.all.free).try_acquire_owned().ok();
        if place.is_none() {
            self.full.fetch_add(1, Ordering::Relaxed);
            self.all.note_full();
        }
        place
    }

    /// Waits for a place.
    pub async fn wait(&self) -> Option<Place> {
        match self.take() {
            Some(place) => Some(place),
            None => Arc::clone(&self.all.free).acquire_owned().await.ok(),
        }
    }

    /// How often a client of this port found none.
    #[must_use]
    pub fn full(&self) -> u64 {
        self.full.load(Ordering::Relaxed)
    }

    /// How often a client of any port found none.
    #[must_use]
    pub fn full_for_all(&self) -> u64 {
        self.all.full.load(Ordering::Relaxed)
    }

    /// So many datagrams to this port were dropped.
    pub fn note_dropped(&self, datagrams: u64) {
        if datagrams > 0 {
            self.dropped.fetch_add(datagrams, Ordering::Relaxed);
            self.all.dropped.fetch_add(datagrams, Ordering::Relaxed);
        }
    }

    /// Datagrams to this port that were dropped.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Datagrams to any port that were dropped.
    #[must_use]
    pub fn dropped_for_all(&self) -> u64 {
        self.all.dropped.load(Ordering::Relaxed)
    }

    /// How many are taken, by the clients of all ports.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.all.most - self.all.free.available_permits()
    }
}

impl All {
    fn note_full(&self) {
        let times = self.full.fetch_add(1, Ordering::Relaxed) + 1;
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        if told.is_none_or(|told| told.elapsed() >= SILENCE) {
            *told = Some(Instant::now());
            tracing::warn!(
                most = self.most,
                times,
                "as many clients are passed on as may be (limit of open files): {}",
                self.otherwise
            );
        }
    }
}

impl RelayPlaces {
    /// Those of a process that may have so many open files.
    #[must_use]
    pub fn new(files: usize) -> Self {
        // What is unlimited is more than anybody needs.
        let most = (files / SHARE).clamp(1, Semaphore::MAX_PERMITS);
        Self {
            tcp: Places::new(most, "further connections wait until others end"),
            udp: Places::new(
                most,
                "further ones take the places of those that were silent for longest, or their datagrams are dropped",
            ),
        }
    }

    /// Those of this process, by its limit of open files.
    #[must_use]
    pub fn of_process() -> Self {
        let files = getrlimit(Resource::Nofile).current;
        Self::new(files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ports_share_places_and_count_for_themselves() {
        let places = RelayPlaces::new(8);
        let (one, other) = (places.tcp.for_port(), places.tcp.for_port());
        let taken = [one.take(), other.take()];
        assert!(taken.iter().all(Option::is_some) && one.taken() == 2);
        assert!(one.take().is_none() && one.take().is_none() && other.take().is_none());
        assert_eq!((one.full(), other.full(), places.tcp.full_for_all()), (2, 1, 3));
        let waiting = tokio::spawn(async move { other.wait().await.is_some() });
        drop(taken);
        assert!(waiting.await.expect("a place"));
        assert_eq!((places.udp.taken(), places.udp.full_for_all()), (0, 0));
        assert!(places.tcp.at_most(1).take().is_some());
        assert!(RelayPlaces::new(usize::MAX).udp.take().is_some());
    }
}
