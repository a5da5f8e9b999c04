//! Deliberately injected ("planted") bugs, which prove that the simulator detects the mistakes that a real
//! I/O driver, disk or WAL reader could make.

use crate::invariants::Invariant;

/// A bug injected on purpose, to prove that the simulator detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// Injected bug: messages of a `Persist` are sent before its write is synced.
    SendBeforeSync,
    /// Injected bug: a `Persist` is reported as done before its write is synced.
    PersistedBeforeSync,
    /// Injected bug: a crash loses a synced term and vote.
    HardStateLost,
    /// Injected bug: a crash loses synced entries.
    EntriesLost,
    /// Injected bug: some replies are delivered twice.
    ReplyTwice,
    /// Injected bug: some replies are not delivered.
    ReplyLost,
    /// Injected bug: replies are delivered to the oldest pending request.
    ReplySwapped,
    /// Injected bug: quorum reads are served immediately from local state.
    ReadWithoutQuorum,
    /// Injected bug: some events do not reach their watch.
    NotifyLost,
    /// Injected bug: a failed snapshot transfer is not reported to the sender.
    SnapshotReportLost,
    /// Injected bug: a member's clock jumps ahead by an hour now and then.
    ClockJump,
    /// Injected bug: corrupt messages are accepted.
    FrameUnchecked,
    /// Injected bug: a learner can be promoted no matter how far it lags.
    PromoteEarly,
    /// Injected bug: a removed member is restarted with its old membership.
    RemovedRestarts,
    /// Injected bug: a member comes back under its old id with an empty disk.
    IdReused,
    /// Injected bug: snapshots are read without their membership.
    RosterLost,
    /// Injected bug: snapshots are read without their feature level.
    LevelLost,
    /// Injected bug: the log is written and reported as durable without a sync.
    SyncForgotten,
    /// Injected bug: a failed sync is treated as successful.
    SyncErrorIgnored,
    /// Injected bug: a segment is renamed into place before it is synced.
    SegmentNamedBeforeSync,
    /// Injected bug: directories are not synced.
    NamesNotSynced,
    /// Injected bug: a snapshot is renamed into place before it is synced.
    SnapshotNamedBeforeSync,
    /// Injected bug: the WAL's snapshot record is written before the snapshot itself.
    MarkBeforeSnapshot,
    /// Injected bug: term, vote and commit are not written.
    HardStateNotWritten,
    /// Injected bug: a vote is not written.
    VoteNotWritten,
    /// Injected bug: entries that replace others are not written.
    TruncationNotWritten,
    /// Injected bug: the log is compacted up to the newest snapshot, although recovery may have to fall back
    /// to the previous snapshot.
    LogCutTooFar,
    /// Injected bug: a torn batch is accepted as far as it was written.
    TornTailAccepted,
    /// Injected bug: record checksums are not verified.
    ChecksumUnchecked,
    /// Injected bug: a candidate counts a rejected vote as granted.
    RefusalTakenForVote,
    /// Injected bug: a vote rejection is sent as a granted vote.
    VoteGivenTwice,
    /// Injected bug: a member reports a last index below its commit index.
    LogShownShort,
    /// Injected bug: a received snapshot is not the one that was sent.
    SnapshotAltered,
    /// Injected bug: some writes advance the index without an event.
    IndexWithoutEvent,
    /// Injected bug: the driver retries requests that timed out.
    RetriedByDriver,
    /// Injected bug: TTLs are multiplied by 1000.
    TtlMisread,
    /// Injected bug: a snapshot is reported as durable before it is written.
    SnapshotReportedEarly,
    /// Injected bug: vote responses are lost.
    VotesLost,
    /// Injected bug: one member receives no log entries after fault injection ends. Its clients do not
    /// notice, because the leader serves their requests.
    MemberHidden,
    /// Injected bug: some messages are truncated in transit without detection.
    FrameShort,
    /// Injected bug: the simulated I/O driver panics when one specific member becomes leader.
    DriverPanics,
    /// Injected bug: almost no log is retained for lagging members.
    LogKeptShort,
    /// Injected bug: v3 range requests are served immediately from local state.
    V3ReadWithoutQuorum,
    /// Injected bug: a member acknowledges a lease renewal that the leader never records.
    V3RenewalNotNoted,
    /// Injected bug: a watch response ends in the middle of a revision.
    V3RevisionDivided,
    /// Injected bug: a watch response reports the latest revision although earlier events are still pending.
    V3ProgressEarly,
}

impl PlantedBug {
    /// The injected bugs in the network and in the driver (the code that performs a replica's I/O).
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

    /// The injected bugs that can only be triggered in runs with membership changes.
    pub const MEMBERSHIP_BUGS: [PlantedBug; 4] = [
        PlantedBug::PromoteEarly,
        PlantedBug::RemovedRestarts,
        PlantedBug::IdReused,
        PlantedBug::RosterLost,
    ];

    /// The injected bugs in WAL and snapshot storage.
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

    /// Injected bugs whose purpose is to trigger the invariant checks that no other injected bug triggers.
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

    /// The injected bugs that affect the v3 API.
    pub const V3_BUGS: [PlantedBug; 4] = [
        PlantedBug::V3ReadWithoutQuorum,
        PlantedBug::V3RenewalNotNoted,
        PlantedBug::V3RevisionDivided,
        PlantedBug::V3ProgressEarly,
    ];

    /// Iterates over all bugs that the simulator can inject.
    pub fn all() -> impl Iterator<Item = PlantedBug> {
        PlantedBug::DRIVER_BUGS
            .into_iter()
            .chain(PlantedBug::MEMBERSHIP_BUGS)
            .chain(PlantedBug::STORAGE_BUGS)
            .chain(PlantedBug::INVARIANT_COVERAGE_BUGS)
            .chain(PlantedBug::V3_BUGS)
    }

    /// The invariant that this injected bug is expected to violate; `None` if any violation counts as detecting it.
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

    /// Whether a violation of `invariant` counts as detecting this bug.
    pub fn is_detected_by(self, invariant: Invariant) -> bool {
        self.expected_invariant().is_none_or(|expected| expected == invariant)
    }

    /// Looks up an injected bug by its variant name.
    pub fn from_name(name: &str) -> Option<PlantedBug> {
        PlantedBug::all().find(|plant| format!("{plant:?}") == name)
    }

    /// Whether this injected bug can only be detected in runs with v3 clients.
    pub fn needs_v3(self) -> bool {
        PlantedBug::V3_BUGS.contains(&self)
    }

    /// Whether this injected bug can only be triggered in runs with membership changes.
    pub fn needs_churn(self) -> bool {
        PlantedBug::MEMBERSHIP_BUGS.contains(&self)
    }
}
