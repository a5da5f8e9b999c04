//! How a member that is short of disk space compacts its way out (`docs/adr/0022-the-log-has-the-disk-first.md`).
//!
//! ```text
//!   │ snapshots │ log │ spare │ headroom │ next segment │ next snapshot │ reserve │
//!                             └───────────────────── free ────────────────────────┘
//! ```
//!
//! Only a snapshot shortens the log, so the log never takes the next snapshot's space. A snapshot is brought forward
//! as the headroom shrinks, and without headroom the fallback goes: the older snapshot and the log before the newer.

use crate::disk::{RESERVED_DISK_SPACE_BYTES, SEGMENT_BYTES};
use std::sync::atomic::{AtomicU64, Ordering};

/// A snapshot stops when less than this is free, and leaves it to the WAL and to other programs.
pub(super) const MIN_FREE_BYTES: u64 = 8 << 20;

/// The v2 event history may take this much of any snapshot, and more if the disk has the space.
const MIN_HISTORY_BYTES: u64 = 2 << 20;

/// If it does not fit whole, the history gets this part of the headroom, since three snapshots and the log share it.
const HISTORY_PART: u64 = 4;

/// A smaller gain is not worth a snapshot. Above [`MIN_HISTORY_BYTES`], which the estimate of a snapshot omits.
const MIN_SNAPSHOT_GAIN_BYTES: u64 = 2 * MIN_HISTORY_BYTES;

/// A smaller gain is not worth the loss of the fallback.
const MIN_FALLBACK_GAIN_BYTES: u64 = 1 << 20;

/// The estimate of a snapshot may be this many times its size, if v3 has many tiny keys.
const MAX_OVERESTIMATE: u64 = 4;

/// The space that the WAL leaves to the next snapshot.
#[derive(Debug, Default)]
pub(super) struct SnapshotSpace {
    pub(super) held: AtomicU64,
    /// How much of it the snapshot in progress has taken.
    pub(super) written: AtomicU64,
}

impl SnapshotSpace {
    pub(super) fn still_needed(&self) -> u64 {
        let written = self.written.load(Ordering::Relaxed);
        self.held.load(Ordering::Relaxed).saturating_sub(written)
    }
}

/// How much of the v2 event history a snapshot may have. Its 1,000 events can be far larger than the keys.
pub(super) fn max_history_bytes(free: u64, snapshot: u64, history: u64) -> u64 {
    let headroom = free.saturating_sub(snapshot + SEGMENT_BYTES + RESERVED_DISK_SPACE_BYTES);
    // Watchers resume from these events, so none is left out without need.
    if history <= headroom {
        return history;
    }
    (headroom / HISTORY_PART).max(MIN_HISTORY_BYTES)
}

/// A step that frees disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReclaimStep {
    /// Makes the log so far part of the fallback, and frees the previous fallback.
    TakeSnapshot,
    GiveUpFallback,
}

/// A measurement of the data directory while no snapshot is written, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUsage {
    pub(super) free: u64,
    pub(super) reserve: u64,
    pub(super) segment: u64,
    /// The estimate of the next snapshot.
    pub(super) next_snapshot: u64,
    /// The segments that a snapshot would cover now, and that the newest one does not.
    pub(super) log_since_snapshot: u64,
    /// Whether a snapshot would be newer than the newest.
    pub(super) has_new_entries: bool,
    /// Whether a snapshot covers another segment once the entries in flight are applied.
    pub(crate) awaits_entries: bool,
    /// Measured only without headroom, like the next field.
    pub(super) newest_snapshot: u64,
    pub(super) fallback: u64,
}

impl DiskUsage {
    /// What is free beyond the next segment, the next snapshot and the reserve; `None` if those do not fit.
    pub(crate) fn headroom(&self) -> Option<u64> {
        self.free.checked_sub(self.segment + self.next_snapshot + self.reserve)
    }

    /// Whether the next snapshot fits, or nearly so. Otherwise refusing writes would not make it possible.
    pub(crate) fn is_snapshot_within_reach(&self) -> bool {
        self.free.saturating_add(self.reserve) >= self.next_snapshot
    }

    /// The next step, if one is needed and may help. A snapshot `is_owed` if an earlier step has failed.
    pub(crate) fn next_step(&self, refuses_writes: bool, is_owed: bool) -> Option<ReclaimStep> {
        // The fallback cannot go while the newest snapshot is damaged. Only another snapshot ends that.
        let prefers_snapshot = is_owed && self.has_new_entries && self.free >= self.next_snapshot + MIN_FREE_BYTES;
        let can_give_up = self.fallback >= MIN_FALLBACK_GAIN_BYTES && !prefers_snapshot;

        let is_useful = match self.headroom() {
            // The log between two snapshots then takes a third of its space, which leaves enough for the fallback.
            Some(headroom) => self.log_since_snapshot > headroom,
            None if can_give_up => return Some(ReclaimStep::GiveUpFallback),
            None => self.log_since_snapshot > 0 || self.newest_snapshot > self.next_snapshot + MIN_SNAPSHOT_GAIN_BYTES,
        };

        // An attempt that fails fills the disk for a moment, so a doubtful one is only the last resort.
        let expected = if refuses_writes && self.is_snapshot_within_reach() {
            self.next_snapshot / MAX_OVERESTIMATE
        } else {
            self.next_snapshot
        };
        let may_fit = self.free >= expected + MIN_FREE_BYTES;
        ((is_useful || is_owed) && self.has_new_entries && may_fit).then_some(ReclaimStep::TakeSnapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::DiskUsage;
    use super::ReclaimStep::{GiveUpFallback, TakeSnapshot};

    #[test]
    fn steps_follow_the_headroom() {
        // MiB: free, the next snapshot, the log since the newest, the newest, the fallback.
        for (case, sizes, refuses_writes, step) in [
            ("a large disk", [9_000, 50, 240, 50, 300], false, None),
            (
                "the log outgrows the headroom",
                [190, 50, 96, 50, 99],
                false,
                Some(TakeSnapshot),
            ),
            ("no headroom", [90, 50, 96, 50, 99], false, Some(GiveUpFallback)),
            ("only a log", [34, 2, 80, 0, 0], true, Some(TakeSnapshot)),
            ("keys were deleted", [40, 5, 0, 60, 0], true, Some(TakeSnapshot)),
            ("nothing to gain", [70, 50, 0, 50, 0], true, None),
            ("another program took all", [0, 2, 80, 0, 0], true, None),
            ("doubtful, and not needed yet", [50, 60, 16, 0, 0], false, None),
            (
                "doubtful, but the last resort",
                [50, 60, 16, 0, 0],
                true,
                Some(TakeSnapshot),
            ),
            ("out of reach", [900, 1_000, 160, 1_000, 0], true, None),
        ] {
            let [free, next_snapshot, log_since_snapshot, newest_snapshot, fallback] = sizes.map(|mib: u64| mib << 20);
            let usage = DiskUsage {
                free,
                reserve: 32 << 20,
                segment: 16 << 20,
                next_snapshot,
                log_since_snapshot,
                has_new_entries: true,
                awaits_entries: false,
                newest_snapshot,
                fallback,
            };
            assert_eq!(usage.next_step(refuses_writes, false), step, "{case}");
        }
    }

    #[test]
    fn events_are_left_out_only_if_they_do_not_fit() {
        let kept = |free: u64, history: u64| super::max_history_bytes(free << 20, 2 << 20, history << 20) >> 20;
        assert_eq!(kept(800, 600), 600);
        assert!((100..150).contains(&kept(500, 600)));
        assert_eq!(kept(10, 600), 2);
    }

    #[test]
    fn a_failed_step_is_followed_by_a_snapshot_if_that_fits() {
        for (free, step) in [(40 << 20, TakeSnapshot), (9 << 20, GiveUpFallback)] {
            let usage = DiskUsage {
                free,
                reserve: 32 << 20,
                segment: 16 << 20,
                next_snapshot: 2 << 20,
                has_new_entries: true,
                fallback: 20 << 20,
                ..DiskUsage::default()
            };
            assert_eq!(usage.next_step(true, false), Some(GiveUpFallback));
            assert_eq!(usage.next_step(true, true), Some(step));
        }
    }
}
