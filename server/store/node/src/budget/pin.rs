//! Memory accounting for readers that keep an old version of the copy-on-write store alive (pin it). A pin
//! uses no extra memory at first, and later at most as much as has been written since it was created.

use super::{ConnectionMemory, MemoryBudget, lock};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(super) struct PinnedStoreVersions {
    /// The reads that currently keep an old store version in memory, by ID, oldest first.
    open: BTreeMap<u64, PinnedStoreVersion>,
    /// Total bytes written to the store since the member started.
    written: u64,
    /// Last observed value of the bytes-written counter, which is reset when a snapshot is installed.
    counter: u64,
}

#[derive(Debug)]
struct PinnedStoreVersion {
    /// Total bytes written to the store ([`PinnedStoreVersions::written`]) when the reader pinned its store version.
    since: u64,
    bytes: u64,
    account: Arc<ConnectionMemory>,
}

/// Guard for a pinned store version, released on drop.
#[derive(Debug)]
pub(crate) struct StoreVersionPin {
    budget: Arc<MemoryBudget>,
    id: u64,
}

impl ConnectionMemory {
    /// Records that a read on this connection keeps up to `bytes` of the current store version in memory,
    /// until the returned guard is dropped.
    pub(crate) fn pin_store_version(self: &Arc<Self>, bytes: u64) -> StoreVersionPin {
        let mut pins = lock(&self.budget.pins);
        let (id, since) = (self.budget.new_id(), pins.written);
        pins.open.insert(
            id,
            PinnedStoreVersion {
                since,
                bytes,
                account: Arc::clone(self),
            },
        );
        StoreVersionPin {
            budget: Arc::clone(&self.budget),
            id,
        }
    }
}

impl MemoryBudget {
    /// Closes connections whose reads may keep too much old store data in memory. `counter` is the store's
    /// bytes-written counter and `stored` the current size of its keys. Half of the available memory covers
    /// recent reads, which together retain at most the bytes written since they began. Older reads count at
    /// their full size and must fit in the other half.
    pub(crate) fn limit_pinned_store_versions(&self, counter: u64, stored: u64) {
        let half = self.shares.keys.saturating_sub(stored) / 2 + self.shares.pinned / 2;
        let mut pins = lock(&self.pins);
        pins.written += counter.saturating_sub(std::mem::replace(&mut pins.counter, counter));
        let written = pins.written;
        let mut old: Vec<&PinnedStoreVersion> = pins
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

    /// Closes all connections whose reads keep a version of the store in memory.
    pub(crate) fn close_pinning_readers(&self) {
        for pin in lock(&self.pins).open.values() {
            pin.account.close();
        }
    }
}

impl Drop for StoreVersionPin {
    fn drop(&mut self) {
        lock(&self.budget.pins).open.remove(&self.id);
    }
}
