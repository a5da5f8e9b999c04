//! Chooses the faults for a simulation seed. Each seed enables a random subset at random rates, so that one
//! fault does not always mask the effects of another.

use crate::prng::{PROBABILITY_SCALE, Prng};
use crate::reduction::Reduction;

/// A fault that is injected at scheduled times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One member crashes between two inputs, at a random point of its disk I/O.
    Crash,
    /// One member crashes while executing effects.
    CrashMidway,
    /// All members crash at once.
    PowerCut,
    /// The network splits into two partitions.
    Partition,
    /// Some links drop all messages in one direction.
    OneWay,
    /// The leader is partitioned from all other members.
    IsolateLeader,
    /// One member is paused for a while, then receives all queued inputs at once.
    Pause,
    /// One member's disk is slow.
    SlowDisk,
    /// Half of all messages are lost for a while.
    Storm,
    /// Each member can reach only its neighbours in a ring.
    Ring,
    /// One link has very high latency.
    Clog,
    /// One member gets a disk I/O error and crashes.
    DiskError,
    /// One member's disk is full for a while.
    FullDisk,
    /// Bit rot: one member crashes and a bit on its disk flips.
    Rot,
    /// The leader transfers leadership.
    HandOver,
}

/// Maximum extra duration of a snapshot transfer on a slow network.
const SLOWEST_TRANSFER_US: u64 = 4_000_000;

/// Faults that apply to a cluster of any size. Those in `MULTI_MEMBER_FAULTS` need more than one member.
const ANY_CLUSTER_SIZE_FAULTS: [Fault; 8] = [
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
    /// Iterates over every `Fault` variant.
    pub fn all() -> impl Iterator<Item = Fault> {
        ANY_CLUSTER_SIZE_FAULTS.into_iter().chain(MULTI_MEMBER_FAULTS)
    }

    /// The name under which the simulator's coverage report counts this fault.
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

    /// Parses a fault from its `Debug` name.
    pub fn from_name(name: &str) -> Option<Fault> {
        Fault::all().find(|fault| format!("{fault:?}") == name)
    }
}

/// The random fault configuration of one seed. Probabilities are fractions of [`PROBABILITY_SCALE`].
#[derive(Clone, Debug)]
pub(crate) struct FaultConfig {
    pub(crate) enabled: Vec<Fault>,
    /// Mean interval between scheduled faults.
    pub(crate) gap_us: u64,
    pub(crate) drop: u64,
    pub(crate) duplicate: u64,
    pub(crate) corrupt: u64,
    pub(crate) delay_us: u64,
    pub(crate) transfer_loss: u64,
    pub(crate) transfer_us: u64,
    /// Extra duration of each snapshot transfer, so that many newer snapshots are taken while one is in flight.
    pub(crate) extra_transfer_us: u64,
    pub(crate) sync_us: u64,
    pub(crate) snapshot_us: u64,
    pub(crate) snapshot_loss: u64,
    /// Probability of a power failure during recovery.
    pub(crate) recovery_cut: u64,
    /// Maximum clock drift in parts per million.
    pub(crate) drift_ppm: u64,
    /// Whether a member handles several inputs before its effects are flushed, instead of one at a time.
    pub(crate) batching: bool,
    /// Whether the disk uses group commit: a single sync completes all queued writes.
    pub(crate) group_commit: bool,
    /// The size of a log segment: small, so that a run sees many.
    pub(crate) segment_bytes: u64,
    pub(crate) load_us: u64,
}

impl FaultConfig {
    pub(crate) fn random(prng: &mut Prng, members: u64, reduction: &Reduction) -> FaultConfig {
        let mut possible = ANY_CLUSTER_SIZE_FAULTS.to_vec();
        if members > 1 {
            possible.extend(MULTI_MEMBER_FAULTS);
        }
        let enabled = possible.into_iter().filter(|_| prng.flip_coin()).collect();
        let rate = |prng: &mut Prng, highest| if prng.flip_coin() { prng.between(1, highest) } else { 0 };
        let mut faults = FaultConfig {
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
            batching: prng.flip_coin(),
            group_commit: prng.flip_coin(),
            segment_bytes: 1 << prng.between(11, 14),
            load_us: prng.between(12_000_000, 40_000_000),
        };
        // Draw the snapshot transfer delay last, so that it does not shift the random values that determine a
        // seed's other faults.
        if prng.chance(PROBABILITY_SCALE / 4) {
            faults.extra_transfer_us = prng.between(500_000, SLOWEST_TRANSFER_US);
        }
        faults.reduce(reduction);
        faults
    }

    /// Disables the faults and client load that `reduction` excludes, to minimize a failing run. Called after
    /// all random values are drawn, so that the remaining faults are unchanged.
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

/// A fault that occurs with some probability instead of being scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RandomFault {
    /// Messages are lost.
    Drop,
    /// Messages are duplicated.
    Duplicate,
    /// Messages are corrupted.
    Corrupt,
    /// Snapshots are lost in transit.
    TransferLoss,
    /// Snapshots cannot be written.
    SnapshotLoss,
    /// Power fails during recovery.
    RecoveryCut,
    /// Clocks are too fast or too slow.
    Drift,
}

impl RandomFault {
    /// Every `RandomFault` variant.
    pub const ALL: [RandomFault; 7] = [
        RandomFault::Drop,
        RandomFault::Duplicate,
        RandomFault::Corrupt,
        RandomFault::TransferLoss,
        RandomFault::SnapshotLoss,
        RandomFault::RecoveryCut,
        RandomFault::Drift,
    ];

    /// Parses a fault from its `Debug` name.
    pub fn from_name(name: &str) -> Option<RandomFault> {
        RandomFault::ALL.into_iter().find(|rate| format!("{rate:?}") == name)
    }
}
