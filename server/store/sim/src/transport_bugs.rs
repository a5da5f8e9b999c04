//! Bugs deliberately injected into the peer transport, to check that the simulator detects them.

use crate::plant::PlantedBug;
use crate::world::World;
use berth_replica::{Message, MessageType};

impl World {
    /// Returns a corrupted copy of an outgoing Raft message if the run's injected bug affects it.
    pub(crate) fn corrupt_outgoing(&self, message: &Message) -> Option<Message> {
        let refused = message.get_msg_type() == MessageType::MsgRequestVoteResponse && message.reject;
        (refused && self.is_bug_planted(PlantedBug::VoteGivenTwice)).then(|| Message {
            reject: false,
            ..message.clone()
        })
    }

    /// Applies the run's injected bug to an incoming Raft message. Returns `None` if the bug drops the message.
    pub(crate) fn corrupt_incoming(&self, mut message: Message) -> Option<Message> {
        if self.plant.is_none() {
            return Some(message);
        }
        let kind = message.get_msg_type();
        let vote = kind == MessageType::MsgRequestVoteResponse;
        if vote && self.is_bug_planted(PlantedBug::RefusalTakenForVote) {
            message.reject = false;
        }
        (!vote || !self.is_bug_planted(PlantedBug::VotesLost)).then_some(message)
    }

    /// Whether the run's injected bug prevents log entries from reaching member `id`.
    pub(crate) fn are_entries_withheld_from(&self, id: u64) -> bool {
        self.faults_stopped
            && self.is_bug_planted(PlantedBug::MemberHidden)
            && self.members.last().is_some_and(|last| last.id == id)
    }
}
