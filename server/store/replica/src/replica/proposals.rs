//! Proposing writes, both local and forwarded by peers.

use super::{INTERNAL_PROPOSAL_SEQUENCE, Replica};
use crate::codec::MAX_ENTRY_BYTES;
use crate::entry::{self, ProposalId};
use crate::error::ReplyError;
use crate::input::RequestId;
use berth_store::Command;
use raft::eraftpb::Entry;

/// Maximum entries per proposal message (see also [`MAX_BATCH_BYTES`]). Raft accepts or rejects a message as a whole.
const MAX_BATCH_ENTRIES: usize = 256;
/// Maximum bytes per proposal message, unless a single entry is larger. A forwarded message must fit within
/// the peer port's size limit.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Upper estimate of the bytes that an entry's fields add to its command.
const ENTRY_OVERHEAD: usize = 64;

impl Replica {
    pub(super) fn propose(&mut self, id: RequestId, command: Command) {
        if self.is_removed() {
            return self.reply_to_proposal(id, Err(ReplyError::NoLeader));
        }
        if self.pending.len() >= self.config.limits.max_pending {
            return self.reply_to_proposal(id, Err(ReplyError::Overloaded));
        }
        let command = self.with_cluster_time(command);
        let deadline = self.now + self.config.limits.request_timeout_ms;
        let sequence = self.pending.add(id, deadline);
        let entry = entry::encode(
            ProposalId {
                incarnation: self.config.incarnation,
                sequence,
            },
            &command,
        );
        if entry.data.len() > MAX_ENTRY_BYTES - ENTRY_OVERHEAD {
            self.pending.remove(sequence);
            return self.reply_to_proposal(id, Err(ReplyError::TooLarge));
        }
        self.batch.push(entry);
    }

    /// Accepts proposals forwarded by a peer and stamps them with the leader's cluster time.
    pub(super) fn handle_forwarded(&mut self, entries: Vec<Entry>) {
        self.sync_leadership();
        for entry in entries {
            let Ok((origin, command)) = entry::decode(&entry) else {
                continue;
            };
            if origin.incarnation != self.config.incarnation && self.forwards.accept(origin) {
                let command = self.with_cluster_time(command);
                self.batch.push(entry::encode(origin, &command));
            }
        }
    }

    pub(super) fn repropose(&mut self, entries: Vec<Entry>) {
        self.sync_leadership();
        for entry in entries {
            let Ok((origin, command)) = entry::decode(&entry) else {
                continue;
            };
            let is_wanted = match self.own_proposal_sequence(&entry) {
                Some(sequence) => self.pending.contains(sequence),
                None => self.leader_term.is_none() || self.forwards.accept(origin),
            };
            if is_wanted {
                let command = self.with_cluster_time(command);
                self.batch.push(entry::encode(origin, &command));
            }
        }
    }

    /// Whether a forwarded proposal may use the space that a full disk has left for renewals and deletes.
    pub fn is_allowed_on_full_disk(&self, entry: &Entry) -> bool {
        entry::decode(entry).is_ok_and(|(_, command)| self.store.view().is_allowed_on_full_disk(&command.kind))
    }

    pub(super) fn fail_refused(&mut self, entries: &[Entry]) {
        for entry in entries {
            let sequence = self.own_proposal_sequence(entry);
            if let Some(id) = sequence.and_then(|sequence| self.pending.remove(sequence)) {
                self.reply_to_proposal(id, Err(ReplyError::DiskFull));
            }
        }
    }

    /// Stamps the command with the current cluster time on the leader, or with 0 on other members.
    pub(super) fn with_cluster_time(&mut self, mut command: Command) -> Command {
        self.sync_leadership();
        command.cluster_ms = match self.leader_term {
            Some(_) => self.clock.now(self.store.cluster_ms(), self.now),
            None => 0,
        };
        command
    }

    pub(super) fn propose_batch(&mut self) {
        let mut rest = std::mem::take(&mut self.batch);
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take(MAX_BATCH_ENTRIES).take_while(|entry| {
                bytes += entry.data.len();
                bytes <= MAX_BATCH_BYTES
            });
            let later = rest.split_off(fitting.count().max(1));
            self.propose_chunk(std::mem::replace(&mut rest, later));
        }
    }

    /// Passes entries to Raft as one proposal. If Raft refuses it, this member's own requests in it fail at once.
    fn propose_chunk(&mut self, chunk: Vec<Entry>) {
        // One element for each entry; `None` for one that is not a request of this member.
        let sequences: Vec<Option<u64>> = chunk.iter().map(|entry| self.own_proposal_sequence(entry)).collect();

        match self.consensus.propose(chunk) {
            Ok(Some(first_index)) => {
                for (sequence, index) in sequences.into_iter().zip(first_index..) {
                    if let Some(sequence) = sequence {
                        self.pending.set_index(sequence, index);
                    }
                }
            }
            // Raft forwards the entries to the leader, so their indexes are not known yet.
            Ok(None) => {}
            Err(refused) => {
                let leader = self.status().leader;
                tracing::debug!(%refused, leader, "proposals refused");
                let error = if leader == 0 {
                    ReplyError::NoLeader
                } else {
                    ReplyError::Dropped
                };

                for sequence in sequences.into_iter().flatten() {
                    if let Some(id) = self.pending.remove(sequence) {
                        self.reply_to_proposal(id, Err(error.clone()));
                    }
                }
            }
        }
    }

    /// The entry's sequence number, if it is a client request that this member proposed since its last start.
    pub(super) fn own_proposal_sequence(&self, entry: &Entry) -> Option<u64> {
        let origin = ProposalId::decode(&entry.context).ok()?;
        let own = origin.incarnation == self.config.incarnation && origin.sequence != INTERNAL_PROPOSAL_SEQUENCE;
        own.then_some(origin.sequence)
    }
}
