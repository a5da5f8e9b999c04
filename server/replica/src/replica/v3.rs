//! What a replica does for the v3 API beside applying its commands: renewals and ends of leases.

use super::{INTERNAL, Replica};
use crate::entry::{self, Origin};
use crate::leases;
use berth_store::{Caller, Command, Kind, V3Command, V3Write};
use raft::eraftpb::{Entry, Message, MessageType};

impl Replica {
    /// Begins a round for all reads that have none.
    pub(super) fn ask_round(&mut self) {
        let Some((context, questions)) = self.reads.ask() else {
            return;
        };
        let parts = [context, questions].into_iter().filter(|data| !data.is_empty());
        let entry = |data: Vec<u8>| Entry {
            data: data.into(),
            ..Entry::default()
        };
        let mut round = Message {
            entries: parts.map(entry).collect(),
            ..Message::default()
        };
        round.set_msg_type(MessageType::MsgReadIndex);
        self.step_round(round);
    }

    /// Steps a round, this member's own or another's. A leader first answers its questions about leases, and Raft sends the
    /// answers back with its confirmation.
    pub(super) fn step_round(&mut self, mut round: Message) {
        self.observe_office();
        if self.office.is_some()
            && let [context, questions] = round.entries.as_mut_slice()
        {
            let Some(answers) = self.leases.answer(&questions.data) else {
                return self.leases.hold(round);
            };
            if round.from == 0 {
                self.reads.answer(&context.data, leases::answers(&answers));
            }
            questions.data = answers.into();
        }
        self.consensus.step(round);
    }

    /// Steps the leader's confirmation of a round.
    pub(super) fn step_confirmation(&mut self, mut confirmation: Message) {
        if let [context, answers] = confirmation.entries.as_slice() {
            self.reads.answer(&context.data, leases::answers(&answers.data));
        }
        confirmation.entries.truncate(1);
        self.consensus.step(confirmation);
    }

    /// Proposes the end of leases whose time is over; true if there is something new to do.
    pub(super) fn propose_lease_ends(&mut self) -> bool {
        if self.office.is_none() || self.held_time().is_some() {
            return false;
        }
        let due = self.leases.due();
        if due.is_empty() {
            return false;
        }
        let command = self.stamped(Command::from(Kind::V3(V3Command {
            caller: Caller::Cluster,
            write: V3Write::Expire(due),
        })));
        let origin = Origin {
            incarnation: self.config.incarnation,
            sequence: INTERNAL,
        };
        let proposed = self.consensus.propose(vec![entry::encode(origin, &command)]);
        if proposed.is_err() {
            // None has come since the leases counted as ending.
            drop(self.leases.ended());
        }
        proposed.is_ok()
    }

    /// A command of v3 was applied, from an entry of this term.
    pub(super) fn follow_leases(&mut self, write: &V3Write, term: u64) {
        self.observe_office();
        let Some(office) = self.office else { return };
        match write {
            V3Write::Grant { id, .. } | V3Write::Revoke(id) => self.leases.follow(*id, &self.store),
            V3Write::Expire(ended) => {
                ended
                    .iter()
                    .for_each(|(id, _)| self.leases.follow(*id, &self.store));
                // An end that an earlier leader proposed is not the one that rounds wait for.
                if term == office {
                    self.released.append(&mut self.leases.ended());
                }
            }
            V3Write::Txn(_)
            | V3Write::LimitedTxn { .. }
            | V3Write::SetTokenKey(_)
            | V3Write::Compact(_)
            | V3Write::HoldLearner(_)
            | V3Write::Users(_) => {}
        }
    }

    /// Steps the rounds that waited for an end; true if there were any.
    pub(super) fn release_rounds(&mut self) -> bool {
        let rounds = std::mem::take(&mut self.released);
        let any = !rounds.is_empty();
        rounds.into_iter().for_each(|round| self.step_round(round));
        any
    }
}
