//! A global limit on memory buffered for slow readers, and the eviction policy at that limit.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// Tracks bytes buffered for slow readers. At the limit, the longest-stalled connection is closed and lagging
/// streams end.
#[derive(Debug)]
pub(crate) struct SlowReaderBacklog {
    limit: usize,
    entries: Mutex<BacklogEntries>,
}

#[derive(Debug, Default)]
struct BacklogEntries {
    bytes: usize,
    next: u64,
    /// Stalled responses, oldest first. Removing one closes its channel, which signals eviction.
    responses: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
}

impl BacklogEntries {
    fn remove(&mut self, number: u64) {
        if let Some((bytes, _)) = self.responses.remove(&number) {
            self.bytes -= bytes;
        }
    }
}

/// Guard for a response that its client is not reading. Counts its size towards the memory limit for slow
/// readers until dropped.
#[derive(Debug)]
pub(crate) struct StalledResponse {
    backlog: Arc<SlowReaderBacklog>,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

/// Guard that counts an undelivered watch event's bytes towards the memory limit for slow readers until dropped.
#[derive(Debug)]
pub(crate) struct EventMemoryGuard {
    backlog: Arc<SlowReaderBacklog>,
    bytes: usize,
}

impl SlowReaderBacklog {
    /// Creates a tracker that allows up to `limit` bytes to be buffered for slow readers.
    pub(crate) fn new(limit: usize) -> SlowReaderBacklog {
        SlowReaderBacklog {
            limit,
            entries: Mutex::default(),
        }
    }

    /// Counts a response that its client has stopped reading, evicting the oldest ones if over the memory
    /// limit. It counts as at most 3/5 of that limit, so that a huge response is evicted by a second huge
    /// one, but not by a small watch event.
    pub(crate) fn add_response(self: &Arc<Self>, bytes: usize) -> StalledResponse {
        let bytes = bytes.min(self.limit / 5 * 3);
        let mut entries = self.entries();
        while entries.bytes > self.limit.saturating_sub(bytes) {
            let Some((_, (oldest, _))) = entries.responses.pop_first() else {
                break;
            };
            entries.bytes -= oldest;
        }
        let number = entries.next;
        entries.next += 1;
        entries.bytes += bytes;
        let (sender, evicted) = oneshot::channel();
        entries.responses.insert(number, (bytes, sender));
        drop(entries);
        StalledResponse {
            backlog: Arc::clone(self),
            number,
            evicted,
        }
    }

    /// Counts a watch event's size as unsent data, once for all its watchers. If that exceeds the memory
    /// limit, only the oldest stalled response is evicted: its connection takes a moment to free its queued
    /// events, so evicting until under the limit would close too many.
    pub(crate) fn add_event(self: &Arc<Self>, bytes: usize) -> EventMemoryGuard {
        let mut entries = self.entries();
        entries.bytes += bytes;
        let is_over = entries.bytes > self.limit;
        drop(entries);
        if is_over {
            self.evict_oldest();
        }
        EventMemoryGuard {
            backlog: Arc::clone(self),
            bytes,
        }
    }

    /// Frees memory by closing the connection whose client has gone longest without reading its response.
    pub(crate) fn evict_oldest(&self) {
        let mut entries = self.entries();
        if let Some((_, (oldest, _))) = entries.responses.pop_first() {
            entries.bytes -= oldest;
        }
    }

    /// Whether the data buffered for slow clients exceeds its memory limit.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes() > self.limit
    }

    /// Total bytes buffered for slow clients.
    pub(crate) fn bytes(&self) -> usize {
        self.entries().bytes
    }

    fn entries(&self) -> MutexGuard<'_, BacklogEntries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for StalledResponse {
    fn drop(&mut self) {
        self.backlog.entries().remove(self.number);
    }
}

impl Drop for EventMemoryGuard {
    fn drop(&mut self) {
        self.backlog.entries().bytes -= self.bytes;
    }
}

/// Resolves when the connection is evicted and must close.
impl Future for StalledResponse {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.evicted).poll(context).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::SlowReaderBacklog;
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Context, Waker};

    fn is_evicted(entry: &mut super::StalledResponse) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        Future::poll(Pin::new(entry), &mut context).is_ready()
    }

    #[test]
    fn oldest_stalled_response_is_evicted() {
        let backlog = Arc::new(SlowReaderBacklog::new(100));
        let mut first = backlog.add_response(40);
        let mut second = backlog.add_response(60);
        assert_eq!(
            (backlog.bytes(), is_evicted(&mut first)),
            (100, false),
            "exactly the limit fits"
        );
        let mut third = backlog.add_response(1);
        assert!(is_evicted(&mut first) && !is_evicted(&mut second) && !is_evicted(&mut third));
        assert_eq!(backlog.bytes(), 61);
        drop(first);
        assert_eq!(backlog.bytes(), 61, "an evicted response is not subtracted twice");
        let mut large = backlog.add_response(1_000);
        let event = backlog.add_event(10);
        assert!(is_evicted(&mut second) && !is_evicted(&mut third) && !is_evicted(&mut large));
        let next = backlog.add_response(1_000);
        assert!(is_evicted(&mut large));
        drop((second, third, large, event, next));
        assert_eq!(backlog.bytes(), 0);
    }

    #[test]
    fn each_event_over_limit_evicts_one_response() {
        let backlog = Arc::new(SlowReaderBacklog::new(100));
        let (mut first, mut second) = (backlog.add_response(1), backlog.add_response(1));
        let event = backlog.add_event(98);
        assert!(!is_evicted(&mut first));
        let large = backlog.add_event(500);
        assert!(backlog.is_full() && is_evicted(&mut first) && !is_evicted(&mut second));
        drop((event, large));
        assert_eq!(backlog.bytes(), 1);
    }
}
