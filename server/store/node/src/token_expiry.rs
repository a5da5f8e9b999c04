//! When an auth token expires. As in etcd, each member knows only the uses that it has seen itself.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Bounds the memory for the last uses of tokens. Using a further one does not prolong it, so its client logs in again.
const MAX_TRACKED_TOKENS: usize = 100_000;

/// How long an auth token is valid, in whole seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenLifetime {
    /// Until the password changes.
    Unlimited,
    /// For this long after its last use.
    Idle(Duration),
    /// For this long after the login.
    Fixed(Duration),
}

/// Applies a [`TokenLifetime`]. Times are Unix seconds.
#[derive(Debug)]
pub(crate) struct TokenExpiry {
    lifetime: TokenLifetime,
    uses: Mutex<LastUses>,
}

#[derive(Debug, Default)]
struct LastUses {
    /// By the token's user and the time of its login.
    times: HashMap<(String, u64), u64>,
    pruned_at: u64,
}

impl TokenExpiry {
    pub(crate) fn new(lifetime: TokenLifetime) -> Self {
        let uses = Mutex::default();
        Self { lifetime, uses }
    }

    /// Whether tokens need the time of their login.
    pub(crate) fn is_limited(&self) -> bool {
        self.lifetime != TokenLifetime::Unlimited
    }

    /// Whether a token with a valid signature is still good, which counts as a use. `issued` is `None` for one from a
    /// member without a limit.
    pub(crate) fn admit(&self, user: &str, issued: Option<u64>, now: u64) -> bool {
        match (self.lifetime, issued) {
            (TokenLifetime::Unlimited, _) => true,
            (TokenLifetime::Idle(_) | TokenLifetime::Fixed(_), None) => false,
            (TokenLifetime::Fixed(limit), Some(issued)) => now.saturating_sub(issued) <= limit.as_secs(),
            (TokenLifetime::Idle(limit), Some(issued)) => self.prolong(user, issued, now, limit),
        }
    }

    /// Records a use, unless the token has been idle for longer than `limit`.
    fn prolong(&self, user: &str, issued: u64, now: u64, limit: Duration) -> bool {
        let is_recent = |time: u64| now.saturating_sub(time) <= limit.as_secs();
        let mut uses = self.uses.lock().unwrap_or_else(PoisonError::into_inner);

        let token = (user.to_owned(), issued);
        if let Some(last_use) = uses.times.get_mut(&token).filter(|last_use| is_recent(**last_use)) {
            *last_use = now;
            return true;
        }
        if !is_recent(issued) {
            return false;
        }

        if uses.pruned_at != now {
            uses.pruned_at = now;
            uses.times.retain(|_, last_use| is_recent(*last_use));
        }
        if uses.times.len() < MAX_TRACKED_TOKENS {
            uses.times.insert(token, now);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_idle_limit_is_prolonged_by_use() {
        let limit = Duration::from_secs(10);
        let times = [105, 115, 125, 136, 137];

        for (lifetime, issued, expected) in [
            (TokenLifetime::Unlimited, None, [true; 5]),
            (TokenLifetime::Unlimited, Some(100), [true; 5]),
            (TokenLifetime::Idle(limit), Some(100), [true, true, true, false, false]),
            (
                TokenLifetime::Fixed(limit),
                Some(100),
                [true, false, false, false, false],
            ),
            (TokenLifetime::Idle(limit), None, [false; 5]),
            (TokenLifetime::Fixed(limit), None, [false; 5]),
        ] {
            let expiry = TokenExpiry::new(lifetime);
            assert_eq!(
                times.map(|now| expiry.admit("ann", issued, now)),
                expected,
                "{lifetime:?}"
            );
        }
    }
}
