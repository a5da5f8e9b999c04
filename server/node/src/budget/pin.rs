//! Accounting for readers that pin an old version of the store. A pin is free at first and retains at most
//! the bytes written since.

use super::{Account, Budget, lock};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(super) struct Pins {
    /// Oldest first.
    open: BTreeMap<u64, Pinned>,
    /// Bytes that have been written since the start.
    written: u64,
    /// Last observed value of the bytes-written counter, which is reset when a snapshot is installed.
    counter: u64,
}

#[derive(Debug)]
struct Pinned {
    /// [`Pins::written`] when the pin was created.
    since: u64,
    bytes: u64,
    account: Arc<Account>,
}

/// Guard for a pinned store version, released on drop.
#[derive(Debug)]
pub(crate) struct StatePin {
    budget: Arc<Budget>,
    id: u64,
}

impl Account {
    /// Records that the connection pins up to `bytes` of the current store version.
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
    /// Closes readers that may pin too much memory, given `counter` bytes written and `stored` bytes of keys.
    /// Recent pins together retain at most the bytes written since their creation, and older pins at most
    /// their own sizes.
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
