//! A simulated member: its replica, disk and clock.

use crate::disk::Disk;
use crate::model::LogState;
use crate::prng::Prng;
use berth_replica::{Millis, Replica};
use std::collections::{BTreeMap, BTreeSet};

/// A monotonic clock with a random offset and drift.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    offset_ms: u64,
    since_us: u64,
    /// The clock rate, in millionths of the nominal rate.
    rate: u64,
}

const NOMINAL_CLOCK_RATE_PPM: u64 = 1_000_000;

impl Clock {
    pub(crate) fn random(prng: &mut Prng, drift_ppm: u64, now_us: u64) -> Clock {
        Clock {
            offset_ms: prng.below(1 << 40),
            since_us: now_us,
            rate: prng.between(NOMINAL_CLOCK_RATE_PPM - drift_ppm, NOMINAL_CLOCK_RATE_PPM + drift_ppm),
        }
    }

    pub(crate) fn millis(&self, now_us: u64) -> Millis {
        self.offset_ms + (now_us - self.since_us) * self.rate / NOMINAL_CLOCK_RATE_PPM / 1_000
    }

    /// Converts a duration on this clock to simulated microseconds.
    pub(crate) fn to_sim_us(self, clock_ms: u64) -> u64 {
        clock_ms * 1_000 * NOMINAL_CLOCK_RATE_PPM / self.rate.max(1)
    }

    /// Sets this simulated member's clock back by `millis`.
    pub(crate) fn set_back(&mut self, millis: u64) {
        self.offset_ms = self.offset_ms.saturating_sub(millis);
    }

    /// Sets this simulated member's clock ahead by `millis`. Used to inject a bug.
    pub(crate) fn jump_ahead(&mut self, millis: u64) {
        self.offset_ms += millis;
    }
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: u64,
    /// The member's running state machine; `None` while the member is down.
    pub(crate) replica: Option<Replica>,
    /// Incremented on each start, so that events scheduled before a restart are discarded.
    pub(crate) generation: u64,
    pub(crate) disk: Disk,
    /// The log, including writes that are not yet durable.
    pub(crate) log: LogState,
    pub(crate) clock: Clock,
    /// The member is paused until this time.
    pub(crate) paused_until: u64,
    /// After an injected backward jump of this member's clock, the simulated time at which the clock has
    /// caught up again.
    pub(crate) clock_behind_until: u64,
    pub(crate) flush_due: bool,
    /// If set, the member crashes after executing this many more effects (such as disk writes and message sends).
    pub(crate) crash_countdown: Option<u64>,
    /// Whether the member crashes when its next write is due to complete.
    pub(crate) crash_on_write: bool,
    /// Whether the replica has paused key expiry because a full disk prevents writing lease renewals.
    pub(crate) expiry_paused: bool,
    /// The disk's slowdown factor.
    pub(crate) slowness: u64,
    /// IDs of the requests that this member has accepted since it last started and has not yet replied to.
    pub(crate) pending: BTreeSet<u64>,
    /// The term and leader at the time each pending write was accepted.
    pub(crate) leadership_at_proposal: BTreeMap<u64, (u64, u64)>,
    /// When each peer was last reported to this member as unreachable.
    pub(crate) reported_unreachable: BTreeMap<u64, u64>,
    /// In-flight snapshot transfers: receiver and completion time.
    pub(crate) snapshot_transfers: BTreeMap<u64, u64>,
    /// Whether this is one of the initial members.
    pub(crate) is_initial: bool,
    /// Whether this new member must wait to start until the request that adds it to the cluster has succeeded
    /// or has an unknown outcome.
    pub(crate) awaiting_add: bool,
    /// Whether the member has learned of its removal and never restarts.
    pub(crate) retired: bool,
}

impl Member {
    pub(crate) fn new(id: u64, disk: Disk) -> Member {
        Member {
            id,
            replica: None,
            generation: 0,
            disk,
            log: LogState::default(),
            clock: Clock::default(),
            paused_until: 0,
            clock_behind_until: 0,
            flush_due: false,
            crash_countdown: None,
            crash_on_write: false,
            expiry_paused: false,
            slowness: 1,
            pending: BTreeSet::new(),
            leadership_at_proposal: BTreeMap::new(),
            reported_unreachable: BTreeMap::new(),
            snapshot_transfers: BTreeMap::new(),
            is_initial: true,
            awaiting_add: false,
            retired: false,
        }
    }

    /// Creates a member that is not in the initial cluster and waits to be added to it.
    pub(crate) fn joining(id: u64, disk: Disk) -> Member {
        Member {
            is_initial: false,
            awaiting_add: true,
            ..Member::new(id, disk)
        }
    }

    /// Whether the member is down and may be started.
    pub(crate) fn may_start(&self) -> bool {
        !self.is_up() && !self.awaiting_add && !self.retired
    }

    pub(crate) fn is_up(&self) -> bool {
        self.replica.is_some()
    }

    /// The replica, if the member is running and has not restarted since `generation`.
    pub(crate) fn replica_for_generation(&mut self, generation: u64) -> Option<&mut Replica> {
        self.replica.as_mut().filter(|_| self.generation == generation)
    }

    /// Called before each replica effect is executed. Decrements `crash_countdown`, and returns true if the
    /// member must crash now.
    pub(crate) fn should_crash(&mut self) -> bool {
        match &mut self.crash_countdown {
            Some(0) => true,
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Clock;
    use crate::prng::Prng;

    #[test]
    fn clocks_go_forward_within_their_drift() {
        let mut prng = Prng::new(5, "clocks");
        for _ in 0..100 {
            let clock = Clock::random(&mut prng, 50_000, 1_000);
            let passed = clock.millis(10_001_000) - clock.millis(1_000);
            assert!((9_500..=10_500).contains(&passed), "{clock:?}");
            assert!(clock.to_sim_us(passed).abs_diff(10_000_000) < 2_000);
        }
    }
}
