//! The node's clocks: a monotonic clock for the replica, and the wall clock for displayed timestamps.

use berth_replica::Millis;
use berth_store::View;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Minimum change for updating the estimated offset between the local clock and cluster time (the replicated
/// clock for TTLs). Keeps the expiration times shown to clients from jittering with scheduling delays.
const MIN_CLOCK_OFFSET_CHANGE_MS: i64 = 20;

/// Only wall clock jumps larger than this shift the key expiration times shown to clients. Gradual adjustment
/// (slewing) stays below it.
const WALL_CLOCK_JUMP_THRESHOLD_MS: i64 = 500;

/// The monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: Instant,
}

impl Clock {
    pub(crate) fn new() -> Clock {
        Clock { origin: Instant::now() }
    }

    /// Monotonic milliseconds since the node's start.
    pub(crate) fn now(&self) -> Millis {
        duration_to_millis(self.origin.elapsed())
    }

    /// The time since the node's start.
    pub(crate) fn uptime(&self) -> Duration {
        self.origin.elapsed()
    }
}

/// The wall clock, in milliseconds since 1970.
pub(crate) fn unix_time_ms() -> i64 {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_millis()).unwrap_or(i64::MAX),
        Err(before) => -i64::try_from(before.duration().as_millis()).unwrap_or(i64::MAX),
    }
}

/// How far an applied entry's timestamp may trail the local estimate of cluster time (the replicated clock
/// for TTLs). A larger gap means that the member is catching up or that cluster time was paused.
const LAG_THRESHOLD_MS: i64 = 500;

/// If applied entries' timestamps trail the local estimate of cluster time (the replicated clock for TTLs)
/// for this long, assume that cluster time was paused.
const PAUSE_DETECTION_WINDOW_MS: Millis = 5_000;

/// Offsets between the local clocks and cluster time (the replicated clock for TTLs). Used only to show TTLs
/// and expiration times in responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOffsets {
    /// A lower bound on cluster time (the replicated clock for TTLs) minus local monotonic time, in milliseconds.
    cluster: i64,
    /// Wall clock minus monotonic time.
    wall: i64,
}

impl ClockOffsets {
    pub(crate) fn new(cluster_ms: u64, now: Millis) -> ClockOffsets {
        ClockOffsets {
            cluster: to_i64_saturating(cluster_ms) - to_i64_saturating(now),
            wall: unix_time_ms() - to_i64_saturating(now),
        }
    }

    /// Zero offsets, so that cluster time (the replicated clock for TTLs) equals Unix time.
    #[cfg(test)]
    pub(crate) fn zero() -> ClockOffsets {
        ClockOffsets { cluster: 0, wall: 0 }
    }

    /// Records the exact cluster time, which only the leader knows.
    pub(crate) fn observe_leader_time(&mut self, cluster_ms: u64, now: Millis) {
        let observed = to_i64_saturating(cluster_ms) - to_i64_saturating(now);
        if (observed - self.cluster).abs() > WALL_CLOCK_JUMP_THRESHOLD_MS {
            self.cluster = observed;
        }
    }

    /// Adjusts the offset after a wall clock jump.
    pub(crate) fn sync_wall_clock(&mut self, now: Millis) {
        let wall = unix_time_ms() - to_i64_saturating(now);
        if (wall - self.wall).abs() > WALL_CLOCK_JUMP_THRESHOLD_MS {
            self.wall = wall;
        }
    }

    /// The estimated current cluster time, never earlier than that of `view`.
    pub(crate) fn cluster_now(&self, view: &View, now: Millis) -> u64 {
        let estimate = u64::try_from(self.cluster + to_i64_saturating(now)).unwrap_or(0);
        estimate.max(view.cluster_ms())
    }

    /// Converts cluster time to Unix milliseconds.
    pub(crate) fn to_wall_ms(self, cluster_ms: u64) -> i64 {
        to_i64_saturating(cluster_ms)
            .saturating_sub(self.cluster)
            .saturating_add(self.wall)
    }
}

/// Estimates the offset between the local clock and cluster time (the replicated clock for TTLs) from the
/// timestamps of applied entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockOffsetEstimator {
    pub(crate) offsets: ClockOffsets,
    /// The latest observed value of cluster time (the replicated clock for TTLs), in milliseconds.
    newest_ms: u64,
    /// Set while applied entries' timestamps trail the local estimate of cluster time (the replicated clock
    /// for TTLs): when that began, and the largest clock offset observed since.
    behind: Option<(Millis, i64)>,
}

impl ClockOffsetEstimator {
    pub(crate) fn new(offsets: ClockOffsets) -> ClockOffsetEstimator {
        ClockOffsetEstimator {
            offsets,
            newest_ms: 0,
            behind: None,
        }
    }

    /// Updates the local estimate of cluster time (the replicated clock for TTLs) from the store's timestamp
    /// `cluster_ms`, taken no later than `now`.
    pub(crate) fn observe(&mut self, cluster_ms: u64, now: Millis) {
        if cluster_ms == self.newest_ms {
            return;
        }
        self.newest_ms = cluster_ms;
        let observed = to_i64_saturating(cluster_ms) - to_i64_saturating(now);
        let estimate = &mut self.offsets.cluster;
        if observed > *estimate + MIN_CLOCK_OFFSET_CHANGE_MS {
            *estimate = observed;
        }
        if observed + LAG_THRESHOLD_MS >= *estimate {
            self.behind = None;
            return;
        }
        let (since, largest) = self.behind.unwrap_or((now, observed));
        let largest = largest.max(observed);
        self.behind = Some((since, largest));
        if now.saturating_sub(since) >= PAUSE_DETECTION_WINDOW_MS {
            *estimate = largest;
            self.behind = None;
        }
    }
}

fn duration_to_millis(duration: Duration) -> Millis {
    Millis::try_from(duration.as_millis()).unwrap_or(Millis::MAX)
}

fn to_i64_saturating(millis: u64) -> i64 {
    i64::try_from(millis).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::{ClockOffsetEstimator, ClockOffsets};

    #[test]
    fn expiration_is_stable_under_small_delays() {
        let mut times = ClockOffsetEstimator::new(ClockOffsets::new(1_000, 0));
        let shown = times.offsets.to_wall_ms(5_000);
        times.observe(2_000, 1_003);
        times.observe(3_010, 2_000);
        assert_eq!(times.offsets.to_wall_ms(5_000), shown);
        times.observe(9_000, 2_000);
        assert_eq!(times.offsets.to_wall_ms(5_000), shown - 6_000);
    }

    #[test]
    fn expiration_shifts_after_time_pause_but_not_during_catch_up() {
        let mut times = ClockOffsetEstimator::new(ClockOffsets::new(100_000, 0));
        let shown = times.offsets.to_wall_ms(200_000);
        // Simulate a member catching up after being offline. The old timestamps it applies must not shift the
        // expiration time.
        for old in 1..50 {
            times.observe(101_000 + old, 60_000 + old);
        }
        times.observe(161_000, 61_000);
        assert_eq!(times.offsets.to_wall_ms(200_000), shown);
        // Simulate a one-hour pause of cluster time (the replicated clock for TTLs).
        for (cluster_ms, now) in [(162_000, 3_662_000), (165_000, 3_665_000), (168_000, 3_668_000)] {
            times.observe(cluster_ms, now);
        }
        assert_eq!(times.offsets.to_wall_ms(200_000), shown + 3_600_000);
        // The leader knows at once when the replicated TTL clock is paused, so the expiration time it shows
        // shifts without delay.
        times.offsets.observe_leader_time(168_000, 4_668_000);
        assert_eq!(times.offsets.to_wall_ms(200_000), shown + 4_600_000);
    }
}
