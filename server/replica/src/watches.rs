//! This member's open v2 watches: converts the results of the store's watch registry into effects.

use crate::effect::Effect;
use berth_store::{ApplyOutcome, Key, RegisterOutcome, Store, WatchId, Watches};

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
        let notices = self.open.dispatch(applied);
        effects.extend(notices.into_iter().map(|notice| Effect::Notify {
            watch: notice.watch,
            event: notice.event,
            last: notice.last,
        }));
    }

    /// After a snapshot is installed, sends each watch the events it missed since `previous_index`. If they
    /// are no longer in the event history, the watch ends with a "history cleared" error.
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
                effects.extend(
                    events
                        .into_iter()
                        .map(|event| Effect::Notify { watch: id, event, last }),
                );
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
    use berth_store::{Key, Store, WatchId};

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
