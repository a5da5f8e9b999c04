//! Spaces out a host's background calls: those that it repeats by itself while something is wrong.
//!
//! Every host makes them at the same time, and many go to every other host. Without turns, their handshakes take the
//! processors that the cluster needs to recover (`docs/adr/0059-an-overload-ends-with-its-cause.md`).

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use berth_futures::pace::turn;
use berth_futures::slack;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

/// A call holds up the next one for at most this long, unless its host has accepted the connection.
const HOLD_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Turns {
    /// When the next call may start. The lock is the queue, and a call that is dropped leaves it.
    next: Mutex<Instant>,
    /// The number of hosts in the view. Until there is one, the largest number that is known.
    hosts: AtomicU32,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            next: Mutex::new(Instant::now()),
            hosts: AtomicU32::new(0),
        }
    }

    pub(super) fn note_hosts(&self, count: usize) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.hosts.fetch_max(count, Ordering::Relaxed);
    }

    pub(super) fn set_hosts(&self, count: usize) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.hosts.store(count, Ordering::Relaxed);
    }

    pub(super) fn hosts(&self) -> u32 {
        self.hosts.load(Ordering::Relaxed)
    }

    /// Starts `handshake` in its turn. It sets `is_accepted` once it has a TCP connection.
    pub(super) async fn take<T>(&self, is_accepted: &AtomicBool, handshake: impl Future<Output = T>) -> T {
        let mut next = self.next.lock().await;
        sleep_until(*next).await;

        let started = Instant::now();
        let hosts = self.hosts();
        let mut handshake = pin!(handshake);
        let prompt = timeout(HOLD_TIMEOUT.min(turn(HOLD_TIMEOUT, hosts)), &mut handshake).await;

        // The kernel of a busy host still accepts at once. One that does not is off or far away, and spends nothing.
        if is_accepted.load(Ordering::Relaxed) {
            *next = started + turn(started.elapsed(), hosts) + slack::current();
        }
        drop(next);

        match prompt {
            Ok(result) => result,
            Err(_) => handshake.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::*;

    /// The milliseconds between the starts of two calls that are made at once.
    async fn gap(hosts: usize, is_accepted: bool, handshake_millis: u64) -> u128 {
        let turns = Arc::new(Turns::new());
        turns.note_hosts(hosts);

        let mut calls = JoinSet::new();
        for _ in 0..2 {
            let turns = Arc::clone(&turns);
            calls.spawn(async move {
                let handshake = async {
                    let started = Instant::now();
                    sleep(Duration::from_millis(handshake_millis)).await;
                    started
                };
                turns.take(&AtomicBool::new(is_accepted), handshake).await
            });
        }
        let mut starts = calls.join_all().await;
        starts.sort();
        (starts[1] - starts[0]).as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_host_of_a_large_cluster_slows_the_calls() {
        for (case, hosts, is_accepted, handshake, expected) in [
            ("idle", 100, true, 1, 50),
            ("loaded", 100, true, 10, 500),
            ("overloaded", 100, true, 900, 2_500),
            ("switched off", 100, false, 1_000, 50),
            ("small and overloaded", 3, true, 900, 75),
        ] {
            assert_eq!(gap(hosts, is_accepted, handshake).await, expected, "{case}");
        }
    }
}
