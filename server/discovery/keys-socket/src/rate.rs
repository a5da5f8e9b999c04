//! Limits the work that one container causes in the store. Each piece of work costs a share of a second.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::lock;

/// A small part of what a store handles, so that heartbeats never queue behind a container.
const MAX_REQUESTS_PER_SECOND: u64 = 1000;
/// Lower, because every host processes each registration.
const MAX_REGISTRATIONS_PER_SECOND: u64 = 100;
/// Bounds how fast a container fills the log, and how much the store renders for it.
const MAX_BYTES_PER_SECOND: u64 = 8 << 20;
/// A listing of this many keys costs as much as a request. Smaller ones are free.
pub(crate) const KEYS_PER_REQUEST: usize = 250;
/// The work that a container may do without delay after a pause.
const MAX_BURST: Duration = Duration::from_secs(1);
/// An HTTP request that would wait longer is rejected. A sequential client never does.
const MAX_DELAY: Duration = Duration::from_millis(200);

pub(crate) const REQUEST_COST: Duration = Duration::from_micros(1_000_000 / MAX_REQUESTS_PER_SECOND);
pub(crate) const REGISTRATION_COST: Duration = Duration::from_micros(1_000_000 / MAX_REGISTRATIONS_PER_SECOND);

pub(crate) fn cost_of_bytes(count: usize) -> Duration {
    Duration::from_micros(count as u64 * 1_000_000 / MAX_BYTES_PER_SECOND)
}

/// Holds the time at which all admitted work is paid for.
#[derive(Debug, Default)]
pub(crate) struct RateLimit(Mutex<Option<Instant>>);

impl RateLimit {
    /// Like [`Self::pay`], but fails with a description of the limits if the queue is too long.
    pub(crate) async fn admit(&self, cost: Duration) -> Result<(), String> {
        if self.charge(Duration::ZERO) > MAX_DELAY {
            // Slows down a client that retries at once.
            sleep(MAX_DELAY).await;
            return Err(format!(
                "more than {MAX_REQUESTS_PER_SECOND} requests or {MAX_REGISTRATIONS_PER_SECOND} registrations per second"
            ));
        }
        self.pay(cost).await;
        Ok(())
    }

    /// Waits until the container may do this work.
    pub(crate) async fn pay(&self, cost: Duration) {
        let delay = self.charge(cost);
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }

    fn charge(&self, cost: Duration) -> Duration {
        let (mut paid_at, now) = (lock(&self.0), Instant::now());
        let next = paid_at.map_or(now, |at| at.max(now)) + cost;
        *paid_at = Some(next);
        (next - now).saturating_sub(MAX_BURST)
    }
}
