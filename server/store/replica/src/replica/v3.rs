//! Renewal and expiry of v3 leases in the replica.

use super::{INTERNAL_PROPOSAL_SEQUENCE, Replica};
use crate::entry::{self, ProposalId};
use crate::leases;
use berth_store::{Caller, Command, Kind, V3Command, V3Write};
use raft::eraftpb::{Entry, Message, MessageType};

impl Replica {
    /// Sends one Raft ReadIndex request on behalf of all queued linearizable reads.
    pub(super) fn send_read_index_request(&mut self) {
        let Some((context, queries)) = self.reads.start_round() else {
            return;
        };
        let parts = [context, queries].into_iter().filter(|data| !data.is_empty());
        let entry = |data: Vec<u8>| Entry {
            data: data.into(),
            ..Entry::default()
        };
        let mut round = Message {
            entries: parts.map(entry).collect(),
            ..Message::default()
        };
        round.set_msg_type(MessageType::MsgReadIndex);
        self.step_read_index(round);
    }

    /// Passes a local or forwarded `MsgReadIndex` to Raft. The leader first executes any lease renewals and
    /// TTL queries in the message, and Raft's response carries the resulting TTLs back.
    pub(super) fn step_read_index(&mut self, mut round: Message) {
        self.sync_leadership();
        if self.leader_term.is_some()
            && let [context, queries] = round.entries.as_mut_slice()
        {
            let Some(ttls) = self.leases.handle_queries(&queries.data) else {
                return self.leases.defer_read_index(round);
            };
            if round.from == 0 {
                self.reads.set_ttls(&context.data, leases::decode_ttls(&ttls));
            }
            queries.data = ttls.into();
        }
        self.consensus.step(round);
    }

    /// Extracts any lease TTLs from the leader's `MsgReadIndexResp`, then passes the message to Raft.
    pub(super) fn step_read_index_response(&mut self, mut response: Message) {
        if let [context, ttls] = response.entries.as_slice() {
            self.reads.set_ttls(&context.data, leases::decode_ttls(&ttls.data));
        }
        response.entries.truncate(1);
        self.consensus.step(response);
    }

    /// Proposes the expiry of overdue leases; returns true if it did.
    pub(super) fn propose_lease_expiry(&mut self) -> bool {
        if self.leader_term.is_none() || self.paused_cluster_time().is_some() {
            return false;
        }
        let due = self.leases.start_expiry();
        if due.is_empty() {
            return false;
        }
        let command = self.with_cluster_time(Command::from(Kind::V3(V3Command {
            caller: Caller::Cluster,
            write: V3Write::Expire(due),
        })));
        let origin = ProposalId {
            incarnation: self.config.incarnation,
            sequence: INTERNAL_PROPOSAL_SEQUENCE,
        };
        let proposed = self.consensus.propose(vec![entry::encode(origin, &command)]);
        if proposed.is_err() {
            // Undo the pending expiry. The result can be ignored: no ReadIndex request has been deferred for it yet.
            drop(self.leases.finish_expiry());
        }
        proposed.is_ok()
    }

    /// Updates lease deadlines after applying a v3 command from an entry of `term`.
    pub(super) fn sync_lease_deadlines(&mut self, write: &V3Write, term: u64) {
        self.sync_leadership();
        let Some(leader_term) = self.leader_term else {
            return;
        };
        match write {
            V3Write::Grant { id, .. } | V3Write::Revoke(id) => self.leases.sync_lease(*id, &self.store),
            V3Write::Expire(expired) => {
                expired
                    .iter()
                    .for_each(|(id, _)| self.leases.sync_lease(*id, &self.store));
                // Resume the deferred ReadIndex requests only if this leader proposed the lease expiry: they
                // are not waiting for a previous leader's proposal.
                if term == leader_term {
                    self.released_rounds.append(&mut self.leases.finish_expiry());
                }
            }
            V3Write::Txn(_)
            | V3Write::LimitedTxn { .. }
            | V3Write::SetTokenKey(_)
            | V3Write::Compact(_)
            | V3Write::MarkManualLearner(_)
            | V3Write::Users(_) => {}
        }
    }

    /// Processes the `MsgReadIndex` messages that were waiting for a lease expiry to be applied. Returns true
    /// if there were any.
    pub(super) fn resume_deferred_reads(&mut self) -> bool {
        let rounds = std::mem::take(&mut self.released_rounds);
        let any = !rounds.is_empty();
        rounds.into_iter().for_each(|round| self.step_read_index(round));
        any
    }
}
