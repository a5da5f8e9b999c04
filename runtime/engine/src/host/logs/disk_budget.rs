//! What readers that wait for their clients keep of files that are gone from the disk otherwise.

use std::sync::atomic::{AtomicU64, Ordering};

/// Most that all readers together keep so, in bytes. Beyond it a reader misses lines, which it is told.
pub(super) const MAX_RETAINED_BYTES: u64 = 1 << 30;

/// A file counts as no less than this: each takes a descriptor, too.
pub(super) const MIN_BYTES_PER_FILE: u64 = 4 << 20;

/// What is kept now. The disk and the descriptors are the same for all readers of the process.
static RETAINED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The part of one reader.
#[derive(Debug, Default)]
pub(super) struct DiskReservation(u64);

impl DiskReservation {
    /// Keeps this much from now on. False, and as before, if it is more than before and there is no room for it.
    pub(super) fn set(&mut self, requested: u64) -> bool {
        let current = self.0;
        let changed = RETAINED_BYTES.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |retained| {
            let total = retained - current + requested;
            (total <= MAX_RETAINED_BYTES || requested <= current).then_some(total)
        });
        if changed.is_ok() {
            self.0 = requested;
        }
        changed.is_ok()
    }
}

impl Drop for DiskReservation {
    fn drop(&mut self) {
        self.set(0);
    }
}
