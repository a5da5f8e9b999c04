//! What readers that wait for their clients keep of files that are gone from the disk otherwise.

use std::sync::atomic::{AtomicU64, Ordering};

/// Most that all readers together keep so, in bytes. Beyond it a reader misses lines, which it is told.
pub(super) const MOST: u64 = 1 << 30;

/// A file counts as no less than this: each takes a descriptor, too.
pub(super) const LEAST: u64 = 4 << 20;

/// What is kept now. The disk and the descriptors are the same for all readers of the process.
static KEPT: AtomicU64 = AtomicU64::new(0);

/// The part of one reader.
#[derive(Debug, Default)]
pub(super) struct Held(u64);

impl Held {
    /// Keeps this much from now on. False, and as before, if it is more than before and there is no room for it.
    pub(super) fn set(&mut self, wanted: u64) -> bool {
        let own = self.0;
        let changed = KEPT.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |kept| {
            let all = kept - own + wanted;
            (all <= MOST || wanted <= own).then_some(all)
        });
        if changed.is_ok() {
            self.0 = wanted;
        }
        changed.is_ok()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0);
    }
}
