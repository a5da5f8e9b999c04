//! Planted bugs: each is a mistake that a real driver, disk or reader could make, to prove that the simulator sees it.

use crate::invariants::Invariant;

/// One planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// Messages of a `Persist` are sent before its write is synced.
    SendBeforeSync,
    /// A `Persist` is reported as done before its write is synced.
    PersistedBeforeSync,
    /// A crash takes a synced term and vote.
    HardStateLost,
    /// A crash takes synced entries.
    EntriesLost,
    /// Some replies are delivered twice.
    ReplyTwice,
    /// Some replies are not delivered.
    ReplyLost,
    /// Replies are given to the request that has waited longest.
    ReplySwapped,
    /// Quorum reads are served at once from what the member knows.
    ReadWithoutQuorum,
    /// Some events do not reach their watch.
    NotifyLost,
    /// Nobody is told that a snapshot could not be sent.
    SnapshotReportLost,
    /// A member's clock jumps ahead by an hour now and then.
    ClockJump,
    /// Damaged messages are taken.
    FrameUnchecked,
    /// A learner may become a voter however little of the log it has.
    PromoteEarly,
    /// A member that was removed is started again, with the membership of before.
    RemovedRestarts,
    /// A member comes back under its old id with an empty disk.
    IdReused,
    /// Snapshots are read without their membership.
    RosterLost,
    /// Snapshots are read without the level of the commands that all members know.
    LevelLost,
    /// The log is written and reported as durable without a sync.
    SyncForgotten,
    /// A sync that failed is taken for one that worked.
    SyncErrorIgnored,
    /// A segment gets its name before its bytes are durable.
    SegmentNamedBeforeSync,
    /// Names in directories are not made durable.
    NamesNotSynced,
    /// A snapshot gets its name before its bytes are durable.
    SnapshotNamedBeforeSync,
    /// The log says that a snapshot took the place of everything before that snapshot is there.
    MarkBeforeSnapshot,
    /// Term, vote and commit are not written.
    HardStateNotWritten,
    /// A vote is not written.
    VoteNotWritten,
    /// Entries that replace others are not written.
    TruncationNotWritten,
    /// The log is cut up to the newest snapshot, though the older one may be needed.
    LogCutTooFar,
    /// A batch that was not finished counts as far as it came.
    TornTailAccepted,
    /// Records count whether or not their data is what was written.
    ChecksumUnchecked,
    /// A candidate takes a refused vote for a given one.
    RefusalTakenForVote,
    /// A voter's refusal leaves it as a vote.
    VoteGivenTwice,
    /// A member shows less of its log than it has committed.
    LogShownShort,
    /// A received snapshot is not the one that was sent.
    SnapshotAltered,
    /// Some writes move the index on without an event.
    IndexWithoutEvent,
    /// The driver asks once more for what timed out.
    RetriedByDriver,
    /// Seconds to live are taken for a thousand times as many.
    TtlMisread,
    /// A snapshot is reported as durable before it is written.
    SnapshotReportedEarly,
    /// Votes do not arrive.
    VotesLost,
    /// One member gets no entries after the faults, and its clients are served by the leader.
    MemberHidden,
    /// Some messages lose their end on the way and count as whole.
    FrameShort,
    /// The driver panics when a certain member leads.
    DriverPanics,
    /// The log holds hardly anything for members that lag.
    LogKeptShort,
    /// Ranges of v3 are served at once from what the member knows.
    V3ReadWithoutQuorum,
    /// A member calls a lease renewed, and the leader does not hear of that.
    V3RenewalNotNoted,
    /// An answer to a watch ends within a revision.
    V3RevisionDivided,
    /// An answer to a watch names the newest revision though events before it are still to come.
    V3ProgressEarly,
}

impl PlantedBug {
    /// Those of the driver and the network.
    pub const DRIVER_BUGS: [PlantedBug; 12] = [
        PlantedBug::SendBeforeSync,
        PlantedBug::PersistedBeforeSync,
        PlantedBug::HardStateLost,
        PlantedBug::EntriesLost,
        PlantedBug::ReplyTwice,
        PlantedBug::ReplyLost,
        PlantedBug::ReplySwapped,
        PlantedBug::ReadWithoutQuorum,
        PlantedBug::NotifyLost,
        PlantedBug::SnapshotReportLost,
        PlantedBug::ClockJump,
        PlantedBug::FrameUnchecked,
    ];

    /// Those that matter when the membership changes.
    pub const MEMBERSHIP_BUGS: [PlantedBug; 4] = [
        PlantedBug::PromoteEarly,
        PlantedBug::RemovedRestarts,
        PlantedBug::IdReused,
        PlantedBug::RosterLost,
    ];

    /// Those of the durable half.
    pub const STORAGE_BUGS: [PlantedBug; 12] = [
        PlantedBug::SyncForgotten,
        PlantedBug::SyncErrorIgnored,
        PlantedBug::SegmentNamedBeforeSync,
        PlantedBug::NamesNotSynced,
        PlantedBug::SnapshotNamedBeforeSync,
        PlantedBug::MarkBeforeSnapshot,
        PlantedBug::HardStateNotWritten,
        PlantedBug::VoteNotWritten,
        PlantedBug::TruncationNotWritten,
        PlantedBug::LogCutTooFar,
        PlantedBug::TornTailAccepted,
        PlantedBug::ChecksumUnchecked,
    ];

    /// Those for the checks that none of the others comes to.
    pub const INVARIANT_COVERAGE_BUGS: [PlantedBug; 14] = [
        PlantedBug::RefusalTakenForVote,
        PlantedBug::VoteGivenTwice,
        PlantedBug::LogShownShort,
        PlantedBug::SnapshotAltered,
        PlantedBug::IndexWithoutEvent,
        PlantedBug::RetriedByDriver,
        PlantedBug::TtlMisread,
        PlantedBug::SnapshotReportedEarly,
        PlantedBug::VotesLost,
        PlantedBug::MemberHidden,
        PlantedBug::FrameShort,
        PlantedBug::DriverPanics,
        PlantedBug::LogKeptShort,
        PlantedBug::LevelLost,
    ];

    /// Those of the v3 API.
    pub const V3_BUGS: [PlantedBug; 4] = [
        PlantedBug::V3ReadWithoutQuorum,
        PlantedBug::V3RenewalNotNoted,
        PlantedBug::V3RevisionDivided,
        PlantedBug::V3ProgressEarly,
    ];

    /// All of them.
    pub fn all() -> impl Iterator<Item = PlantedBug> {
        PlantedBug::DRIVER_BUGS
            .into_iter()
            .chain(PlantedBug::MEMBERSHIP_BUGS)
            .chain(PlantedBug::STORAGE_BUGS)
            .chain(PlantedBug::INVARIANT_COVERAGE_BUGS)
            .chain(PlantedBug::V3_BUGS)
    }

    /// The check that has to find it, where any other one would not do.
    pub fn expected_invariant(self) -> Option<Invariant> {
        let pairs = [
            (PlantedBug::FrameUnchecked, Invariant::CommittedPrefix),
            (PlantedBug::FrameShort, Invariant::Fatal),
            (PlantedBug::RefusalTakenForVote, Invariant::OneLeader),
            (PlantedBug::VoteGivenTwice, Invariant::OneVote),
            (PlantedBug::LogShownShort, Invariant::Bounds),
            (PlantedBug::SnapshotAltered, Invariant::State),
            (PlantedBug::IndexWithoutEvent, Invariant::Index),
            (PlantedBug::RetriedByDriver, Invariant::AppliedOnce),
            (PlantedBug::TtlMisread, Invariant::LateExpiry),
            (PlantedBug::SnapshotReportedEarly, Invariant::Compaction),
            (PlantedBug::VotesLost, Invariant::Election),
            (PlantedBug::MemberHidden, Invariant::Convergence),
            (PlantedBug::DriverPanics, Invariant::Panic),
            (PlantedBug::LogKeptShort, Invariant::Outrun),
            (PlantedBug::LevelLost, Invariant::Level),
            (PlantedBug::V3ReadWithoutQuorum, Invariant::Linearizable),
            (PlantedBug::V3RenewalNotNoted, Invariant::EarlyExpiry),
            (PlantedBug::V3RevisionDivided, Invariant::Watch),
            (PlantedBug::V3ProgressEarly, Invariant::Watch),
        ];
        let own = pairs.into_iter().find(|(plant, _)| *plant == self);
        own.map(|(_, invariant)| invariant)
    }

    /// Whether a run with this failure found it.
    pub fn is_detected_by(self, invariant: Invariant) -> bool {
        self.expected_invariant()
            .is_none_or(|expected| expected == invariant)
    }

    /// The one of that name, as `Debug` writes it.
    pub fn from_name(name: &str) -> Option<PlantedBug> {
        PlantedBug::all().find(|plant| format!("{plant:?}") == name)
    }

    /// Whether it only matters to clients of v3.
    pub fn needs_v3(self) -> bool {
        PlantedBug::V3_BUGS.contains(&self)
    }

    /// Whether it only matters when the membership changes.
    pub fn needs_churn(self) -> bool {
        PlantedBug::MEMBERSHIP_BUGS.contains(&self)
    }
}
