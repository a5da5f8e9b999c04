//! How long to wait between attempts, so that an overload ends with its cause (`docs/adr/0059-an-overload-ends-with-its-cause.md`).

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// A turn lasts this many times as long as its handshake took.
const TURN_FACTOR: u32 = 50;
/// Times the number of hosts: the longest turn. Even at that pace, all hosts together make 40 calls a second.
const MAX_TURN_PER_HOST: Duration = Duration::from_millis(25);
/// Times the number of hosts: the longest pause between a gateway's searches for a healthier member.
const MAX_PROBE_PAUSE_PER_HOST: Duration = Duration::from_millis(25);

/// Delays that double up to a limit. Each is cut by a random part of up to half, so that hosts which have failed
/// together do not retry together.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// Starts at `first`, and doubles up to `longest`.
    #[must_use]
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            next: first,
        }
    }

    /// Changes the limit, also for the next delay.
    pub fn set_max_delay(&mut self, longest: Duration) {
        self.longest = longest;
    }

    /// Whether the delays have stopped growing.
    #[must_use]
    pub fn is_at_max_delay(&self) -> bool {
        self.next >= self.longest
    }

    /// Starts over, after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }

    /// The delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_with(RandomState::new().hash_one(()))
    }

    /// Like [`Self::next_delay`], with a simulator's own random number.
    pub fn next_delay_with(&mut self, random: u64) -> Duration {
        let full = self.next.min(self.longest);
        self.next = full.saturating_mul(2);
        full - full / 512 * u32::from(random.to_le_bytes()[0])
    }

    /// Sleeps for the next delay.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }
}

/// One delay, cut by a random part of up to half.
#[must_use]
pub fn jittered(delay: Duration) -> Duration {
    Backoff::new(delay, delay).next_delay()
}

/// The time from the start of one background call of a host to the start of its next.
///
/// A handshake takes longer when the processors of either host have a queue. So these calls slow down before that queue
/// delays a lease's renewal, whichever of the two hosts is busy. A small cluster cannot overload itself, and keeps its
/// pace.
#[must_use]
pub fn turn(handshake: Duration, hosts: u32) -> Duration {
    handshake.saturating_mul(TURN_FACTOR).min(MAX_TURN_PER_HOST * hosts)
}

/// The backoff between a gateway's searches for a healthier member, each of which may call all members.
#[must_use]
pub fn max_probe_pause(hosts: u32) -> Duration {
    MAX_PROBE_PAUSE_PER_HOST * hosts.max(2)
}
