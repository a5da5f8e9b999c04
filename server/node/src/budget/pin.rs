//! Readers that keep a part of an old state. That costs nothing at first, and then at most what has been written since.

use super::{Account, Budget, lock};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(super) struct Pins {
    /// Oldest first.
    open: BTreeMap<u64, Pinned>,
    /// Bytes that have been written since the start.
    written: u64,
    /// The last reading of a counter of those, which a received snapshot sets back.
    counter: u64,
}

#[derive(Debug)]
struct Pinned {
    /// [`Pins::written`] when it began.
    since: u64,
    bytes: u64,
    account: Arc<Account>,
}

/// Lasts until it is dropped.
#[derive(Debug)]
pub(crate) struct StatePin {
    budget: Arc<Budget>,
    id: u64,
}

impl Account {
    /// The connection keeps up to so many bytes of the present state.
    pub(crate) fn pin(self: &Arc<Self>, bytes: u64) -> StatePin {
        let mut pins = lock(&self.budget.pins);
        let (id, since) = (self.budget.new_id(), pins.written);
        pins.open.insert(
            id,
            Pinned {
                since,
                bytes,
                account: Arc::clone(self),
            },
        );
        StatePin {
            budget: Arc::clone(&self.budget),
            id,
        }
    }
}

impl Budget {
    /// Closes the readers that may keep too much, now that `counter` bytes have been written and the keys have `stored` bytes.
    /// Recent pins together keep no more than was written in their time, and older ones no more than their sizes.
    pub(crate) fn check_pins(&self, counter: u64, stored: u64) {
        let half = self.shares.keys.saturating_sub(stored) / 2 + self.shares.pinned / 2;
        let mut pins = lock(&self.pins);
        pins.written += counter.saturating_sub(std::mem::replace(&mut pins.counter, counter));
        let written = pins.written;
        let mut old: Vec<&Pinned> = pins
            .open
            .values()
            .take_while(|pin| written - pin.since > half)
            .collect();
        old.sort_by_key(|pin| pin.bytes);
        let mut kept = 0;
        for pin in old {
            kept += pin.bytes;
            if kept > half {
                pin.account.close();
            }
        }
    }
}

impl Drop for StatePin {
    fn drop(&mut self) {
        lock(&self.budget.pins).open.remove(&self.id);
    }
}
