//! Schedules the renewal of an engine's registrations.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Minimum renewal period for aligning renewals to whole seconds. Rounding by up to a second would distort a
/// shorter period too much.
const MIN_ALIGNED_PERIOD: Duration = Duration::from_secs(3);

/// Interval of the cluster hosts' lease heartbeats, which are aligned to wall-clock multiples of it.
pub const LEASE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// Shortens `left`, the time until the next renewal, so that all hosts renew together on a whole wall-clock
/// second or heartbeat interval. The store can then batch the writes, which is much cheaper. Removes less
/// than a third of `period`.
pub(super) fn aligned_delay(left: Duration, period: Duration) -> Duration {
    // Treat a system clock before 1970 as zero; the time is only used to align renewals across hosts.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    if period < MIN_ALIGNED_PERIOD {
        left
    } else if period < 3 * LEASE_HEARTBEAT_INTERVAL {
        round_delay_down(left, now, 1)
    } else {
        round_delay_down(left, now, LEASE_HEARTBEAT_INTERVAL.as_secs())
    }
}

fn round_delay_down(left: Duration, now: Duration, seconds: u64) -> Duration {
    Duration::from_secs((now + left).as_secs() / seconds * seconds).saturating_sub(now)
}

#[cfg(test)]
mod tests {
    use super::{aligned_delay, round_delay_down};
    use std::time::Duration;

    #[test]
    fn renewals_align_to_whole_seconds_and_are_never_late() {
        let millis = Duration::from_millis;
        assert_eq!(round_delay_down(millis(10_000), millis(5_700), 1), millis(9_300));
        assert_eq!(round_delay_down(millis(9_999), millis(15_003), 1), millis(9_997));
        // The renewal falls within the current second, so the rounded delay is zero.
        assert_eq!(round_delay_down(millis(2), millis(25_001), 1), Duration::ZERO);
        assert_eq!(round_delay_down(Duration::ZERO, millis(25_001), 1), Duration::ZERO);
        assert_eq!(round_delay_down(millis(10_000), millis(6_020), 3), millis(8_980));
    }

    #[test]
    fn short_periods_are_not_aligned() {
        let left = Duration::from_millis(333);
        assert_eq!(aligned_delay(left, left), left);
    }
}
