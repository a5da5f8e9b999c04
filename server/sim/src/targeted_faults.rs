//! Faults that wait for a rare state and strike right then, so that seeds come to what they would hardly come to by
//! themselves. They have draws of their own: a seed without them is what it would be if there were none.

use crate::faults::Fault;
use crate::nemesis::PARTITION_US;
use crate::prng::{PROBABILITY_SCALE, Prng};
use crate::world::{SimEvent, World};
use berth_replica::Change;

/// A clock is set back by at most so many milliseconds.
const MAX_CLOCK_REWIND_MS: u64 = 3_000;
/// A member that is to stop midway does so within so many effects.
const MAX_EFFECTS_BEFORE_CRASH: u64 = 8;
/// One batch in so many is torn.
const TORN_BATCH_ONE_IN: u64 = 60;
/// So many writes go through a member that hears nothing, each within this time.
const ONE_WAY_WRITES: u64 = 6;
const ONE_WAY_WRITE_DELAY_US: u64 = 400_000;
/// The longest time between two turns of those that wait for no state.
const MAX_INTERVAL_US: u64 = 6_000_000;

/// What an ambush waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetedFault {
    /// A received snapshot is to be written: the member stops in the midst of it.
    Install,
    /// The same: a client opens a watch right then.
    WatchAtInstall,
    /// A member begins to save a snapshot: it stops soon.
    Saving,
    /// Two sets of voters count: a member stops, or the network breaks.
    Joint,
    /// A learner is to get a vote: the network breaks.
    Promotion,
    /// A member is to leave: it is cut off.
    Removal,
    /// Several entries are to be written at once: the member stops in the midst of it.
    Batch,
    /// A member that cannot hear the leader, which hears it: its clients write.
    OneWayWrites,
    /// The leader's disk is full for a while.
    LeaderDisk,
    /// A clock is set back.
    Clock,
}

const ALL: [TargetedFault; 10] = [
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

/// Those of one seed.
#[derive(Debug)]
pub(crate) struct TargetedFaults {
    prng: Prng,
    enabled: Vec<TargetedFault>,
}

impl TargetedFaults {
    pub(crate) fn random(seed: u64, disabled: bool) -> TargetedFaults {
        let mut prng = Prng::new(seed, "ambushes");
        let enabled = ALL.into_iter().filter(|_| !disabled && prng.below(4) == 0);
        TargetedFaults {
            enabled: enabled.collect(),
            prng,
        }
    }

    /// Whether one strikes now that its state has come.
    fn should_inject(&mut self, fault: TargetedFault) -> bool {
        self.enabled.contains(&fault) && self.prng.chance(PROBABILITY_SCALE / 3)
    }
}

impl World {
    pub(crate) fn schedule_targeted_faults(&mut self) {
        let delay = self.targeted_faults.prng.below(MAX_INTERVAL_US);
        if !self.targeted_faults.enabled.is_empty() {
            self.schedule(delay, 0, SimEvent::TargetedFault);
        }
    }

    fn should_inject(&mut self, fault: TargetedFault) -> bool {
        !self.faults_stopped && self.targeted_faults.should_inject(fault)
    }

    /// The turn of those that wait for no state.
    pub(crate) fn inject_periodic_faults(&mut self) {
        if self.faults_stopped {
            return;
        }
        self.schedule_targeted_faults();
        let up: Vec<usize> = (0..self.members.len())
            .filter(|at| self.members[*at].is_up())
            .collect();
        if let Some(at) = self.targeted_faults.prng.pick(&up)
            && self.should_inject(TargetedFault::Clock)
        {
            let back = self.targeted_faults.prng.below(MAX_CLOCK_REWIND_MS);
            let member = &mut self.members[at];
            member.clock.set_back(back);
            let duration = member.clock.to_sim_us(back);
            member.clock_behind_until = member.clock_behind_until.max(self.now) + duration;
            self.count("clock set back");
        }
        let leader = (0..self.members.len()).find(|at| self.is_leader(*at));
        if let Some(at) = leader
            && self.should_inject(TargetedFault::LeaderDisk)
        {
            self.count("disk full at a leader");
            self.members[at].disk.set_full(true);
            let duration = self.targeted_faults.prng.long_tailed(PARTITION_US);
            self.schedule(duration, at, SimEvent::FullDiskEnds);
        }
    }

    /// The network breaks.
    pub(crate) fn inject_on_network_fault(&mut self) {
        let Some(leader) = (0..self.members.len()).find(|at| self.is_leader(*at)) else {
            return;
        };
        let leader = self.members[leader].id;
        let target = self.members.iter().position(|member| {
            self.network.blocks(leader, member.id) && !self.network.blocks(member.id, leader)
        });
        let enabled = !self.faults_stopped
            && self
                .targeted_faults
                .enabled
                .contains(&TargetedFault::OneWayWrites);
        let Some(at) = target.filter(|_| enabled) else {
            return;
        };
        for _ in 0..ONE_WAY_WRITES {
            let id = self.workload.plain_write(self.members[at].id, self.now);
            let delay = self.targeted_faults.prng.below(ONE_WAY_WRITE_DELAY_US);
            self.schedule(delay, at, SimEvent::Request { id });
        }
    }

    /// Entries are handed out to be written.
    pub(crate) fn inject_on_batch(&mut self, at: usize, entries: usize) {
        let due = entries > 1 && self.targeted_faults.enabled.contains(&TargetedFault::Batch);
        if due && !self.faults_stopped && self.targeted_faults.prng.below(TORN_BATCH_ONE_IN) == 0 {
            self.members[at].crash_on_write = true;
        }
    }

    /// A received snapshot is handed out to be written.
    pub(crate) fn inject_on_snapshot_install(&mut self, at: usize) {
        if self.should_inject(TargetedFault::Install) {
            self.members[at].crash_on_write = true;
        }
        if !self.reduction.no_watches && self.should_inject(TargetedFault::WatchAtInstall) {
            self.schedule(0, at, SimEvent::OpenWatch);
        }
    }

    /// A snapshot is handed out to be saved.
    pub(crate) fn inject_on_snapshot_save(&mut self, at: usize) {
        if self.should_inject(TargetedFault::Saving) {
            self.members[at].crash_countdown =
                Some(self.targeted_faults.prng.below(MAX_EFFECTS_BEFORE_CRASH));
        }
    }

    /// A member has another membership now.
    pub(crate) fn inject_on_membership_change(&mut self, at: usize) {
        let replica = self.members[at].replica.as_ref();
        if !replica.is_some_and(|replica| replica.membership().is_joint())
            || !self.should_inject(TargetedFault::Joint)
        {
            return;
        }
        if self.targeted_faults.prng.coin() {
            self.members[at].crash_countdown =
                Some(self.targeted_faults.prng.below(MAX_EFFECTS_BEFORE_CRASH));
        } else {
            self.inject_network_fault(Fault::Partition);
        }
    }

    /// A change is asked for.
    pub(crate) fn inject_on_change_request(&mut self, change: &Change) {
        match change {
            Change::Promote { .. } | Change::Replace { .. } => {
                if self.should_inject(TargetedFault::Promotion) {
                    let fault = self
                        .targeted_faults
                        .prng
                        .pick(&[Fault::OneWay, Fault::Storm, Fault::Clog]);
                    self.inject_network_fault(fault.unwrap_or(Fault::Storm));
                }
            }
            Change::Remove { id } => {
                if self.should_inject(TargetedFault::Removal) {
                    self.isolate(*id);
                }
            }
            Change::AddLearner(_) | Change::Update(_) => {}
        }
    }
}
