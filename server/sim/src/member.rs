//! One simulated member: its machine, its disk, its clock.

use crate::disk::Disk;
use crate::model::LogState;
use crate::prng::Prng;
use berth_replica::{Millis, Replica};
use std::collections::{BTreeMap, BTreeSet};

/// A monotonic clock that starts anywhere and is not quite right.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    offset_ms: u64,
    since_us: u64,
    /// Millionths of true speed.
    rate: u64,
}

const NOMINAL_RATE: u64 = 1_000_000;

impl Clock {
    pub(crate) fn random(prng: &mut Prng, drift_ppm: u64, now_us: u64) -> Clock {
        Clock {
            offset_ms: prng.below(1 << 40),
            since_us: now_us,
            rate: prng.between(NOMINAL_RATE - drift_ppm, NOMINAL_RATE + drift_ppm),
        }
    }

    pub(crate) fn millis(&self, now_us: u64) -> Millis {
        self.offset_ms + (now_us - self.since_us) * self.rate / NOMINAL_RATE / 1_000
    }

    /// The true time that passes while the clock shows so much.
    pub(crate) fn to_sim_us(&self, clock_ms: u64) -> u64 {
        clock_ms * 1_000 * NOMINAL_RATE / self.rate.max(1)
    }

    /// The clock is set back, and shows again what it has shown.
    pub(crate) fn set_back(&mut self, millis: u64) {
        self.offset_ms = self.offset_ms.saturating_sub(millis);
    }

    /// Planted: the clock is set ahead.
    pub(crate) fn jump(&mut self, millis: u64) {
        self.offset_ms += millis;
    }
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: u64,
    /// None while it is down.
    pub(crate) replica: Option<Replica>,
    /// Rises with each start: what was meant for an earlier life does not reach a later one.
    pub(crate) generation: u64,
    pub(crate) disk: Disk,
    /// The log as handed out to be written.
    pub(crate) log: LogState,
    pub(crate) clock: Clock,
    /// It stands still until then.
    pub(crate) paused_until: u64,
    /// Its clock shows what it has shown before until then.
    pub(crate) clock_behind_until: u64,
    pub(crate) flush_due: bool,
    /// It stops after so many more effects.
    pub(crate) crash_countdown: Option<u64>,
    /// It stops when the next write should be done.
    pub(crate) crash_on_write: bool,
    /// It was told that renewals cannot be written.
    pub(crate) expiry_paused: bool,
    /// How many times slower than usual its disk is.
    pub(crate) slowness: u64,
    /// Requests that this life took and has not answered.
    pub(crate) pending: BTreeSet<u64>,
    /// The term and the leader under which it took each write of them.
    pub(crate) leadership_at_proposal: BTreeMap<u64, (u64, u64)>,
    /// When it was last told that another member cannot be reached.
    pub(crate) reported_unreachable: BTreeMap<u64, u64>,
    /// To whom it sends a snapshot, and until when.
    pub(crate) snapshot_transfers: BTreeMap<u64, u64>,
    /// It was there from the beginning.
    pub(crate) is_initial: bool,
    /// It is not started before it is certain, or at least possible, that it was added.
    pub(crate) awaiting_add: bool,
    /// It was removed, knows it and does not start again.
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

    /// A member that is to be added.
    pub(crate) fn joining(id: u64, disk: Disk) -> Member {
        Member {
            is_initial: false,
            awaiting_add: true,
            ..Member::new(id, disk)
        }
    }

    /// Whether there is a process that may be started.
    pub(crate) fn may_start(&self) -> bool {
        !self.is_up() && !self.awaiting_add && !self.retired
    }

    pub(crate) fn is_up(&self) -> bool {
        self.replica.is_some()
    }

    /// The machine of this life.
    pub(crate) fn replica_for_generation(&mut self, generation: u64) -> Option<&mut Replica> {
        self.replica.as_mut().filter(|_| self.generation == generation)
    }

    /// One more effect is carried out; true if the member stops instead.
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
