//! Client-side tracking of a lease (a lock or leadership with a TTL) and how long it is safe to rely on.
//!
//! The store starts the TTL when it applies a renewal. The client starts it before sending the renewal, so
//! its deadline comes first regardless of network delay. The last quarter of the TTL is reserved for stopping
//! the protected work:
//!
//! ```text
//! sent      renewed     again     given up   SIGKILL    the next one may hold it
//! |------------|----------|----------|----------|----|
//! 0           1/3        2/3        3/4       9/10   1
//! ```

use std::time::Duration;

use berth_wire::message;
use berth_wire::message::{Fragment, Message};
use serde::{Deserialize, Serialize};

use crate::plumbing::boot_time::BootTime;

/// Minimum timeout of a renewal attempt; a busy store can take this long. After it, another member is tried.
const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum delay after a failed renewal attempt.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// How long a lock or leadership remains valid: a TTL, measured from the last renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    life: Duration,
    /// The time just before the last successful renewal was sent.
    renewed: BootTime,
}

/// The result of an attempt to renew a lease.
#[derive(Debug)]
pub(crate) enum RenewalResult {
    Done,
    /// The lease no longer exists in the store.
    Gone,
    /// The request failed with this error; the lease may or may not have been renewed.
    Failed(Message),
}

/// Why a lease was lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaseLoss {
    /// The lease no longer exists in the store.
    Gone,
    /// The lease was not renewed in time. Holds the last renewal error, if any.
    RenewalTimedOut(Option<Message>),
}

impl Fragment for LeaseLoss {
    fn to_message(&self) -> Message {
        match self {
            Self::Gone => "it no longer exists in the store".into(),
            Self::RenewalTimedOut(None) => "it was not renewed in time".into(),
            Self::RenewalTimedOut(Some(why)) => message!("it was not renewed in time: {}", why),
        }
    }
}

impl Lease {
    /// A lease with a TTL of `seconds`, measured from just before the request was sent.
    pub(crate) fn new(seconds: u64, sent: BootTime) -> Self {
        Self {
            life: Duration::from_secs(seconds),
            renewed: sent,
        }
    }

    /// Whether the lease does not need renewing yet: less than a third of its TTL has passed.
    pub(crate) fn is_fresh(&self) -> bool {
        BootTime::now() < self.next_renewal()
    }

    fn next_renewal(&self) -> BootTime {
        self.renewed + self.life / 3
    }

    /// When an unrenewed lease is considered lost and the work done under it must start shutting down: 75% of the TTL.
    pub(crate) fn stop_deadline(&self) -> BootTime {
        self.renewed + self.life * 3 / 4
    }

    /// When the command running under the lock is killed if it has not exited: 90% of the TTL.
    pub(crate) fn kill_deadline(&self) -> BootTime {
        self.renewed + self.life * 9 / 10
    }

    /// When this process kills the command itself, in case the supervisor process failed to: 95% of the TTL.
    pub(crate) fn fallback_kill_deadline(&self) -> BootTime {
        self.renewed + self.life * 19 / 20
    }

    /// Timeout of one renewal attempt.
    pub(crate) fn renewal_timeout(&self) -> Duration {
        (self.life / 6).max(MIN_RENEWAL_TIMEOUT).min(self.life / 3)
    }

    /// Renews the lease until it is lost, invoking the callback after each renewal.
    pub(crate) async fn keep_alive(
        mut self,
        renew: impl AsyncFn() -> RenewalResult,
        on_renewal: impl Fn(Self),
    ) -> LeaseLoss {
        let mut last_error = None;
        let mut next_attempt = self.next_renewal();

        loop {
            let (sent, renewal) = tokio::select! {
                biased;
                () = self.stop_deadline().sleep_until() => return LeaseLoss::RenewalTimedOut(last_error),
                attempt = async {
                    next_attempt.sleep_until().await;
                    (BootTime::now(), renew().await)
                } => attempt,
            };

            match renewal {
                RenewalResult::Done => {
                    self.renewed = sent;
                    on_renewal(self);
                    next_attempt = self.next_renewal();
                }
                RenewalResult::Gone => return LeaseLoss::Gone,
                RenewalResult::Failed(reason) => {
                    last_error = Some(reason);
                    next_attempt = BootTime::now() + (self.life / 20).min(MAX_RETRY_DELAY);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn short_lease() -> Lease {
        Lease {
            life: Duration::from_millis(400),
            renewed: BootTime::now(),
        }
    }

    #[tokio::test]
    async fn unrenewed_lease_is_abandoned_before_it_expires() {
        let lease = short_lease();
        let silent = lease.keep_alive(async || std::future::pending().await, |_| {}).await;
        assert_eq!(silent, LeaseLoss::RenewalTimedOut(None));
        assert!(BootTime::now() >= lease.renewed + lease.life * 3 / 4);
        let lease = short_lease();
        let tries = Cell::new(0);
        let refused = async || {
            tries.set(tries.get() + 1);
            RenewalResult::Failed(format!("no leader, {}", tries.get()).into())
        };
        let LeaseLoss::RenewalTimedOut(Some(why)) = lease.keep_alive(refused, |_| {}).await else {
            panic!("expected a renewal error");
        };
        assert!(tries.get() > 1 && why.text() == format!("no leader, {}", tries.get()));
        // A lease that has already expired, as after a system suspend, must not be renewed.
        let old = Lease {
            life: Duration::from_millis(1),
            renewed: lease.renewed,
        };
        let late = old.keep_alive(async || panic!("it is too late"), |_| {}).await;
        assert_eq!(late, LeaseLoss::RenewalTimedOut(None));
    }

    #[tokio::test]
    async fn ttl_is_measured_from_before_renewal_was_sent() {
        let lease = short_lease();
        let tries = Cell::new(0);
        let slow = async || {
            tries.set(tries.get() + 1);
            if tries.get() == 3 {
                return RenewalResult::Gone;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            RenewalResult::Done
        };
        let reported = Cell::new(None);
        let on_renewed = |lease: Lease| {
            assert!(BootTime::now() >= lease.renewed + Duration::from_millis(20));
            assert!(reported.get().is_none_or(|last: Lease| last.renewed < lease.renewed));
            reported.set(Some(lease));
        };
        assert_eq!(lease.keep_alive(slow, on_renewed).await, LeaseLoss::Gone);
        assert_eq!(reported.get().map(|last| last.life), Some(lease.life));
    }
}
