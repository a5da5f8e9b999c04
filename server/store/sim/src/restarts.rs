//! Member lifecycle: starting from disk, and crashing.

use crate::invariants::{CheckResult, Invariant, Violation};
use crate::member::Clock;
use crate::model::clear_membership;
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::sim_fs::{CrashMode, DiskError};
use crate::world::{SimEvent, World};
use berth_replica::{Replica, ReplicaConfig};

/// Typical downtime of a crashed member.
const TYPICAL_DOWNTIME_US: u64 = 600_000;

impl World {
    /// Starts every member that is down, including those whose addition to the cluster has an unknown outcome.
    pub(crate) fn start_all_members(&mut self) -> CheckResult {
        for at in 0..self.members.len() {
            if self.members[at].may_start() {
                self.start_member(at)?;
            }
        }
        Ok(())
    }

    pub(crate) fn start_member(&mut self, at: usize) -> CheckResult {
        let initial = self.members.iter().filter(|member| member.is_initial);
        let voters = initial.map(|member| member.id).collect();
        let incarnation = self.schedule_prng.next_u64();
        let member = &mut self.members[at];
        member.generation += 1;
        let generation = member.generation;
        self.trace.record(self.now, "start", &[member.id, generation]);
        let broken = |detail: String| Violation {
            invariant: Invariant::Recovery,
            detail,
        };
        let mut prng = Prng::new(self.seed, &format!("recovery {} {generation}", member.id));
        let power_loss = !self.faults_stopped && prng.chance(self.faults.recovery_cut);
        let recovered = member.disk.recover(&mut prng, power_loss);
        if member.disk.take_corruption_detected() {
            self.record_coverage("damage refused");
        }
        let recovered = match recovered {
            Ok(recovered) => recovered,
            Err(DiskError::PowerLoss | DiskError::Io | DiskError::NoSpace) if !self.faults_stopped => {
                self.on_start_failure(at, &mut prng);
                return Ok(());
            }
            Err(error) => return Err(broken(format!("member {}: {error}", self.members[at].id))),
        };
        let member = &mut self.members[at];
        let config = ReplicaConfig {
            id: member.id,
            voters: if member.is_initial { voters } else { Vec::new() },
            incarnation,
            seed: self.seed,
            limits: self.limits.clone(),
        };
        let replica =
            Replica::new(config, recovered).map_err(|error| broken(format!("member {}: {error}", member.id)))?;
        self.oracle.check_restart(&replica.status())?;
        member.log = member.disk.synced_log().clone();
        member.clock = Clock::random(&mut self.clock_prng, self.faults.drift_ppm, self.now);
        member.replica = Some(replica);
        member.expiry_paused = false;
        let period = member.clock.to_sim_us(self.limits.tick_ms);
        let first = self.schedule_prng.below(period);
        self.schedule(first, at, SimEvent::Tick { generation });
        self.flush(at, generation)
    }

    /// Handles a power or disk failure during recovery.
    fn on_start_failure(&mut self, at: usize, prng: &mut Prng) {
        let member = &mut self.members[at];
        let (id, generation) = (member.id, member.generation);
        let mode = CrashMode::random(prng);
        member.disk.crash(prng, mode);
        self.record_torn_write_coverage(at);
        let delay = prng.long_tailed_duration(TYPICAL_DOWNTIME_US);
        self.trace.record(self.now, "start fails", &[id, generation]);
        self.record_coverage("recoveries cut");
        self.schedule(delay, at, SimEvent::Start { generation });
    }

    /// Crashes a member immediately.
    pub(crate) fn crash_member(&mut self, at: usize) {
        if !self.members[at].is_up() {
            return;
        }
        self.record_crash_coverage(at);
        let member = &mut self.members[at];
        member.replica = None;
        member.crash_countdown = None;
        member.crash_on_write = false;
        member.flush_due = false;
        member.paused_until = 0;
        member.reported_unreachable.clear();
        let (id, generation) = (member.id, member.generation);
        let mut prng = Prng::new(self.seed, &format!("crash {id} {generation}"));
        let mode = CrashMode::random(&mut prng);
        member.disk.crash(&mut prng, mode);
        self.record_torn_write_coverage(at);
        let member = &mut self.members[at];
        member.leadership_at_proposal.clear();
        let pending = std::mem::take(&mut member.pending);
        self.workload.on_member_crash(id, &pending);
        self.watches.on_member_crash(id);
        self.drop_pending_changes(id);
        match self.plant {
            Some(PlantedBug::HardStateLost) => self.members[at].disk.lose_hard_state(),
            Some(PlantedBug::EntriesLost) => self.members[at].disk.lose_entries(3),
            Some(PlantedBug::RemovedRestarts) if self.oracle.has_stopped_after_removal(id) => {
                self.members[at].disk.modify_snapshot_metas(clear_membership)
            }
            Some(PlantedBug::RosterLost) => self.members[at].disk.modify_snapshot_metas(clear_membership),
            Some(PlantedBug::LevelLost) => self.members[at].disk.modify_snapshot_metas(|mark| mark.level = 0),
            Some(PlantedBug::IdReused) if self.plant_prng.flip_coin() => self.members[at].disk.wipe(),
            Some(_) | None => {}
        }
        self.trace.record(self.now, "crash", &[id, generation]);
        self.record_coverage("crashes");
        self.broadcast_peer_down(at);
        if !self.faults_stopped {
            let delay = prng.long_tailed_duration(TYPICAL_DOWNTIME_US);
            self.schedule(delay, at, SimEvent::Start { generation });
        }
    }
}
