//! Coverage counters for rare states, which show what the seeds actually exercise.

use crate::world::World;
use berth_replica::{RaftMembershipChange, Role, Status};

/// Names of the coverage counters for rare cluster states that simulation runs should reach. Faults have
/// their own counters. Every occurrence is counted.
pub const RARE_STATES: [&str; 39] = [
    "one member",
    "three members",
    "five members",
    "membership churn",
    "crash of a leader",
    "crash during joint consensus",
    "crash while a snapshot is installed",
    "crash while a snapshot is saved",
    "recoveries cut",
    "damage refused",
    "snapshot lost in transit",
    "snapshot installed under open watches",
    "watch opened while a snapshot is installed",
    "watches cleared",
    "two snapshots in transit at once",
    "torn: a temporary segment",
    "torn: the header of a record",
    "torn: the data of a record",
    "torn: between two records",
    "torn: the header of a last record",
    "torn: the data of a last record",
    "torn: a snapshot",
    "torn: sectors of a batch",
    "torn: sectors of a temporary segment",
    "torn: sectors of a snapshot",
    "disk full at a leader",
    "leader stopped by a full disk",
    "learner promoted during a network fault",
    "member removed while cut off",
    "leader removed through itself",
    "leadership transfer during a network fault",
    "live leader reported as down",
    "write completed under another leader",
    "lease expired under another leader",
    "clocks drift",
    "clock set back",
    "superseded",
    "unknown",
    "timed out",
];

impl World {
    fn member_status(&self, at: usize) -> Option<Status> {
        Some(self.members[at].replica.as_ref()?.status())
    }

    pub(crate) fn is_leader(&self, at: usize) -> bool {
        self.member_status(at).is_some_and(|status| status.role == Role::Leader)
    }

    /// The term and the leader that a member knows of.
    pub(crate) fn term_and_leader(&self, at: usize) -> (u64, u64) {
        self.member_status(at)
            .map_or((0, 0), |status| (status.term, status.leader))
    }

    pub(crate) fn record_start_coverage(&mut self, churn: bool) {
        self.record_coverage(match self.members.len() {
            1 => "one member",
            5 => "five members",
            _ => "three members",
        });
        if churn {
            self.record_coverage("membership churn");
        }
        if self.faults.drift_ppm > 0 {
            self.record_coverage("clocks drift");
        }
    }

    /// Counts, for the coverage report, the notable states that a member is in as it crashes, such as being the leader.
    pub(crate) fn record_crash_coverage(&mut self, at: usize) {
        if self.is_leader(at) {
            self.record_coverage("crash of a leader");
        }
        let replica = self.members[at].replica.as_ref();
        if replica.is_some_and(|replica| replica.membership().is_joint()) {
            self.record_coverage("crash during joint consensus");
        }
        if self.members[at].disk.is_installing_snapshot() {
            self.record_coverage("crash while a snapshot is installed");
        }
        if self.members[at].disk.is_saving_snapshot() {
            self.record_coverage("crash while a snapshot is saved");
        }
    }

    /// Adds the partial (torn) disk writes left by a member's crash to the simulator's coverage counters.
    pub(crate) fn record_torn_write_coverage(&mut self, at: usize) {
        for (label, times) in self.members[at].disk.take_torn_writes() {
            *self.coverage.entry(label).or_default() += times;
        }
    }

    /// Counts, for the coverage report, requests that ask the leader to remove itself.
    pub(crate) fn record_change_request_coverage(&mut self, at: usize, change: &RaftMembershipChange) {
        if self.is_leader(at)
            && *change
                == (RaftMembershipChange::Remove {
                    id: self.members[at].id,
                })
        {
            self.record_coverage("leader removed through itself");
        }
    }

    /// Counts, for the coverage report, membership changes applied in notable conditions, such as during a
    /// network fault.
    pub(crate) fn record_applied_change_coverage(&mut self, change: &RaftMembershipChange) {
        match change {
            RaftMembershipChange::Promote { .. } | RaftMembershipChange::Replace { .. } if self.network.has_fault() => {
                self.record_coverage("learner promoted during a network fault");
            }
            RaftMembershipChange::Remove { id } if self.network.has_blocked_link_from(*id) => {
                self.record_coverage("member removed while cut off")
            }
            RaftMembershipChange::AddLearner(_)
            | RaftMembershipChange::Promote { .. }
            | RaftMembershipChange::Replace { .. }
            | RaftMembershipChange::Remove { .. }
            | RaftMembershipChange::Update(_) => {}
        }
    }

    /// Counts, for the coverage report, a write during which the leader changed between proposal and reply.
    pub(crate) fn record_write_reply_coverage(&mut self, at: usize, at_proposal: Option<(u64, u64)>) {
        let now = self.term_and_leader(at);
        if at_proposal.is_some_and(|(term, leader)| leader != 0 && term < now.0 && leader != now.1) {
            self.record_coverage("write completed under another leader");
        }
    }
}
