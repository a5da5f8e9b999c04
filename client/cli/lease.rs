//! What the store holds for this process for a time, and until when this process can be sure of it.
//!
//! The store counts the time from the moment at which it carries a renewal out. This process counts it from before the renewal
//! was sent, so its count ends first, however slow the network is, and whoever acts on the end has the last quarter for it:
//!
//! ```text
//! sent      renewed     again     given up   SIGKILL    the next one may hold it
//! |------------|----------|----------|----------|----|
//! 0           1/3        2/3        3/4       9/10   1
//! ```

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::boot_time::BootTime;

/// Shortest limit of a try to renew: a busy store needs as long at times. After it another member is asked.
const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest pause after a try that failed.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A time to live that begins at a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    life: Duration,
    /// Before the last renewal was sent.
    renewed: BootTime,
}

/// What a try to renew came to.
#[derive(Debug)]
pub(crate) enum Renewal {
    Done,
    /// The store does not know it any more.
    Gone,
    /// It is not known whether it was renewed, for this reason.
    Failed(String),
}

/// Why nothing is held any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaseLoss {
    /// The store does not know it any more.
    Gone,
    /// It was not renewed in time, for this reason.
    RenewalTimedOut(Option<String>),
}

impl fmt::Display for LeaseLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone => f.write_str("the store does not know it any more"),
            Self::RenewalTimedOut(None) => f.write_str("it was not renewed in time"),
            Self::RenewalTimedOut(Some(why)) => write!(f, "it was not renewed in time: {why}"),
        }
    }
}

impl Lease {
    /// Of so many seconds, from a moment before the request for it was sent.
    pub(crate) fn new(seconds: u64, sent: BootTime) -> Self {
        Self {
            life: Duration::from_secs(seconds),
            renewed: sent,
        }
    }

    /// Whether it needs no renewal yet.
    pub(crate) fn is_fresh(&self) -> bool {
        BootTime::now() < self.next_renewal()
    }

    fn next_renewal(&self) -> BootTime {
        self.renewed + self.life / 3
    }

    /// From here on it counts as lost, and what needs it has to end.
    pub(crate) fn stop_deadline(&self) -> BootTime {
        self.renewed + self.life * 3 / 4
    }

    /// At this moment what needs it has to be gone.
    pub(crate) fn kill_deadline(&self) -> BootTime {
        self.renewed + self.life * 9 / 10
    }

    /// Whoever was to end what needs it has not done so.
    pub(crate) fn fallback_kill_deadline(&self) -> BootTime {
        self.renewed + self.life * 19 / 20
    }

    /// Longest time of a try to renew it.
    pub(crate) fn renewal_timeout(&self) -> Duration {
        (self.life / 6).max(MIN_RENEWAL_TIMEOUT).min(self.life / 3)
    }

    /// Renews it until it is lost, and tells of each renewal.
    pub(crate) async fn keep_alive(
        mut self,
        renew: impl AsyncFn() -> Renewal,
        renewed: impl Fn(Self),
    ) -> LeaseLoss {
        let mut last_error = None;
        let mut next = self.next_renewal();
        loop {
            let (sent, renewal) = tokio::select! {
                biased;
                () = self.stop_deadline().reached() => return LeaseLoss::RenewalTimedOut(last_error),
                tried = async {
                    next.reached().await;
                    (BootTime::now(), renew().await)
                } => tried,
            };
            match renewal {
                Renewal::Done => {
                    self.renewed = sent;
                    renewed(self);
                    next = self.next_renewal();
                }
                Renewal::Gone => return LeaseLoss::Gone,
                Renewal::Failed(reason) => {
                    last_error = Some(reason);
                    next = BootTime::now() + (self.life / 20).min(MAX_RETRY_DELAY);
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
        let silent = lease
            .keep_alive(async || std::future::pending().await, |_| {})
            .await;
        assert_eq!(silent, LeaseLoss::RenewalTimedOut(None));
        assert!(BootTime::now() >= lease.renewed + lease.life * 3 / 4);
        let lease = short_lease();
        let tries = Cell::new(0);
        let refused = async || {
            tries.set(tries.get() + 1);
            Renewal::Failed(format!("no leader, {}", tries.get()))
        };
        let LeaseLoss::RenewalTimedOut(Some(why)) = lease.keep_alive(refused, |_| {}).await else {
            panic!("it has a reason");
        };
        assert!(tries.get() > 1 && why == format!("no leader, {}", tries.get()));
        // After a sleep of the machine, or of this process, nothing is sent any more.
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
                return Renewal::Gone;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            Renewal::Done
        };
        let reported = Cell::new(None);
        let on_renewed = |lease: Lease| {
            assert!(BootTime::now() >= lease.renewed + Duration::from_millis(20));
            assert!(
                reported
                    .get()
                    .is_none_or(|last: Lease| last.renewed < lease.renewed)
            );
            reported.set(Some(lease));
        };
        assert_eq!(lease.keep_alive(slow, on_renewed).await, LeaseLoss::Gone);
        assert_eq!(reported.get().map(|last| last.life), Some(lease.life));
    }
}
