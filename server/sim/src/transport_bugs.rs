//! Planted bugs on the way between two members.

use crate::plant::PlantedBug;
use crate::world::World;
use berth_replica::{Message, MessageType};

impl World {
    /// A message as it leaves its member, where that is not what the member meant.
    pub(crate) fn corrupt_outgoing(&self, message: &Message) -> Option<Message> {
        let refused = message.get_msg_type() == MessageType::MsgRequestVoteResponse && message.reject;
        (refused && self.planted(PlantedBug::VoteGivenTwice)).then(|| Message {
            reject: false,
            ..message.clone()
        })
    }

    /// A message as its receiver takes it; none if it does not arrive.
    pub(crate) fn corrupt_incoming(&self, mut message: Message) -> Option<Message> {
        if self.plant.is_none() {
            return Some(message);
        }
        let kind = message.get_msg_type();
        let vote = kind == MessageType::MsgRequestVoteResponse;
        if vote && self.planted(PlantedBug::RefusalTakenForVote) {
            message.reject = false;
        }
        (!vote || !self.planted(PlantedBug::VotesLost)).then_some(message)
    }

    /// Entries do not reach this member any more.
    pub(crate) fn is_hidden(&self, id: u64) -> bool {
        self.faults_stopped
            && self.planted(PlantedBug::MemberHidden)
            && self.members.last().is_some_and(|last| last.id == id)
    }
}
