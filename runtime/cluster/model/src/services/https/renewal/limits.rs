//! The allowances of <https://letsencrypt.org/docs/rate-limits/>, and who may use how much of each.
//!
//! The limit for a registered domain is left to the CA's `Retry-After`: other accounts use it too, and only the public
//! suffix list says which names share it.

use super::{DAY, HOUR};
use crate::schema::https::Occasion;

/// A token bucket. Its state is the time at which it is full again, in Unix seconds.
pub(super) struct Limit {
    capacity: i64,
    /// A token returns after this many seconds.
    interval: i64,
    /// The tokens that only the operator's retry may take.
    kept_for_retry: i64,
    /// The tokens that the end of a backoff may not take, so that a corrected name need not wait.
    kept_for_occasions: i64,
}

/// Failed validations of a name. This one applies to every CA, and the others only to Let's Encrypt, since a private CA
/// may issue certificates that last for hours.
pub(super) const FAILURES: Limit = Limit {
    capacity: 5,
    interval: 12 * 60,
    kept_for_retry: 1,
    kept_for_occasions: 2,
};

/// Failed validations of a name in a row. Beyond them, the CA pauses the name until a person visits its portal. Tokens
/// return so slowly that many are kept.
pub(super) const CONSECUTIVE_FAILURES: Limit = Limit {
    capacity: 1_152,
    interval: DAY,
    kept_for_retry: 288,
    kept_for_occasions: 576,
};

/// Certificates for the same name.
pub(super) const CERTIFICATES: Limit = Limit {
    capacity: 5,
    interval: 34 * HOUR,
    kept_for_retry: 1,
    kept_for_occasions: 1,
};

/// New orders of the account. The CA allows 300, but counts each a little later than Berth does.
pub(super) const ORDERS: Limit = Limit {
    capacity: 280,
    interval: 36,
    kept_for_retry: 1,
    kept_for_occasions: 2,
};

impl Limit {
    /// The state after a token was taken at `now`.
    pub(super) fn take(&self, full_at: i64, now: i64) -> i64 {
        full_at.max(now) + self.interval
    }

    /// When there is a token for an order on that occasion, or with `None` for one at the end of a backoff.
    pub(super) fn next_token(&self, full_at: i64, occasion: Option<Occasion>) -> i64 {
        let kept = match occasion {
            Some(Occasion::Retry) => 0,
            Some(Occasion::CheckPassed | Occasion::NewAddresses) => self.kept_for_retry,
            None => self.kept_for_occasions,
        };
        full_at - (self.capacity - kept - 1) * self.interval
    }
}
