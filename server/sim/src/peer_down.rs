//! What members hear when the process of another one ends: its host closes the connections and refuses new ones. Some hear it of
//! a leader that lives. The draws are of its own: a seed without this is what it would be if there were none.

use crate::prng::Prng;
use crate::world::{SimEvent, World};

/// A member hears it within this time.
const MAX_DETECTION_DELAY_US: u64 = 20_000;
/// The longest time between two false alarms.
const MAX_FALSE_ALARM_INTERVAL_US: u64 = 4_000_000;

/// Who hears what in one seed.
#[derive(Debug)]
pub(crate) struct PeerDownReports {
    prng: Prng,
    /// Ends are heard of. Otherwise all hosts fall silent.
    enabled: bool,
    /// Leaders that live are taken for gone.
    false_alarms: bool,
}

impl PeerDownReports {
    pub(crate) fn random(seed: u64, disabled: bool) -> PeerDownReports {
        let mut prng = Prng::new(seed, "endings");
        PeerDownReports {
            enabled: !disabled && prng.below(4) > 0,
            false_alarms: !disabled && prng.coin(),
            prng,
        }
    }
}

impl World {
    /// A member has stopped: the others hear so, but for those whose links are cut.
    pub(crate) fn broadcast_peer_down(&mut self, at: usize) {
        let peer = self.members[at].id;
        for other in (0..self.members.len()).filter(|other| *other != at) {
            let id = self.members[other].id;
            let reached = !self.network.blocks(peer, id) && !self.network.blocks(id, peer);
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

    /// Some members, or all, take the leader for gone.
    pub(crate) fn false_alarm(&mut self) {
        if self.faults_stopped {
            return;
        }
        self.schedule_false_alarm();
        let Some(leader) = (0..self.members.len()).find(|at| self.is_leader(*at)) else {
            return;
        };
        self.count("living leader taken for gone");
        let all = self.peer_down.prng.below(4) == 0;
        for other in (0..self.members.len()).filter(|other| *other != leader) {
            if all || self.peer_down.prng.coin() {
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

    /// A member looks after itself again when it asked for that.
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
