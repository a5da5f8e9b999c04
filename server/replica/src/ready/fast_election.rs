//! A leader whose process is gone: its followers look for the next one at once, not after the time-out of a silent leader.
//!
//! Each voter has turns of its own, so that two hardly stand at the same time, and stands by pre-votes only: a member that takes
//! a living leader for gone is refused by all that still hear it.

use crate::election;
use crate::input::Millis;
use crate::ready::Consensus;
use raft::StateRole;

/// From the news to the first turn. The others hear it at about the same time; who has not yet holds on to the old leader.
const FIRST_CAMPAIGN_DELAY_MS: Millis = 20;
/// One turn: an election takes less between members that are well. Where one has come to nothing, turns take twice as long.
const CAMPAIGN_SLOT_MS: Millis = 50;
/// Each stands so often at most. Then the usual time-outs count, which none of this changes.
const MAX_CAMPAIGNS: u32 = 5;

/// The office of a leader that is gone.
pub(super) struct FastElection {
    term: u64,
    /// This member's place among those that may stand, and how many they are.
    rank: u64,
    voters: u64,
    /// How long a turn takes.
    slot_ms: Millis,
    /// This member's next turn, and how many are left.
    next_campaign_at: Millis,
    attempts_left: u32,
}

impl Consensus {
    /// The process of another member is gone. If it led, nobody does now.
    pub(crate) fn on_peer_down(&mut self, peer: u64, now: Millis) {
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower || raft.leader_id != peer || peer == 0 {
            return;
        }
        // Without a leader Raft grants pre-votes at once.
        raft.leader_id = 0;
        let voters = raft.prs().conf().voters().ids();
        let others: Vec<u64> = voters.iter().filter(|id| *id != peer).collect();
        let rank = election::campaign_rank(raft.id, raft.term, &others);
        self.fast_election = rank.map(|rank| FastElection {
            term: raft.term,
            rank,
            voters: others.len() as u64,
            slot_ms: CAMPAIGN_SLOT_MS,
            next_campaign_at: now + FIRST_CAMPAIGN_DELAY_MS + rank * CAMPAIGN_SLOT_MS,
            attempts_left: MAX_CAMPAIGNS,
        });
    }

    /// When this member stands for election next without being asked by anything else.
    pub(crate) fn next_campaign_at(&self) -> Option<Millis> {
        self.fast_election
            .as_ref()
            .map(|schedule| schedule.next_campaign_at)
    }

    /// Stands for election if the office is still free and it is this member's turn.
    pub(crate) fn campaign_if_due(&mut self, now: Millis) {
        let raft = &self.node.raft;
        let (term, has_leader) = (raft.term, raft.leader_id != 0);
        let Some(mut schedule) = self
            .fast_election
            .take()
            .filter(|schedule| !has_leader && schedule.attempts_left > 0)
        else {
            return;
        };
        if schedule.term != term {
            // Somebody stands in earnest: there is time to win, and only then another turn.
            schedule.term = term;
            schedule.slot_ms *= 2;
            schedule.next_campaign_at = now + (schedule.voters + schedule.rank) * schedule.slot_ms;
        } else if schedule.next_campaign_at <= now {
            schedule.next_campaign_at = now + schedule.voters * schedule.slot_ms;
            schedule.attempts_left -= 1;
            if self.may_campaign()
                && self.node.raft.promotable()
                && let Err(error) = self.node.campaign()
            {
                tracing::debug!(%error, "no campaign");
            }
            self.pin_election_timeout();
        }
        self.fast_election = Some(schedule);
    }
}
