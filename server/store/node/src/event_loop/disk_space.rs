//! Frees disk space before the log runs out of it, with the steps that [`DiskUsage`] chooses.

use crate::disk::{DiskUsage, ReclaimStep, SNAPSHOT_SPACE_STEP_BYTES};
use crate::event_loop::EventLoop;
use crate::forwarded_writes::refusal_of;
use berth_replica::{Entry, Input, Message, MessageType, Millis, Role};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};

/// The delay after a failed step doubles between these limits, since a failed snapshot may have written a lot.
const MIN_RETRY_DELAY_MS: Millis = 1_000;
const MAX_RETRY_DELAY_MS: Millis = 30_000;

/// A shorter v3 history is not compacted early for the disk's sake, since the reserve covers it.
const MIN_COMPACTED_HISTORY_BYTES: u64 = 4 << 20;

/// For this long, a leader that is freeing space keeps its role and holds forwarded writes back. A longer wait would
/// endanger the renewals among them.
const LEADER_GRACE_MS: Millis = 1_000;

/// For this long, entries in flight may still make a snapshot useful. Their commit may itself need the reserve.
const COMMIT_GRACE_MS: Millis = 5_000;

/// With less headroom, a leader takes only [`MAX_FORWARDED_BYTES`] per step. All at once could overrun its log.
const LOW_HEADROOM_BYTES: u64 = 64 << 20;
const MAX_FORWARDED_BYTES: usize = 1 << 20;

/// The most that an entry takes in the WAL beside its data, and what a follower leaves for votes and the like.
const ENTRY_OVERHEAD_BYTES: usize = 128;
const SEGMENT_SLACK_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Reclaimer {
    /// The estimate of the next snapshot at the last check, in bytes.
    next_snapshot_bytes: u64,
    /// That estimate when the snapshot in progress began. Later deletes do not make it smaller.
    started_snapshot_bytes: u64,
    /// Whether the next snapshot is so far from fitting that the log may take its space.
    is_snapshot_out_of_reach: bool,
    /// Whether a snapshot was brought forward, and has not been saved yet.
    owes_snapshot: bool,
    /// While the fallback is being deleted: whether that has succeeded.
    deletion: Option<Receiver<bool>>,
    was_busy: bool,
    has_low_headroom: bool,
    /// The size of the leader's entries in the next WAL write. Counted only while space is short.
    appended_bytes: usize,
    /// Since when the log has been unable to grow.
    blocked_since: Option<Millis>,
    retry_at: Millis,
    retry_delay: Millis,
    has_warned: bool,
}

impl Reclaimer {
    fn set_estimate(&mut self, bytes: u64, is_taking_snapshot: bool) {
        self.next_snapshot_bytes = bytes;
        if !is_taking_snapshot {
            self.started_snapshot_bytes = bytes;
        }
    }

    /// How much the WAL must leave to the snapshot in progress, or else to the next.
    fn held_bytes(&self) -> u64 {
        if self.is_snapshot_out_of_reach {
            return 0;
        }
        self.next_snapshot_bytes.max(self.started_snapshot_bytes)
    }

    pub(super) fn on_snapshot_done(&mut self, is_saved: bool, now: Millis) {
        // Writes fail during a delay, and a failure says little about a state that is much smaller by now.
        let has_shrunk = self.next_snapshot_bytes + SNAPSHOT_SPACE_STEP_BYTES <= self.started_snapshot_bytes;
        if is_saved {
            self.owes_snapshot = false;
            self.retry_at = 0;
            self.retry_delay = 0;
        } else if !has_shrunk {
            self.back_off(now);
        }
    }

    fn back_off(&mut self, now: Millis) {
        self.retry_delay = (2 * self.retry_delay).clamp(MIN_RETRY_DELAY_MS, MAX_RETRY_DELAY_MS);
        self.retry_at = now + self.retry_delay;
    }

    fn poll_deletion(&mut self, now: Millis) {
        let Some(deletion) = &self.deletion else { return };
        match deletion.try_recv() {
            Err(TryRecvError::Empty) => return,
            Ok(true) => {}
            Ok(false) | Err(TryRecvError::Disconnected) => {
                self.owes_snapshot = true;
                self.back_off(now);
            }
        }
        self.deletion = None;
    }
}

impl EventLoop {
    /// Frees disk space when it is short, and sets how much the WAL must leave to the next snapshot. Runs after every
    /// step, but measures the disk only on a tick or after a change.
    pub(super) fn reclaim_disk_space(&mut self, is_tick: bool, now: Millis) {
        self.reclaimer.appended_bytes = 0;
        let blocked_since = self.reclaimer.blocked_since.unwrap_or(now);
        self.reclaimer.blocked_since = (!self.free_space.is_available()).then_some(blocked_since);

        self.reclaimer.poll_deletion(now);
        let is_busy = self.replica.is_taking_snapshot() || self.reclaimer.deletion.is_some();
        let has_finished = std::mem::replace(&mut self.reclaimer.was_busy, is_busy) && !is_busy;
        let next_snapshot_bytes = self.replica.store().snapshot_bytes();
        let has_changed = next_snapshot_bytes.abs_diff(self.reclaimer.next_snapshot_bytes) >= SNAPSHOT_SPACE_STEP_BYTES;
        if !(is_tick || has_finished || has_changed || self.free_space.is_reclaiming()) {
            return;
        }
        self.reclaimer
            .set_estimate(next_snapshot_bytes, self.replica.is_taking_snapshot());

        // Followers get their entries from memory, so only the snapshots decide what the disk keeps.
        self.effects.compact_log(u64::MAX);
        let disk = self.effects.disk();
        if has_finished {
            disk.recheck_space();
        }
        disk.snapshots().set_throttle_disabled(!self.free_space.is_available());

        let is_idle = !is_busy && !self.start_reclaim_step(now);
        self.effects.disk().hold_for_snapshot(self.reclaimer.held_bytes());
        self.report_exhaustion(is_idle);
    }

    /// Whether the log cannot grow now, but probably can in a moment.
    pub(super) fn expects_disk_space(&self, now: Millis) -> bool {
        let blocked_since = self.reclaimer.blocked_since.unwrap_or(now);
        self.free_space.is_reclaiming() && now < blocked_since + LEADER_GRACE_MS
    }

    /// Keeps forwarded writes out of the reserve of a leader's log, unless its own clients' could use that too. They
    /// wait while space or another leader may come, and are refused then.
    pub(super) fn admit_forwarded_writes(&mut self, now: Millis) {
        if self.free_space.is_available() || self.replica.status().role != Role::Leader {
            return self.forwarded_writes.release_held();
        }

        let has_reserve = self.free_space.accepts_maintenance_writes();
        let is_admitted = |entry: &Entry| has_reserve && self.replica.is_allowed_on_full_disk(entry);
        self.forwarded_writes.hold_unless(is_admitted);

        let is_hopeless = self.free_space.is_exhausted() && self.leads_with_full_disk;
        let status = self.replica.status();
        for forward in self.forwarded_writes.take_refused(is_hopeless, now) {
            if forward.from == status.id {
                let entries = forward.entries;
                self.replica.queue(Input::Refused { entries }, now);
            } else {
                self.effects.peers.send(refusal_of(&forward, &status));
            }
        }
    }

    /// How many bytes of forwarded writes a leader takes in this step.
    pub(super) fn max_forwarded_bytes(&self, now: Millis) -> usize {
        let is_log_full = !self.free_space.is_available() && !self.effects.has_reserved_wal_space();
        if is_log_full || self.expects_disk_space(now) {
            return 0;
        }
        if self.reclaimer.has_low_headroom {
            MAX_FORWARDED_BYTES
        } else {
            usize::MAX
        }
    }

    /// Counts the entries of a `MsgAppend` towards the next WAL write, unless they would need a segment that may not
    /// come: the write would wait for it, and only this thread can free the space. The leader sends them again.
    pub(super) fn claim_wal_space(&mut self, message: &Message) -> bool {
        let is_short = self.reclaimer.has_low_headroom || !self.free_space.is_available();
        if !is_short || message.get_msg_type() != MessageType::MsgAppend || message.entries.is_empty() {
            return true;
        }

        let entries = message.entries.iter();
        let bytes: usize = entries
            .map(|entry| ENTRY_OVERHEAD_BYTES + entry.data.len() + entry.context.len())
            .sum();
        let total = self.reclaimer.appended_bytes + bytes;
        let disk = self.effects.disk();
        let fits = total + SEGMENT_SLACK_BYTES <= disk.max_batch_bytes();
        // One message is always taken while half a segment is free, since it may be larger than a test's segments.
        if !fits && (self.reclaimer.appended_bytes > 0 || !disk.has_reserved_wal_space()) {
            return false;
        }
        self.reclaimer.appended_bytes = total;
        true
    }

    /// Starts the next step that frees disk space, if there is one: an early snapshot, or the deletion of the fallback,
    /// which is the older snapshot and its log. Returns whether more space may come without an operator's help.
    fn start_reclaim_step(&mut self, now: Millis) -> bool {
        let status = self.replica.status();
        let disk = self.effects.disk();
        if disk.is_checking_space() {
            // Segments may be on their way out.
            return true;
        }
        // The thread that prepares segments makes the same call, and reports its errors.
        let Ok(usage) = disk.usage(status.applied, status.last, self.reclaimer.next_snapshot_bytes) else {
            return false;
        };
        self.reclaimer.has_low_headroom = usage.headroom() < Some(LOW_HEADROOM_BYTES);
        self.report_crowding_history(&usage);

        let step = usage.next_step(!self.free_space.is_available(), self.reclaimer.owes_snapshot);
        let has_state = !self.replica.membership().is_empty() && !self.effects.is_removed;
        match step.filter(|_| has_state && now >= self.reclaimer.retry_at) {
            Some(ReclaimStep::TakeSnapshot) => {
                tracing::debug!(?usage, "the disk is short of space: taking a snapshot early");
                self.reclaimer.owes_snapshot = true;
                self.replica.queue(Input::RequestSnapshot, now);
                self.effects.wake_event_loop();
            }
            Some(ReclaimStep::GiveUpFallback) => self.reclaimer.deletion = Some(self.effects.give_up_fallback()),
            None => {
                self.reclaimer.is_snapshot_out_of_reach = !usage.is_snapshot_within_reach();
                let blocked_since = self.reclaimer.blocked_since.unwrap_or(now);
                return usage.awaits_entries && now < blocked_since + COMMIT_GRACE_MS;
            }
        }
        self.reclaimer.was_busy = true;
        true
    }

    /// Lets the compactor know when snapshots hardly fit, and are mostly v3 history.
    fn report_crowding_history(&self, usage: &DiskUsage) {
        let history = self.replica.store().v3().history_bytes();
        let snapshot = self.reclaimer.next_snapshot_bytes;
        let is_short = usage.headroom().is_none_or(|headroom| headroom < snapshot);
        let is_crowding = is_short && history > MIN_COMPACTED_HISTORY_BYTES.max(snapshot / 2);

        let needs_space = &self.effects.shared.v3.disk_needs_space;
        if !needs_space.swap(is_crowding, Ordering::Relaxed) && is_crowding {
            tracing::warn!(
                history_bytes = history,
                "v3 history fills this member's disk: automatic compaction keeps only ten seconds, on all members"
            );
        }
    }

    /// Makes writes fail instead of wait, once nothing is left to try.
    fn report_exhaustion(&mut self, is_idle: bool) {
        let disk = self.effects.disk();
        // In this order, since a check sets the space before it counts as finished.
        let is_settled = is_idle && !disk.is_checking_space();
        let is_available = self.free_space.is_available();
        let is_exhausted = is_settled && !is_available;
        self.free_space.set_exhausted(is_exhausted);

        if is_exhausted && !disk.has_reserved_wal_space() {
            // Only deletes can help now, and they need a log too.
            disk.use_reserve();
        }

        let dir = disk.data_dir().display();
        if is_exhausted && !self.reclaimer.has_warned {
            self.reclaimer.has_warned = true;
            tracing::warn!(
                %dir,
                "not enough disk space for the log and a snapshot: rejecting all writes except renewals and deletes"
            );
        } else if is_available && self.reclaimer.has_warned {
            self.reclaimer.has_warned = false;
            tracing::info!(%dir, "disk space is available again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_keeps_its_space_while_keys_are_deleted_and_is_then_retried_at_once() {
        const NOW: Millis = 5_000;
        // MiB: the state when the snapshot begins and when it fails, and the space that the log must leave meanwhile.
        for (before, after, held, is_delayed) in [(80, 18, 80, false), (80, 80, 80, true), (18, 80, 80, true)] {
            let mut reclaimer = Reclaimer::default();
            reclaimer.set_estimate(before << 20, false);
            reclaimer.set_estimate(after << 20, true);
            assert_eq!(reclaimer.held_bytes(), held << 20);

            reclaimer.on_snapshot_done(false, NOW);
            assert_eq!(reclaimer.retry_at > NOW, is_delayed, "{before} to {after}");
            reclaimer.set_estimate(after << 20, false);
            assert_eq!(reclaimer.held_bytes(), after << 20);
        }
    }
}
