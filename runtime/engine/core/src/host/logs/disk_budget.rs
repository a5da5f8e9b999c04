//! Limits the disk space of deleted log files that slow readers keep open.

use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum total size of deleted log files that all readers may keep open. Beyond it a reader loses lines and
/// is notified.
pub(super) const MAX_RETAINED_BYTES: u64 = 1 << 30;

/// Each deleted but open log file counts as at least this size towards the limit, because it also uses a file
/// descriptor.
pub(super) const MIN_BYTES_PER_FILE: u64 = 4 << 20;

/// Total size of the deleted log files that readers keep open. Process-wide, because all readers share the
/// disk and file descriptors.
static RETAINED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The disk space that one log reader has reserved for deleted files that it keeps open.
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
