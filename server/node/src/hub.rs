//! The channels between the replica's watches and the connections that wait for their events.

use crate::handle::MAX_REQUESTS;
use crate::requests::{
    RenderedEvent, Shared, WatchNews, WatchNotice, WatchReceiver, WatchRequest, WatchResponse,
};
use berth_replica::{Input, Millis};
use berth_store::{Event, HISTORY_EVENTS, WatchId};
use std::collections::HashMap;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};

/// Events that wait for a slow reader of a stream (etcd has 100): as many as may come at once, from all requests that waited for the
/// event loop. One more ends its stream: the reader comes back with the index of the last event it saw.
const STREAM_BUFFER: usize = MAX_REQUESTS;

/// While as much waits for slow readers as may, a stream for which so many events wait ends. One that is read is rarely so
/// far behind.
const LAGS: usize = 8;

struct Watcher {
    /// Until the replica says that the watch is open.
    opening: Option<(oneshot::Sender<WatchResponse>, WatchReceiver)>,
    events: mpsc::Sender<WatchNotice>,
}

/// A watcher's wish to hear how far the store has come.
struct Progress {
    id: WatchId,
    seconds: NonZeroU64,
    /// It ends with its first notice.
    is_poll: bool,
}

pub(crate) struct Hub {
    shared: Arc<Shared>,
    open: HashMap<WatchId, Watcher>,
    /// The last event that was told to somebody.
    rendered: Option<Arc<RenderedEvent>>,
    /// Watches that have ended stay here for a second at most.
    progress: Vec<Progress>,
    /// The second of the clock in which progress was last told.
    progressed: u64,
    next: u64,
    ended: bool,
}

impl Hub {
    pub(crate) fn new(shared: Arc<Shared>) -> Hub {
        Hub {
            shared,
            open: HashMap::new(),
            rendered: None,
            progress: Vec::new(),
            progressed: 0,
            next: 0,
            ended: false,
        }
    }

    /// Takes a client's request; gives the input that opens the watch.
    pub(crate) fn open(
        &mut self,
        request: WatchRequest,
        answer: oneshot::Sender<WatchResponse>,
    ) -> Option<Input> {
        if self.ended || self.open.len() >= self.shared.limits.watches {
            let refusal = if self.ended {
                WatchResponse::Ending
            } else {
                WatchResponse::TooMany
            };
            drop(answer.send(refusal));
            return None;
        }
        let id = WatchId(self.next);
        self.next += 1;
        let past = request.since.is_some_and(|since| since > 0);
        let capacity = match (request.stream, past) {
            (false, _) => 1,
            (true, false) => STREAM_BUFFER,
            // All of the history may come at once. A channel takes memory only for what is in it.
            (true, true) => STREAM_BUFFER + HISTORY_EVENTS,
        };
        let (sender, events) = mpsc::channel(capacity);
        let receiver = WatchReceiver {
            id,
            shared: Arc::clone(&self.shared),
            events,
        };
        let watcher = Watcher {
            opening: Some((answer, receiver)),
            events: sender,
        };
        self.open.insert(id, watcher);
        self.progress.extend(request.progress.map(|seconds| Progress {
            id,
            seconds,
            is_poll: !request.stream,
        }));
        self.count();
        Some(Input::Watch {
            id,
            key: request.key,
            recursive: request.recursive,
            stream: request.stream,
            since: request.since,
        })
    }

    /// The watch is open: `open` makes the answer to the client.
    pub(crate) fn opened(&mut self, id: WatchId, open: impl FnOnce(WatchReceiver) -> WatchResponse) {
        let opening = self.open.get_mut(&id).and_then(|watcher| watcher.opening.take());
        if let Some((answer, receiver)) = opening {
            // Who left meanwhile drops the listener, which closes the watch.
            drop(answer.send(open(receiver)));
        }
    }

    /// The watch is closed, or never was open.
    pub(crate) fn cleared(&mut self, id: WatchId, refusal: WatchResponse) {
        if let Some(watcher) = self.open.remove(&id)
            && let Some((answer, _)) = watcher.opening
        {
            drop(answer.send(refusal));
        }
        self.count();
    }

    pub(crate) fn notify(&mut self, id: WatchId, event: Arc<Event>, last: bool) {
        // Whoever reads its last event finds the watch no longer counted.
        let ended = if last { self.open.remove(&id) } else { None };
        if last {
            self.count();
        }
        let Some(watcher) = ended.as_ref().or_else(|| self.open.get(&id)) else {
            return;
        };
        let before = self.rendered.take();
        let previous_receivers = before
            .as_ref()
            .map_or(0, |rendered| rendered.receivers.load(Ordering::Relaxed));
        let queued = watcher.events.max_capacity() - watcher.events.capacity();
        let lags = queued >= LAGS;
        if let Some(before) = before.as_ref().filter(|_| lags) {
            // What waits for this reader counts, also where no other has asked for its text.
            drop(before.text());
        }
        let same = before.filter(|rendered| Arc::ptr_eq(&rendered.event, &event));
        let rendered = same.unwrap_or_else(|| {
            Arc::new(RenderedEvent {
                event,
                times: self.shared.published.load().times,
                receivers: AtomicU32::new(0),
                previous_receivers,
                text: OnceLock::new(),
                queued: OnceLock::new(),
                waiting: Arc::clone(&self.shared.waiting),
            })
        });
        if (1..LAGS).contains(&queued) {
            rendered.account_as_queued();
        }
        rendered.receivers.fetch_add(1, Ordering::Relaxed);
        self.rendered = Some(Arc::clone(&rendered));
        let is_full = lags && self.shared.waiting.is_full();
        let news = WatchNews::Event(rendered);
        let delivered = !is_full && watcher.events.try_send(WatchNotice { news, last }).is_ok();
        if is_full {
            // Its reader keeps all that it has not taken until its connection is cut.
            self.shared.waiting.make_room();
        }
        if !delivered {
            tracing::debug!(watch = id.0, "slow watcher closed");
            self.shared.closed().push(id);
            // The reader still gets what is in the channel.
            self.open.remove(&id);
            self.count();
        }
    }

    /// Tells those who asked for it that they have all their events up to `index`. It is due at whole multiples of their
    /// seconds, so that one wake-up serves them all.
    pub(crate) fn tell_progress(&mut self, index: u64, now: Millis) {
        let second = now / 1_000;
        let before = std::mem::replace(&mut self.progressed, second);
        if second == before {
            return;
        }
        let open = &mut self.open;
        self.progress.retain(|wish| {
            let Some(watcher) = open.get(&wish.id) else {
                return false;
            };
            // Of a watch that is still opening the replica has not searched the history yet.
            if watcher.opening.is_none() && second / wish.seconds != before / wish.seconds {
                // A reader without room has events to read.
                drop(watcher.events.try_send(WatchNotice {
                    news: WatchNews::Progress(index),
                    last: wish.is_poll,
                }));
                if wish.is_poll {
                    open.remove(&wish.id);
                }
            }
            true
        });
        self.count();
    }

    /// The watches that connections let go of, to be told to the replica.
    pub(crate) fn take_closed(&mut self) -> Vec<WatchId> {
        let closed = std::mem::take(&mut *self.shared.closed());
        if !closed.is_empty() {
            for id in &closed {
                self.open.remove(id);
            }
            self.count();
        }
        closed
    }

    /// Ends all watches and opens no more.
    pub(crate) fn end(&mut self) {
        self.ended = true;
        self.cut();
    }

    /// Ends all watches; others may be opened.
    pub(crate) fn cut(&mut self) {
        self.open.clear();
        self.count();
    }

    fn count(&self) {
        self.shared
            .metrics
            .watchers
            .store(self.open.len() as u64, Ordering::Relaxed);
    }
}
