//! Which faults a seed gets: a random subset with random rates, so that no fault always hides another.

use crate::prng::{PROBABILITY_SCALE, Prng};
use crate::reduction::Reduction;

/// What a fault does when its turn comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One member stops between two inputs, somewhere in what its disk is doing.
    Crash,
    /// One member stops in the middle of carrying out effects.
    CrashMidway,
    /// All stop at once.
    PowerCut,
    /// Two sides that hear nothing of each other.
    Partition,
    /// Some links lose everything in one direction.
    OneWay,
    /// The leader is cut off from everybody.
    IsolateLeader,
    /// One member stands still for a while, then finds everything at once.
    Pause,
    /// One member's disk takes long.
    SlowDisk,
    /// Half of all messages are lost for a while.
    Storm,
    /// Each member only hears its neighbours in a ring.
    Ring,
    /// One link takes very long.
    Clog,
    /// One member's disk refuses a step, and the member stops.
    DiskError,
    /// One member's disk is full for a while.
    FullDisk,
    /// One member stops, and a bit on its disk changes.
    Rot,
    /// The leader hands its office to somebody.
    HandOver,
}

/// So long a snapshot takes on the slowest network.
const SLOWEST_TRANSFER_US: u64 = 4_000_000;

/// What every cluster can suffer, and what takes more than one member.
const MEMBER_FAULTS: [Fault; 8] = [
    Fault::Crash,
    Fault::CrashMidway,
    Fault::PowerCut,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::DiskError,
    Fault::FullDisk,
    Fault::Rot,
];
const MULTI_MEMBER_FAULTS: [Fault; 7] = [
    Fault::Partition,
    Fault::OneWay,
    Fault::IsolateLeader,
    Fault::Storm,
    Fault::Ring,
    Fault::Clog,
    Fault::HandOver,
];

impl Fault {
    /// All of them.
    pub fn all() -> impl Iterator<Item = Fault> {
        MEMBER_FAULTS.into_iter().chain(MULTI_MEMBER_FAULTS)
    }

    /// What it counts as.
    pub fn label(self) -> &'static str {
        match self {
            Fault::Crash => "fault: crash",
            Fault::CrashMidway => "fault: crash midway",
            Fault::PowerCut => "fault: power cut",
            Fault::Partition => "fault: partition",
            Fault::OneWay => "fault: one-way cuts",
            Fault::IsolateLeader => "fault: isolated leader",
            Fault::Pause => "fault: pause",
            Fault::SlowDisk => "fault: slow disk",
            Fault::Storm => "fault: storm",
            Fault::Ring => "fault: ring",
            Fault::Clog => "fault: clogged link",
            Fault::DiskError => "fault: disk error",
            Fault::FullDisk => "fault: full disk",
            Fault::Rot => "fault: rot",
            Fault::HandOver => "fault: hand-over",
        }
    }

    /// The one of that name, as `Debug` writes it.
    pub fn from_name(name: &str) -> Option<Fault> {
        Fault::all().find(|fault| format!("{fault:?}") == name)
    }
}

/// The draw of one seed. Chances are counted in [`PROBABILITY_SCALE`].
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    pub(crate) enabled: Vec<Fault>,
    /// Typical time between two of them.
    pub(crate) gap_us: u64,
    pub(crate) drop: u64,
    pub(crate) duplicate: u64,
    pub(crate) corrupt: u64,
    pub(crate) delay_us: u64,
    pub(crate) transfer_loss: u64,
    pub(crate) transfer_us: u64,
    /// Snapshots take so much longer: while one is on its way, many others are written.
    pub(crate) extra_transfer_us: u64,
    pub(crate) sync_us: u64,
    pub(crate) snapshot_us: u64,
    pub(crate) snapshot_loss: u64,
    /// The power goes during a recovery.
    pub(crate) recovery_cut: u64,
    /// How far the members' clocks are from true speed, at most, in millionths.
    pub(crate) drift_ppm: u64,
    /// Several inputs are taken before the effects of all are carried out.
    pub(crate) batching: bool,
    /// One sync covers all writes that wait for it.
    pub(crate) group_commit: bool,
    /// The size of a log segment: small, so that a run sees many.
    pub(crate) segment_bytes: u64,
    pub(crate) load_us: u64,
}

impl Faults {
    pub(crate) fn random(prng: &mut Prng, members: u64, reduction: &Reduction) -> Faults {
        let mut possible = MEMBER_FAULTS.to_vec();
        if members > 1 {
            possible.extend(MULTI_MEMBER_FAULTS);
        }
        let enabled = possible.into_iter().filter(|_| prng.coin()).collect();
        let rate = |prng: &mut Prng, highest| if prng.coin() { prng.between(1, highest) } else { 0 };
        let mut faults = Faults {
            enabled,
            gap_us: prng.between(400_000, 4_000_000),
            drop: rate(prng, PROBABILITY_SCALE / 8),
            duplicate: rate(prng, PROBABILITY_SCALE / 10),
            corrupt: rate(prng, PROBABILITY_SCALE / 50),
            delay_us: prng.between(200, 8_000),
            transfer_loss: rate(prng, PROBABILITY_SCALE / 2),
            transfer_us: prng.between(2_000, 400_000),
            extra_transfer_us: 0,
            sync_us: prng.between(50, 12_000),
            snapshot_us: prng.between(1_000, 900_000),
            snapshot_loss: rate(prng, PROBABILITY_SCALE / 3),
            recovery_cut: rate(prng, PROBABILITY_SCALE / 2),
            drift_ppm: rate(prng, 50_000),
            batching: prng.coin(),
            group_commit: prng.coin(),
            segment_bytes: 1 << prng.between(11, 14),
            load_us: prng.between(12_000_000, 40_000_000),
        };
        // Drawn last, so that seeds of before get the other faults that they had.
        if prng.chance(PROBABILITY_SCALE / 4) {
            faults.extra_transfer_us = prng.between(500_000, SLOWEST_TRANSFER_US);
        }
        faults.reduce(reduction);
        faults
    }

    /// Everything is drawn as without the reduction, so that what is left stays the same.
    fn reduce(&mut self, reduction: &Reduction) {
        self.load_us = self.load_us.min(reduction.load_us.unwrap_or(u64::MAX));
        for rate in &reduction.disabled_faults {
            let own = match rate {
                RandomFault::Drop => &mut self.drop,
                RandomFault::Duplicate => &mut self.duplicate,
                RandomFault::Corrupt => &mut self.corrupt,
                RandomFault::TransferLoss => &mut self.transfer_loss,
                RandomFault::SnapshotLoss => &mut self.snapshot_loss,
                RandomFault::RecoveryCut => &mut self.recovery_cut,
                RandomFault::Drift => &mut self.drift_ppm,
            };
            *own = 0;
        }
    }
}

/// A fault that strikes by chance, not in turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RandomFault {
    /// Messages are lost.
    Drop,
    /// Messages come twice.
    Duplicate,
    /// Messages are damaged.
    Corrupt,
    /// Snapshots are lost on their way.
    TransferLoss,
    /// Snapshots cannot be written.
    SnapshotLoss,
    /// The power goes during a recovery.
    RecoveryCut,
    /// Clocks are too fast or too slow.
    Drift,
}

impl RandomFault {
    /// All of them.
    pub const ALL: [RandomFault; 7] = [
        RandomFault::Drop,
        RandomFault::Duplicate,
        RandomFault::Corrupt,
        RandomFault::TransferLoss,
        RandomFault::SnapshotLoss,
        RandomFault::RecoveryCut,
        RandomFault::Drift,
    ];

    /// The one of that name, as `Debug` writes it.
    pub fn from_name(name: &str) -> Option<RandomFault> {
        RandomFault::ALL
            .into_iter()
            .find(|rate| format!("{rate:?}") == name)
    }
}
