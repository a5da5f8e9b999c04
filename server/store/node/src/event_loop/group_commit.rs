//! Group commit: decides how many requests share one fsync when many clients write concurrently.
//!
//! On a fast disk an fsync finishes before many requests arrive, yet costs as much CPU as several requests.
//! So a busy member briefly waits for half of its clients. The other half receive their replies meanwhile and
//! keep the CPUs busy; waiting for more would leave them idle.

use berth_replica::Millis;
use std::time::Duration;

/// How often to poll for more requests while filling a batch, and how many times before committing it anyway.
/// Waking up for each request instead would cost the CPU that batching saves.
pub(super) const POLL_INTERVAL: Duration = Duration::from_micros(100);
pub(super) const MAX_POLLS: usize = 5;
/// Ends the polls early, since each can include an fsync for other members' writes.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(1);

/// Range for the estimated number of concurrent writers. With fewer than the minimum, batches are committed
/// without waiting. At the maximum, the fsync cost per request is already small.
const MIN_CLIENTS: usize = 12;
pub(super) const MAX_CLIENTS: usize = 128;

/// The estimated number of concurrent writers drops by one every `LOAD_ESTIMATE_DECAY_BATCHES` batches, and resets to
/// zero after `IDLE_RESET_MS` without a batch.
const LOAD_ESTIMATE_DECAY_BATCHES: usize = 16;
const IDLE_RESET_MS: Millis = 10;

/// Estimates the number of concurrent writers from the recent peak of in-flight requests.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// The estimated number of concurrent writers, scaled by [`LOAD_ESTIMATE_DECAY_BATCHES`] so that it can
    /// decay in fractional steps.
    scaled_clients: usize,
    /// The last batch's size and completion time.
    last: (usize, Millis),
}

impl GroupCommit {
    /// The number of requests the next batch waits for; 0 if it does not wait.
    pub(super) fn target_batch_size(&self, now: Millis) -> usize {
        let clients = self.scaled_clients / LOAD_ESTIMATE_DECAY_BATCHES;
        if clients < MIN_CLIENTS || self.is_idle(now) {
            0
        } else {
            clients / 2
        }
    }

    /// Updates the estimated number of concurrent writers from the size of the last batch plus the `requests`
    /// queued behind it.
    pub(super) fn record_queued(&mut self, requests: usize) {
        self.record_in_flight(self.last.0 + requests);
    }

    /// Updates the estimate from the `writes` that are not committed yet. Without any, the `queued` requests may all
    /// be reads, which need no fsync.
    pub(super) fn record_replicating(&mut self, writes: usize, queued: usize) {
        self.record_in_flight(if writes == 0 { 0 } else { writes + queued });
    }

    fn record_in_flight(&mut self, requests: usize) {
        let in_flight = requests.min(MAX_CLIENTS);
        self.scaled_clients = self
            .scaled_clients
            .saturating_sub(1)
            .max(in_flight * LOAD_ESTIMATE_DECAY_BATCHES);
    }

    /// Records the size of a completed batch.
    pub(super) fn record_batch(&mut self, requests: usize, now: Millis) {
        if self.is_idle(now) {
            self.scaled_clients = 0;
        } else if requests < self.target_batch_size(now) {
            self.scaled_clients -= self.scaled_clients / 8;
        }
        self.last = (requests, now);
    }

    fn is_idle(&self, now: Millis) -> bool {
        now > self.last.1 + IDLE_RESET_MS
    }
}

#[cfg(test)]
mod tests {
    use super::GroupCommit;

    /// The state after a batch of `batch_size` requests, with `waiting` more queued.
    fn state_after_batch(batch_size: usize, waiting: usize) -> GroupCommit {
        let mut group = GroupCommit::default();
        group.record_batch(batch_size, 100);
        group.record_queued(waiting);
        group
    }

    #[test]
    fn waits_only_under_load_and_for_at_most_half_of_clients() {
        let goals = [(1, 0), (6, 5), (6, 6), (20, 44), (256, 128)]
            .map(|(one, other)| state_after_batch(one, other).target_batch_size(100));
        assert_eq!(goals, [0, 0, 6, 32, 64]);
    }

    #[test]
    fn several_voters_wait_only_behind_writes() {
        let goals = [(0, 64), (1, 1), (40, 24)].map(|(writes, queued)| {
            let mut group = state_after_batch(1, 0);
            group.record_replicating(writes, queued);
            group.target_batch_size(100)
        });
        assert_eq!(goals, [0, 0, 32]);
    }

    #[test]
    fn a_request_after_a_pause_does_not_wait() {
        let mut group = state_after_batch(32, 32);
        assert_eq!(group.target_batch_size(111), 0);
        group.record_batch(1, 111);
        group.record_queued(0);
        assert_eq!(group.target_batch_size(111), 0);
    }

    #[test]
    fn stops_waiting_soon_after_load_drops_to_one_client() {
        let mut group = state_after_batch(64, 64);
        let waits = (0..1_000).take_while(|_| {
            group.record_batch(1, 100);
            group.record_queued(0);
            group.target_batch_size(100) > 0
        });
        assert!(waits.count() < 20);
    }

    #[test]
    fn target_adapts_when_half_of_clients_leave() {
        let mut group = state_after_batch(32, 32);
        for _ in 0..1_000 {
            let batch = group.target_batch_size(100);
            group.record_batch(batch, 100);
            group.record_queued(32 - batch);
        }
        assert_eq!(group.target_batch_size(100), 16);
    }
}
