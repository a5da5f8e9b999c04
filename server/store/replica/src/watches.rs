//! This member's open v2 watches: converts the results of the store's watch registry into effects.

use crate::effect::Effect;
use berth_store::{ApplyOutcome, Key, RegisterOutcome, Store, WatchId, Watches};
use std::sync::Arc;

/// Notifications per batch of effects, plus [`BATCH_NOTIFICATIONS_PER_WATCH`] for each open watch. Beyond that,
/// an event ends the streams that receive it, and their clients resume from its index. This bounds the time and
/// memory (8 bytes per notification) of a batch.
const BATCH_NOTIFICATIONS: usize = 1 << 20;
/// Enough for a full batch of plain writes.
const BATCH_NOTIFICATIONS_PER_WATCH: usize = 256;

/// The applied Raft index and the term that are reported in watch responses.
#[derive(Clone, Copy)]
pub(crate) struct AppliedPosition {
    pub(crate) applied: u64,
    pub(crate) term: u64,
}

/// The parameters of a watch.
pub(crate) struct WatchRequest {
    pub(crate) id: WatchId,
    pub(crate) key: Key,
    pub(crate) recursive: bool,
    pub(crate) stream: bool,
    pub(crate) since: Option<u64>,
}

#[derive(Default)]
pub(crate) struct WatchTable {
    open: Watches,
    batch_notifications: usize,
}

impl WatchTable {
    /// Scans the history and registers the watch atomically, so that no event is missed.
    pub(crate) fn open(
        &mut self,
        request: WatchRequest,
        store: &Store,
        at: AppliedPosition,
        effects: &mut Vec<Effect>,
    ) {
        let WatchRequest {
            id,
            key,
            recursive,
            stream,
            since,
        } = request;
        let registered = self.open.register(id, key, recursive, stream, since, store);
        if !matches!(registered, RegisterOutcome::Cleared { .. }) {
            effects.push(Effect::WatchOpened {
                watch: id,
                index: store.index(),
                applied: at.applied,
                term: at.term,
            });
        }
        self.push_events(id, registered, store, effects);
    }

    pub(crate) fn close(&mut self, id: WatchId) {
        self.open.unregister(id);
    }

    pub(crate) fn notify(&mut self, applied: &ApplyOutcome, effects: &mut Vec<Effect>) {
        for event in &applied.events {
            let limit = BATCH_NOTIFICATIONS + self.open.len() * BATCH_NOTIFICATIONS_PER_WATCH;
            let notices = self
                .open
                .dispatch_event(applied, event, self.batch_notifications > limit);
            self.batch_notifications += notices.len();
            // An effect takes hundreds of bytes, so one covers many watches.
            effects.extend(notices.chunk_by(|a, b| a.last == b.last).map(|group| Effect::Notify {
                watches: group.iter().map(|notice| notice.watch).collect(),
                events: vec![Arc::clone(event)],
                last: group[0].last,
            }));
        }
    }

    pub(crate) fn end_batch(&mut self) {
        self.batch_notifications = 0;
    }

    /// After a snapshot is installed, sends each watch the events it missed since `previous_index`. If they
    /// are no longer in the event history, the watch ends, and resuming it fails with error 401.
    pub(crate) fn catch_up(&mut self, previous_index: u64, store: &Store, effects: &mut Vec<Effect>) {
        for (id, outcome) in self.open.catch_up(previous_index, store) {
            self.push_events(id, outcome, store, effects);
        }
    }

    fn push_events(&self, id: WatchId, registered: RegisterOutcome, store: &Store, effects: &mut Vec<Effect>) {
        match registered {
            RegisterOutcome::Waiting => {}
            RegisterOutcome::FromHistory(events) => {
                let last = !self.open.is_open(id);
                effects.push(Effect::Notify {
                    watches: vec![id],
                    events,
                    last,
                });
            }
            RegisterOutcome::Cleared { oldest, requested } => {
                effects.push(Effect::WatchCleared {
                    watch: id,
                    oldest,
                    requested,
                    index: store.index(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AppliedPosition, WatchRequest, WatchTable};
    use crate::effect::Effect;
    use berth_store::{Command, Key, Kind, Put, Store, WatchId};

    #[test]
    fn streams_end_only_when_one_batch_exceeds_its_notification_limit() {
        let (mut table, mut store, mut effects) = (WatchTable::default(), Store::new(), Vec::new());
        let key = Key::parse("/a").unwrap();
        for id in (0..100).map(WatchId) {
            let request = WatchRequest {
                id,
                key: key.clone(),
                recursive: false,
                stream: true,
                since: None,
            };
            table.open(
                request,
                &store,
                AppliedPosition { applied: 0, term: 1 },
                &mut Vec::new(),
            );
        }
        let set = Command::from(Kind::Set(Put::file(key, "v".as_bytes())));
        for (writes, still_open) in [(6_000, 100), (6_000, 100), (12_000, 0)] {
            effects.clear();
            for _ in 0..writes {
                table.notify(&store.apply(&set).unwrap(), &mut effects);
            }
            table.end_batch();
            assert_eq!(table.open.len(), still_open);
        }
        assert!(effects.len() < 11_000);
        assert!(matches!(effects.last(), Some(Effect::Notify { watches, last: true, .. }) if watches.len() == 100));
    }

    #[test]
    fn opening_a_watch_reports_the_current_index() {
        let (mut table, store, mut effects) = (WatchTable::default(), Store::new(), Vec::new());
        let request = WatchRequest {
            id: WatchId(1),
            key: Key::parse("/a").unwrap(),
            recursive: true,
            stream: false,
            since: None,
        };
        table.open(request, &store, AppliedPosition { applied: 7, term: 2 }, &mut effects);
        let [
            Effect::WatchOpened {
                watch: WatchId(1),
                index,
                applied: 7,
                term: 2,
            },
        ] = effects.as_slice()
        else {
            panic!("{effects:?}");
        };
        assert_eq!(*index, store.index());
        table.catch_up(store.index(), &store, &mut effects);
        assert_eq!(effects.len(), 1);
    }
}
