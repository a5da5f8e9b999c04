//! Simulates peer-down reports: when a member's process dies, its host closes connections and refuses new
//! ones. Also generates false reports about a live leader. Uses a separate PRNG, so seeds without these
//! reports are unaffected.

use crate::prng::Prng;
use crate::world::{SimEvent, World};

/// Maximum delay until a member detects that a peer is down.
const MAX_DETECTION_DELAY_US: u64 = 20_000;
/// Maximum interval between false reports that the leader is down.
const MAX_FALSE_ALARM_INTERVAL_US: u64 = 4_000_000;

/// Whether and how members are notified of a peer's crash in one simulation run.
#[derive(Debug)]
pub(crate) struct PeerDownReports {
    prng: Prng,
    /// Whether crashes are reported to peers; otherwise a crashed host just stops responding.
    enabled: bool,
    /// Whether live leaders are falsely reported as down.
    false_alarms: bool,
}

impl PeerDownReports {
    pub(crate) fn random(seed: u64, disabled: bool) -> PeerDownReports {
        let mut prng = Prng::new(seed, "endings");
        PeerDownReports {
            enabled: !disabled && prng.below(4) > 0,
            false_alarms: !disabled && prng.flip_coin(),
            prng,
        }
    }
}

impl World {
    /// Reports a member's crash to all peers that are not partitioned from it.
    pub(crate) fn broadcast_peer_down(&mut self, at: usize) {
        let peer = self.members[at].id;
        for other in (0..self.members.len()).filter(|other| *other != at) {
            let id = self.members[other].id;
            let reached = !self.network.is_link_blocked(peer, id) && !self.network.is_link_blocked(id, peer);
            if self.peer_down.enabled && reached {
                self.schedule_peer_down(other, peer);
            }
        }
    }

    pub(crate) fn schedule_false_alarm(&mut self) {
        if self.peer_down.false_alarms {
            let delay = self.peer_down.prng.below(MAX_FALSE_ALARM_INTERVAL_US);
            self.schedule(delay, 0, SimEvent::FalseAlarm);
        }
    }

    /// Falsely reports the leader as down to some or all members.
    pub(crate) fn report_live_leader_down(&mut self) {
        if self.faults_stopped {
            return;
        }
        self.schedule_false_alarm();
        let Some(leader) = (0..self.members.len()).find(|at| self.is_leader(*at)) else {
            return;
        };
        self.record_coverage("live leader reported as down");
        let all = self.peer_down.prng.below(4) == 0;
        for other in (0..self.members.len()).filter(|other| *other != leader) {
            if all || self.peer_down.prng.flip_coin() {
                self.schedule_peer_down(other, self.members[leader].id);
            }
        }
    }

    fn schedule_peer_down(&mut self, at: usize, peer: u64) {
        let (generation, delay) = (
            self.members[at].generation,
            self.peer_down.prng.below(MAX_DETECTION_DELAY_US),
        );
        self.schedule(delay, at, SimEvent::PeerDown { generation, peer });
    }

    /// Schedules a timer event for the time given by the replica's `next_wakeup`, if any.
    pub(crate) fn schedule_wakeup(&mut self, at: usize) {
        let member = &self.members[at];
        let due = member.replica.as_ref().and_then(|replica| replica.next_wakeup());
        if let Some(due) = due {
            let left = due.saturating_sub(member.clock.millis(self.now)).max(1);
            let (generation, delay) = (member.generation, member.clock.to_sim_us(left));
            self.schedule(delay, at, SimEvent::Wake { generation });
        }
    }
}
