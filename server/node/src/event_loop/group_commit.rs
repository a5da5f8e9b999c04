//! How many requests share a flush of the log when many clients write at once.
//!
//! A fast disk is done before many requests have come, and each flush costs as much of the processors as several requests. So a
//! busy member waits a moment for half of its clients. The others get their answers meanwhile and keep the processors busy;
//! waiting for more would leave those idle.

use berth_replica::Millis;
use std::time::Duration;

/// The time between two looks at the requests, and the looks before a batch goes as it is. Waking up for each request would cost
/// what the wait saves.
pub(super) const POLL_INTERVAL: Duration = Duration::from_micros(100);
pub(super) const MAX_POLLS: usize = 5;

/// Fewer clients are not waited for, and more are not counted: a flush costs little beside so many requests.
const MIN_CLIENTS: usize = 12;
pub(super) const MAX_CLIENTS: usize = 128;

/// One client is forgotten after so many batches, and all are after this long without a batch.
const BATCHES_PER_CLIENT: usize = 16;
const IDLE_RESET_MS: Millis = 10;

/// Estimates how many clients write at once, by the most requests that were here together lately.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// In parts of a client, [`BATCHES_PER_CLIENT`] for each.
    scaled_clients: usize,
    /// The requests of the last batch, and when it was complete.
    last: (usize, Millis),
}

impl GroupCommit {
    /// The requests that the next batch waits for; 0 if it does not wait.
    pub(super) fn target_batch_size(&self, now: Millis) -> usize {
        let clients = self.scaled_clients / BATCHES_PER_CLIENT;
        if clients < MIN_CLIENTS || self.is_idle(now) {
            0
        } else {
            clients / 2
        }
    }

    /// So many requests wait while those of the last batch are not answered yet.
    pub(super) fn record_queued(&mut self, requests: usize) {
        let in_flight = (self.last.0 + requests).min(MAX_CLIENTS);
        self.scaled_clients = self
            .scaled_clients
            .saturating_sub(1)
            .max(in_flight * BATCHES_PER_CLIENT);
    }

    /// A batch is complete with so many requests.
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

    /// After a batch of `answered` requests, behind which `waiting` have come.
    fn after(batch_size: usize, waiting: usize) -> GroupCommit {
        let mut group = GroupCommit::default();
        group.record_batch(batch_size, 100);
        group.record_queued(waiting);
        group
    }

    #[test]
    fn waits_only_under_load_and_for_at_most_half_of_clients() {
        let goals = [(1, 0), (6, 5), (6, 6), (20, 44), (256, 128)]
            .map(|(one, other)| after(one, other).target_batch_size(100));
        assert_eq!(goals, [0, 0, 6, 32, 64]);
    }

    #[test]
    fn a_request_after_a_pause_does_not_wait() {
        let mut group = after(32, 32);
        assert_eq!(group.target_batch_size(111), 0);
        group.record_batch(1, 111);
        group.record_queued(0);
        assert_eq!(group.target_batch_size(111), 0);
    }

    #[test]
    fn stops_waiting_soon_after_load_drops_to_one_client() {
        let mut group = after(64, 64);
        let waits = (0..1_000).take_while(|_| {
            group.record_batch(1, 100);
            group.record_queued(0);
            group.target_batch_size(100) > 0
        });
        assert!(waits.count() < 20);
    }

    #[test]
    fn target_adapts_when_half_of_clients_leave() {
        let mut group = after(32, 32);
        for _ in 0..1_000 {
            let batch = group.target_batch_size(100);
            group.record_batch(batch, 100);
            group.record_queued(32 - batch);
        }
        assert_eq!(group.target_batch_size(100), 16);
    }
}
