//! How many requests share a flush of the log when many clients write at once.
//!
//! A fast disk is done before many requests have come, and each flush costs as much of the processors as several requests. So a
//! busy member waits a moment for half of its clients. The others get their answers meanwhile and keep the processors busy;
//! waiting for more would leave those idle.

use berth_replica::Millis;
use std::time::Duration;

/// The time between two looks at the requests, and the looks before a batch goes as it is. Waking up for each request would cost
/// what the wait saves.
pub(super) const LOOK_AFTER: Duration = Duration::from_micros(100);
pub(super) const LOOKS: usize = 5;

/// Fewer clients are not waited for, and more are not counted: a flush costs little beside so many requests.
const FEWEST_CLIENTS: usize = 12;
pub(super) const MOST_CLIENTS: usize = 128;

/// One client is forgotten after so many batches, and all are after this long without a batch.
const BATCHES_PER_CLIENT: usize = 16;
const QUIET_MS: Millis = 10;

/// Estimates how many clients write at once, by the most requests that were here together lately.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// In parts of a client, [`BATCHES_PER_CLIENT`] for each.
    crowd: usize,
    /// The requests of the last batch, and when it was complete.
    last: (usize, Millis),
}

impl GroupCommit {
    /// The requests that the next batch waits for; 0 if it does not wait.
    pub(super) fn goal(&self, now: Millis) -> usize {
        let clients = self.crowd / BATCHES_PER_CLIENT;
        if clients < FEWEST_CLIENTS || self.is_quiet(now) {
            0
        } else {
            clients / 2
        }
    }

    /// So many requests wait while those of the last batch are not answered yet.
    pub(super) fn see_waiting(&mut self, requests: usize) {
        let together = (self.last.0 + requests).min(MOST_CLIENTS);
        self.crowd = self.crowd.saturating_sub(1).max(together * BATCHES_PER_CLIENT);
    }

    /// A batch is complete with so many requests.
    pub(super) fn see_batch(&mut self, requests: usize, now: Millis) {
        if self.is_quiet(now) {
            self.crowd = 0;
        } else if requests < self.goal(now) {
            self.crowd -= self.crowd / 8;
        }
        self.last = (requests, now);
    }

    fn is_quiet(&self, now: Millis) -> bool {
        now > self.last.1 + QUIET_MS
    }
}

#[cfg(test)]
mod tests {
    use super::GroupCommit;

    /// After a batch of `answered` requests, behind which `waiting` have come.
    fn after(answered: usize, waiting: usize) -> GroupCommit {
        let mut group = GroupCommit::default();
        group.see_batch(answered, 100);
        group.see_waiting(waiting);
        group
    }

    #[test]
    fn only_many_clients_are_waited_for_and_never_more_than_half_of_them() {
        let goals =
            [(1, 0), (6, 5), (6, 6), (20, 44), (256, 128)].map(|(one, other)| after(one, other).goal(100));
        assert_eq!(goals, [0, 0, 6, 32, 64]);
    }

    #[test]
    fn a_request_after_a_pause_does_not_wait() {
        let mut group = after(32, 32);
        assert_eq!(group.goal(111), 0);
        group.see_batch(1, 111);
        group.see_waiting(0);
        assert_eq!(group.goal(111), 0);
    }

    #[test]
    fn the_last_client_of_many_soon_stops_waiting() {
        let mut group = after(64, 64);
        let waits = (0..1_000).take_while(|_| {
            group.see_batch(1, 100);
            group.see_waiting(0);
            group.goal(100) > 0
        });
        assert!(waits.count() < 20);
    }

    #[test]
    fn the_goal_follows_when_half_of_the_clients_leave() {
        let mut group = after(32, 32);
        for _ in 0..1_000 {
            let batch = group.goal(100);
            group.see_batch(batch, 100);
            group.see_waiting(32 - batch);
        }
        assert_eq!(group.goal(100), 16);
    }
}
