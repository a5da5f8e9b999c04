//! Targeted faults (disabled by `--no-ambush`): injected when a rare state occurs, to reach cases that random
//! faults would hardly hit. They use a separate PRNG, so they do not affect seeds that have none enabled.

use crate::faults::Fault;
use crate::nemesis::PARTITION_DURATION_US;
use crate::prng::{PROBABILITY_SCALE, Prng};
use crate::world::{SimEvent, World};
use berth_replica::RaftMembershipChange;

/// Maximum backward clock jump.
const MAX_CLOCK_REWIND_MS: u64 = 3_000;
/// Once a crash is scheduled, the member executes at most this many more effects (such as disk writes and
/// message sends).
const MAX_EFFECTS_BEFORE_CRASH: u64 = 8;
/// One in this many WAL batch writes is interrupted by a simulated crash.
const TORN_BATCH_ONE_IN: u64 = 60;
/// For the one-way partition fault: how many writes are sent to a member that cannot hear the leader, and the
/// maximum delay before each.
const ONE_WAY_PARTITION_WRITES: u64 = 6;
const ONE_WAY_WRITE_DELAY_US: u64 = 400_000;
/// Maximum interval between the targeted faults that are injected on a timer instead of in a particular cluster state.
const MAX_TIMED_FAULT_INTERVAL_US: u64 = 6_000_000;

/// A targeted fault: a trigger state and the fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetedFault {
    /// Crash a member while it writes a received snapshot.
    Install,
    /// Open a watch while a member writes a received snapshot.
    WatchAtInstall,
    /// Crash a member soon after it starts saving a snapshot.
    Saving,
    /// Crash a member or partition the network during joint consensus.
    Joint,
    /// Inject a network fault while a learner is being promoted.
    Promotion,
    /// Isolate a member while it is being removed.
    Removal,
    /// Crash a member while it writes a batch of several entries.
    Batch,
    /// Send writes through a member that can send to the leader but not receive from it.
    OneWayWrites,
    /// The leader's disk is full for a while.
    LeaderDisk,
    /// Set a random member's clock back.
    Clock,
}

const ALL_TARGETED_FAULTS: [TargetedFault; 10] = [
    TargetedFault::Install,
    TargetedFault::WatchAtInstall,
    TargetedFault::Saving,
    TargetedFault::Joint,
    TargetedFault::Promotion,
    TargetedFault::Removal,
    TargetedFault::Batch,
    TargetedFault::OneWayWrites,
    TargetedFault::LeaderDisk,
    TargetedFault::Clock,
];

/// The targeted faults (those injected in specific rare states) that are enabled for one simulation run.
#[derive(Debug)]
pub(crate) struct TargetedFaults {
    prng: Prng,
    enabled: Vec<TargetedFault>,
}

impl TargetedFaults {
    pub(crate) fn random(seed: u64, disabled: bool) -> TargetedFaults {
        let mut prng = Prng::new(seed, "ambushes");
        let enabled = ALL_TARGETED_FAULTS
            .into_iter()
            .filter(|_| !disabled && prng.below(4) == 0);
        TargetedFaults {
            enabled: enabled.collect(),
            prng,
        }
    }

    /// Called when the cluster state that `fault` targets is reached. Returns true one time in three if the
    /// fault is enabled.
    fn should_inject(&mut self, fault: TargetedFault) -> bool {
        self.enabled.contains(&fault) && self.prng.chance(PROBABILITY_SCALE / 3)
    }
}

impl World {
    pub(crate) fn schedule_targeted_faults(&mut self) {
        let delay = self.targeted_faults.prng.below(MAX_TIMED_FAULT_INTERVAL_US);
        if !self.targeted_faults.enabled.is_empty() {
            self.schedule(delay, 0, SimEvent::TargetedFault);
        }
    }

    fn should_inject(&mut self, fault: TargetedFault) -> bool {
        !self.faults_stopped && self.targeted_faults.should_inject(fault)
    }

    /// Injects the timer-driven `TargetedFault`s. The others are triggered by a particular cluster state.
    pub(crate) fn inject_periodic_faults(&mut self) {
        if self.faults_stopped {
            return;
        }
        self.schedule_targeted_faults();
        let up: Vec<usize> = (0..self.members.len()).filter(|at| self.members[*at].is_up()).collect();
        if let Some(at) = self.targeted_faults.prng.pick(&up)
            && self.should_inject(TargetedFault::Clock)
        {
            let back = self.targeted_faults.prng.below(MAX_CLOCK_REWIND_MS);
            let member = &mut self.members[at];
            member.clock.set_back(back);
            let duration = member.clock.to_sim_us(back);
            member.clock_behind_until = member.clock_behind_until.max(self.now) + duration;
            self.record_coverage("clock set back");
        }
        let leader = (0..self.members.len()).find(|at| self.is_leader(*at));
        if let Some(at) = leader
            && self.should_inject(TargetedFault::LeaderDisk)
        {
            self.record_coverage("disk full at a leader");
            self.members[at].disk.set_full(true);
            let duration = self.targeted_faults.prng.long_tailed_duration(PARTITION_DURATION_US);
            self.schedule(duration, at, SimEvent::FullDiskEnds);
        }
    }

    /// Called when a network fault starts. Randomly sends writes to a member that can reach the leader but
    /// cannot receive from it.
    pub(crate) fn inject_on_network_fault(&mut self) {
        let Some(leader) = (0..self.members.len()).find(|at| self.is_leader(*at)) else {
            return;
        };
        let leader = self.members[leader].id;
        let target = self.members.iter().position(|member| {
            self.network.is_link_blocked(leader, member.id) && !self.network.is_link_blocked(member.id, leader)
        });
        let enabled = !self.faults_stopped && self.targeted_faults.enabled.contains(&TargetedFault::OneWayWrites);
        let Some(at) = target.filter(|_| enabled) else {
            return;
        };
        for _ in 0..ONE_WAY_PARTITION_WRITES {
            let id = self.workload.add_unconditional_write(self.members[at].id, self.now);
            let delay = self.targeted_faults.prng.below(ONE_WAY_WRITE_DELAY_US);
            self.schedule(delay, at, SimEvent::Request { id });
        }
    }

    /// Called before a member writes log entries. If there are several, randomly schedules a crash during that write.
    pub(crate) fn inject_on_wal_batch(&mut self, at: usize, entries: usize) {
        let due = entries > 1 && self.targeted_faults.enabled.contains(&TargetedFault::Batch);
        if due && !self.faults_stopped && self.targeted_faults.prng.below(TORN_BATCH_ONE_IN) == 0 {
            self.members[at].crash_on_write = true;
        }
    }

    /// Called just before a member writes a snapshot received from the leader: randomly schedules a crash, a
    /// new watch, or both.
    pub(crate) fn inject_on_snapshot_install(&mut self, at: usize) {
        if self.should_inject(TargetedFault::Install) {
            self.members[at].crash_on_write = true;
        }
        if !self.reduction.no_watches && self.should_inject(TargetedFault::WatchAtInstall) {
            self.schedule(0, at, SimEvent::OpenWatch);
        }
    }

    /// Called before a member saves a snapshot of its own store. Randomly schedules a crash shortly afterwards.
    pub(crate) fn inject_on_snapshot_save(&mut self, at: usize) {
        if self.should_inject(TargetedFault::Saving) {
            self.members[at].crash_countdown = Some(self.targeted_faults.prng.below(MAX_EFFECTS_BEFORE_CRASH));
        }
    }

    /// Called after a member applies a membership change. If it is now in joint consensus, randomly injects a
    /// crash or a partition.
    pub(crate) fn inject_on_membership_change(&mut self, at: usize) {
        let replica = self.members[at].replica.as_ref();
        if !replica.is_some_and(|replica| replica.membership().is_joint()) || !self.should_inject(TargetedFault::Joint)
        {
            return;
        }
        if self.targeted_faults.prng.flip_coin() {
            self.members[at].crash_countdown = Some(self.targeted_faults.prng.below(MAX_EFFECTS_BEFORE_CRASH));
        } else {
            self.inject_network_fault(Fault::Partition);
        }
    }

    /// Called when a membership change is requested. For a promotion or removal, randomly injects a network fault.
    pub(crate) fn inject_on_change_request(&mut self, change: &RaftMembershipChange) {
        match change {
            RaftMembershipChange::Promote { .. } | RaftMembershipChange::Replace { .. } => {
                if self.should_inject(TargetedFault::Promotion) {
                    let fault = self
                        .targeted_faults
                        .prng
                        .pick(&[Fault::OneWay, Fault::Storm, Fault::Clog]);
                    self.inject_network_fault(fault.unwrap_or(Fault::Storm));
                }
            }
            RaftMembershipChange::Remove { id } => {
                if self.should_inject(TargetedFault::Removal) {
                    self.isolate_member(*id);
                }
            }
            RaftMembershipChange::AddLearner(_) | RaftMembershipChange::Update(_) => {}
        }
    }
}
