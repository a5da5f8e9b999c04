//! Limits the disk space of deleted log files that slow readers keep open.

use std::sync::atomic::{AtomicU64, Ordering};

/// Total for all readers. Beyond it a reader loses lines and is notified.
pub(super) const MAX_RETAINED_BYTES: u64 = 1 << 30;

/// Minimum charge per file, since each also uses a descriptor.
pub(super) const MIN_BYTES_PER_FILE: u64 = 4 << 20;

/// Bytes currently retained. Process-wide, because all readers share the disk and descriptors.
static RETAINED_BYTES: AtomicU64 = AtomicU64::new(0);

/// One reader's share of the budget.
#[derive(Debug, Default)]
pub(super) struct DiskReservation(u64);

impl DiskReservation {
    /// Resizes the reservation. Returns false and changes nothing if growing would exceed the budget.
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
