//! How often a host of a large cluster takes a new view (`docs/adr/0059-an-overload-ends-with-its-cause.md`).
//!
//! Each view wakes some twenty loops, whatever it brings. When all hosts write at once, a view for each write would cost
//! the cluster the square of their number.

use std::time::Duration;

use berth_services::follow::Batch;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};

/// Times the number of hosts: the time between views while changes keep coming.
const INTERVAL_PER_HOST: Duration = Duration::from_millis(10);
/// After a calm, so many views follow each other at once. That covers the steps of a usual command.
const BURST: u32 = 6;

#[derive(Debug)]
pub(super) struct ViewPace {
    /// When the last view would have been due without a burst.
    last_due: Instant,
}

impl ViewPace {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_due: now }
    }

    /// When the next view may be published.
    pub(super) fn take_turn(&mut self, hosts: usize, now: Instant) -> Instant {
        let interval = INTERVAL_PER_HOST * u32::try_from(hosts).unwrap_or_default();
        // Views that came before their turn must not add up to a long pause.
        self.last_due = self.last_due.clamp(now, now + interval * BURST) + interval;
        now + (self.last_due - now).saturating_sub(interval * BURST)
    }
}

/// Adds the batches that arrive before `turn` to `batch`. It receives them meanwhile, since a full queue would hold up
/// the feed, and the view would fall further behind with each turn.
///
/// `own_write` ends the wait. That costs one host a view for each write, and keeps a series of commands prompt.
pub(super) async fn add_batches_until(
    turn: Instant,
    own_write: &Notify,
    batch: &mut Batch,
    later_batches: &mut mpsc::Receiver<Batch>,
) {
    let add_all = async {
        // Only a feed's first batch can be a snapshot.
        while let Ok(Some(later)) = timeout_at(turn, later_batches.recv()).await {
            batch.events.extend(later.events);
            batch.position = later.position;
        }
    };
    tokio::select! {
        biased;
        () = add_all => {}
        () = own_write.notified() => {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_turn_takes_more_batches_than_the_queue_holds() {
        let (sender, mut batches) = mpsc::channel(4);
        let feed = async {
            for index in 1..=500 {
                let mut batch = Batch::default();
                batch.position.index = index;
                sender.send(batch).await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
        };

        let mut batch = Batch::default();
        let turn = Instant::now() + Duration::from_secs(1);
        let own_write = Notify::new();
        tokio::join!(feed, add_batches_until(turn, &own_write, &mut batch, &mut batches));
        assert_eq!((batch.position.index, Instant::now()), (500, turn));
    }

    #[tokio::test(start_paused = true)]
    async fn own_writes_wait_for_no_turn_and_put_off_no_later_one() {
        let (_sender, mut batches) = mpsc::channel(4);
        let (started, own_write) = (Instant::now(), Notify::new());
        let mut pace = ViewPace::new(started);

        for _ in 0..50 {
            own_write.notify_one();
            let turn = pace.take_turn(100, Instant::now());
            add_batches_until(turn, &own_write, &mut Batch::default(), &mut batches).await;
        }
        assert_eq!(Instant::now(), started);
        assert_eq!(pace.take_turn(100, started), started + Duration::from_secs(1));
    }

    #[test]
    fn a_few_views_are_prompt_and_a_flood_is_paced() {
        let mut now = Instant::now();
        let mut pace = ViewPace::new(now);

        for _ in 0..2 {
            let waits = [(); 9].map(|()| {
                let turn = pace.take_turn(100, now);
                (turn - std::mem::replace(&mut now, turn)).as_millis()
            });
            assert_eq!(waits, [0, 0, 0, 0, 0, 0, 1_000, 1_000, 1_000]);
            now += Duration::from_secs(6);
        }
    }
}
