//! The lives of a member: its start from what its disk holds, and its sudden end.

use crate::invariants::{Checked, Invariant, Violation};
use crate::member::Clock;
use crate::model::without_roster;
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::sim_fs::{CrashLeaves, DiskError};
use crate::world::{SimEvent, World};
use berth_replica::{Replica, ReplicaConfig};

/// A member is down about this long.
const RESTART_US: u64 = 600_000;

impl World {
    /// Starts every member that is down and belongs to the cluster, or may do so.
    pub(crate) fn start_all(&mut self) -> Checked {
        for at in 0..self.members.len() {
            if self.members[at].may_start() {
                self.start(at)?;
            }
        }
        Ok(())
    }

    pub(crate) fn start(&mut self, at: usize) -> Checked {
        let founders = self.members.iter().filter(|member| member.founder);
        let voters = founders.map(|member| member.id).collect();
        let incarnation = self.schedule_prng.draw();
        let member = &mut self.members[at];
        member.life += 1;
        let life = member.life;
        self.trace.note(self.now, "start", &[member.id, life]);
        let broken = |detail: String| Violation {
            invariant: Invariant::Recovery,
            detail,
        };
        let mut prng = Prng::new(self.seed, &format!("recovery {} {life}", member.id));
        let cut = !self.is_calm && prng.chance(self.faults.recovery_cut);
        let recovered = member.disk.recover(&mut prng, cut);
        if member.disk.take_refusal() {
            self.count("damage refused");
        }
        let recovered = match recovered {
            Ok(recovered) => recovered,
            Err(DiskError::Cut | DiskError::Io | DiskError::NoRoom) if !self.is_calm => {
                self.start_fails(at, &mut prng);
                return Ok(());
            }
            Err(error) => return Err(broken(format!("member {}: {error}", self.members[at].id))),
        };
        let member = &mut self.members[at];
        let config = ReplicaConfig {
            id: member.id,
            voters: if member.founder { voters } else { Vec::new() },
            incarnation,
            seed: self.seed,
            limits: self.limits.clone(),
        };
        let replica = Replica::new(config, recovered)
            .map_err(|error| broken(format!("member {}: {error}", member.id)))?;
        self.oracle.started(&replica.status())?;
        member.log = member.disk.synced().clone();
        member.clock = Clock::draw(&mut self.clock_prng, self.faults.drift_ppm, self.now);
        member.replica = Some(replica);
        member.holds_time = false;
        let period = member.clock.true_us(self.limits.tick_ms);
        let first = self.schedule_prng.below(period);
        self.schedule(first, at, SimEvent::Tick { life });
        self.flush(at, life)
    }

    /// The power goes, or the disk fails, before a member is up again.
    fn start_fails(&mut self, at: usize, prng: &mut Prng) {
        let member = &mut self.members[at];
        let (id, life) = (member.id, member.life);
        let leaves = CrashLeaves::draw(prng);
        member.disk.crash(prng, leaves);
        self.sight_tears(at);
        let rest = prng.long_tailed(RESTART_US);
        self.trace.note(self.now, "start fails", &[id, life]);
        self.count("recoveries cut");
        self.schedule(rest, at, SimEvent::Start { life });
    }

    /// A member stops at this very moment.
    pub(crate) fn crash(&mut self, at: usize) {
        if !self.members[at].is_up() {
            return;
        }
        self.sight_crash(at);
        let member = &mut self.members[at];
        member.replica = None;
        member.fuse = None;
        member.ends_in_write = false;
        member.flush_due = false;
        member.paused_until = 0;
        member.reported_unreachable.clear();
        let (id, life) = (member.id, member.life);
        let mut prng = Prng::new(self.seed, &format!("crash {id} {life}"));
        let leaves = CrashLeaves::draw(&mut prng);
        member.disk.crash(&mut prng, leaves);
        self.sight_tears(at);
        let member = &mut self.members[at];
        member.taken_under.clear();
        let taken = std::mem::take(&mut member.taken);
        self.workload.crash(id, &taken);
        self.watches.crash(id);
        self.forget_changes(id);
        match self.plant {
            Some(PlantedBug::HardStateLost) => self.members[at].disk.lose_hard_state(),
            Some(PlantedBug::EntriesLost) => self.members[at].disk.lose_entries(3),
            Some(PlantedBug::RemovedRestarts) if self.oracle.has_ended(id) => {
                self.members[at].disk.change_marks(without_roster)
            }
            Some(PlantedBug::RosterLost) => self.members[at].disk.change_marks(without_roster),
            Some(PlantedBug::LevelLost) => self.members[at].disk.change_marks(|mark| mark.level = 0),
            Some(PlantedBug::IdReused) if self.plant_prng.coin() => self.members[at].disk.wipe(),
            Some(_) | None => {}
        }
        self.trace.note(self.now, "crash", &[id, life]);
        self.count("crashes");
        self.tell_of_end(at);
        if !self.is_calm {
            let rest = prng.long_tailed(RESTART_US);
            self.schedule(rest, at, SimEvent::Start { life });
        }
    }
}
