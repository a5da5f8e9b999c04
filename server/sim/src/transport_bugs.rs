//! Planted bugs in the peer transport.

use crate::plant::PlantedBug;
use crate::world::World;
use berth_replica::{Message, MessageType};

impl World {
    /// Returns a corrupted version of an outgoing message if a planted bug applies.
    pub(crate) fn corrupt_outgoing(&self, message: &Message) -> Option<Message> {
        let refused = message.get_msg_type() == MessageType::MsgRequestVoteResponse && message.reject;
        (refused && self.is_bug_planted(PlantedBug::VoteGivenTwice)).then(|| Message {
            reject: false,
            ..message.clone()
        })
    }

    /// Applies planted bugs to an incoming message; `None` drops it.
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

    /// Whether a planted bug keeps entries from reaching this member.
    pub(crate) fn are_entries_withheld_from(&self, id: u64) -> bool {
        self.faults_stopped
            && self.is_bug_planted(PlantedBug::MemberHidden)
            && self.members.last().is_some_and(|last| last.id == id)
    }
}
