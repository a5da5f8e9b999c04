//! When an engine renews what it has registered.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Who renews more often does so at its own time: a second would be much of it.
const MIN_ALIGNED_PERIOD: Duration = Duration::from_secs(3);

/// The hosts of a cluster renew their own leases at whole multiples of this.
pub const LEASE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// How long to wait of the time that is `left`. The renewals of all hosts come at whole seconds of the clock, or at whole beats, less
/// than a third of the period early: what reaches a store together is written together, which costs it a fraction of as many writes
/// one by one.
pub(super) fn aligned_delay(left: Duration, period: Duration) -> Duration {
    // A clock before 1970 is as good as any.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    if period < MIN_ALIGNED_PERIOD {
        left
    } else if period < 3 * LEASE_HEARTBEAT_INTERVAL {
        rounded(left, now, 1)
    } else {
        rounded(left, now, LEASE_HEARTBEAT_INTERVAL.as_secs())
    }
}

fn rounded(left: Duration, now: Duration, seconds: u64) -> Duration {
    Duration::from_secs((now + left).as_secs() / seconds * seconds).saturating_sub(now)
}

#[cfg(test)]
mod tests {
    use super::{aligned_delay, rounded};
    use std::time::Duration;

    #[test]
    fn renewals_align_to_whole_seconds_and_are_never_late() {
        let millis = Duration::from_millis;
        assert_eq!(rounded(millis(10_000), millis(5_700), 1), millis(9_300));
        assert_eq!(rounded(millis(9_999), millis(15_003), 1), millis(9_997));
        // The whole second that it was for has just begun.
        assert_eq!(rounded(millis(2), millis(25_001), 1), Duration::ZERO);
        assert_eq!(rounded(Duration::ZERO, millis(25_001), 1), Duration::ZERO);
        assert_eq!(rounded(millis(10_000), millis(6_020), 3), millis(8_980));
    }

    #[test]
    fn short_periods_are_not_aligned() {
        let left = Duration::from_millis(333);
        assert_eq!(aligned_delay(left, left), left);
    }
}
