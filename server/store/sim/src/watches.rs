//! Tracks the clients' open watches and checks that each receives exactly the expected events.

use crate::invariants::{CheckResult, Invariant, Oracle, require};
use berth_store::{Event, Key, WatchId};
use std::collections::BTreeMap;

/// One open watch, as its client sees it.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    pub(crate) member: u64,
    pub(crate) key: Key,
    pub(crate) recursive: bool,
    pub(crate) stream: bool,
    pub(crate) since: Option<u64>,
    /// The next store index from which this watch expects events; `None` until the watch is open.
    next: Option<u64>,
}

/// All open watches; IDs are never reused.
#[derive(Debug, Default)]
pub(crate) struct WatchTracker {
    last: u64,
    open: BTreeMap<WatchId, Watch>,
}

impl Watch {
    pub(crate) fn new(member: u64, key: Key, recursive: bool, stream: bool, since: Option<u64>) -> Watch {
        Watch {
            member,
            key,
            recursive,
            stream,
            since,
            next: None,
        }
    }

    fn matches(&self, event: &Event) -> bool {
        let key = &event.node.key;
        !event.refresh && (*key == self.key || self.recursive && self.key.is_ancestor_of(key))
    }

    /// Checks that no matching event lies between the last delivered one and `until` (exclusive).
    fn check_no_missed_events(&self, id: WatchId, until: u64, oracle: &Oracle) -> CheckResult {
        let missed = (self.next.unwrap_or(until)..until)
            .filter_map(|index| oracle.event(index))
            .find(|event| self.matches(event));
        require(missed.is_none(), Invariant::Watch, || {
            format!("{id:?} {self:?} missed {missed:?}")
        })
    }
}

impl WatchTracker {
    pub(crate) fn add(&mut self, watch: Watch) -> WatchId {
        self.last += 1;
        let id = WatchId(self.last);
        self.open.insert(id, watch);
        id
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// Picks one of a member's open watches, using the random number `draw`.
    pub(crate) fn pick_member_watch(&self, member: u64, draw: u64) -> Option<WatchId> {
        let own: Vec<WatchId> = self
            .open
            .iter()
            .filter(|(_, watch)| watch.member == member)
            .map(|(id, _)| *id)
            .collect();
        let at = usize::try_from(draw % (own.len() as u64).max(1)).ok()?;
        own.get(at).copied()
    }

    pub(crate) fn remove(&mut self, id: WatchId) {
        self.open.remove(&id);
    }

    /// Drops the watches of a crashed member.
    pub(crate) fn on_member_crash(&mut self, member: u64) {
        self.open.retain(|_, watch| watch.member != member);
    }

    pub(crate) fn on_watch_opened(&mut self, id: WatchId, index: u64) -> CheckResult {
        let watch = self.open.get_mut(&id);
        let fresh = watch.as_ref().is_some_and(|watch| watch.next.is_none());
        require(fresh, Invariant::Watch, || format!("{id:?} opened twice"))?;
        if let Some(watch) = watch {
            watch.next = Some(watch.since.filter(|since| *since > 0).unwrap_or(index + 1));
        }
        Ok(())
    }

    pub(crate) fn check_notification(
        &mut self,
        id: WatchId,
        event: &Event,
        last: bool,
        oracle: &Oracle,
    ) -> CheckResult {
        let Some(watch) = self.open.get_mut(&id) else {
            return require(false, Invariant::Watch, || {
                format!("{id:?} is closed but received event {}", event.index)
            });
        };
        let next = watch.next.unwrap_or(u64::MAX);
        require(event.index >= next, Invariant::Watch, || {
            format!("{id:?} received event {} instead of {next} or later", event.index)
        })?;
        watch.check_no_missed_events(id, event.index, oracle)?;
        let same = oracle.event(event.index).is_some_and(|known| **known == *event);
        require(same && watch.matches(event), Invariant::Watch, || {
            format!("{id:?} {watch:?} received {event:?}")
        })?;
        require(last != watch.stream, Invariant::Watch, || {
            format!("{id:?} {watch:?}: last is {last}")
        })?;
        watch.next = Some(event.index + 1);
        if last {
            self.open.remove(&id);
        }
        Ok(())
    }

    /// Checks a watch that was closed because index `requested` has left the event history. It must have
    /// received all its events before that index.
    pub(crate) fn check_cleared_watch(
        &mut self,
        id: WatchId,
        oldest: u64,
        requested: u64,
        oracle: &Oracle,
    ) -> CheckResult {
        let watch = self.open.remove(&id);
        require(watch.is_some() && requested < oldest, Invariant::Watch, || {
            format!("{id:?} is cleared: asked for {requested}, oldest is {oldest}")
        })?;
        watch.map_or(Ok(()), |watch| watch.check_no_missed_events(id, requested, oracle))
    }

    /// Checks that at quiescence each of a member's open watches has received all events up to the member's index.
    pub(crate) fn check_all_events_delivered(&self, member: u64, index: u64, oracle: &Oracle) -> CheckResult {
        let own = self.open.iter().filter(|(_, watch)| watch.member == member);
        for (id, watch) in own {
            require(watch.next.is_some(), Invariant::Watch, || {
                format!("{id:?} was never opened")
            })?;
            watch.check_no_missed_events(*id, index + 1, oracle)?;
        }
        Ok(())
    }
}
